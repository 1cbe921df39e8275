"""The commands of the first guides print what their pages show."""

import os
import signal

from manual.examples import (
    LocalTest,
    blocks,
    check_output,
    on_terminal,
    shown_commands,
)

FIRST_LOCK = "docs/start/first-lock.md"


class StartTest(LocalTest):
    def test_the_installed_program_prints_its_version(self) -> None:
        (check,) = blocks("docs/start/install.md", "console")
        self.check_console(check)

    def test_the_second_command_waits_and_prints_a_greater_token(self) -> None:
        serve, hold, why, history = shown_commands(
            "".join(blocks(FIRST_LOCK, "console"))
        )
        self.assertEqual(f"exec {serve.command}", self.site.server.command[-1])
        # Another thread writes the log, so its lines can come before the addresses.
        addresses = serve.output.splitlines()[0]
        check_output(addresses, self.site.server.seen[-1])

        first = self.start(hold.command)
        token = int(first.expect(r"^token (\d+)")[1])
        check_output(hold.output, "\n".join(first.seen))

        (wait,) = blocks(FIRST_LOCK, "sh")
        second = self.start(wait)
        second.expect("waiting for")
        check_output(why.output, self.output_of(why.command))

        os.killpg(first.process.pid, signal.SIGINT)
        self.assertGreater(int(second.expect(r"^token (\d+)")[1]), token)
        second.finish()
        check_output(history.output, self.output_of(on_terminal(history.command)))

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
