"""The first example of docs/concepts.md runs unchanged, and has the effect that the page describes."""

from manual import ManualTest, blocks

(EXAMPLE,) = blocks("docs/concepts.md", "sh")


class ConceptsPageTest(ManualTest):
    def test_the_second_command_waits_and_prints_a_greater_token(self) -> None:
        first = self.start(EXAMPLE)
        token = int(first.expect(r"^token (\d+)")[1])
        second = self.start(EXAMPLE)
        second.expect("waiting for")
        first.stop()
        self.assertGreater(int(second.expect(r"^token (\d+)")[1]), token)
