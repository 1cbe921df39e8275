"""The first example of docs/concepts.md runs unchanged, and a terminal shows the words of that page."""

from manual.examples import ManualTest, blocks, on_terminal

(EXAMPLE,) = blocks("docs/concepts.md", "sh")


class ConceptsPageTest(ManualTest):
    def test_the_second_command_waits_and_prints_a_greater_token(self) -> None:
        first = self.start(EXAMPLE)
        token = int(first.expect(r"^token (\d+)")[1])
        second = self.start(EXAMPLE)
        second.expect("waiting for")
        first.stop()
        self.assertGreater(int(second.expect(r"^token (\d+)")[1]), token)

    def test_a_terminal_gets_columns_that_fit_with_the_result_first(self) -> None:
        lock = "ticketlock lock deploy/web --owner runner-12"
        self.output_of(f"{lock} --once 2030-12-24 true; {lock} --detach --ttl 10m")
        for command, title, word, detail in [
            ("history deploy/web", "RESULT", "succeeded", "once=2030-12-24"),
            ("show deploy/web", "STATE", "holding", "ticket="),
        ]:
            with self.subTest(command):
                output = self.output_of(on_terminal(f"ticketlock {command}", 80))
                table = output[output.index(title) :].split("\n\n")[0]
                titles, row, *further = table.splitlines()
                self.assertTrue(row.startswith(word), output)
                self.assertEqual(row.index("runner-12"), titles.index("OWNER"))
                self.assertIn(detail, table)
                self.assertTrue(further, output)
                self.assertLessEqual(max(map(len, table.splitlines())), 80, output)
