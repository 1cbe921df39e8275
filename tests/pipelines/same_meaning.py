"""Each command of the table has the same status, output and effect with and without the lock."""

import os
import re
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor

from cases import Changes
from command_table import ACTION, BASH, DASH, FILES, ROWS, TITLE, TREE, Row
from github_runs import GithubModelRun
from gitlab_runner import Shell
from gitlab_runs import GitlabModelRun
from project import JOB_SECONDS, ProjectTest, Run, output_of
from support.pauses import wait_for

Result = dict[str, int | str]


class CommandRun(Run):
    """A script that starts the command through `prefix`."""

    def __init__(self, project: ProjectTest, row: Row, prefix: str) -> None:
        super().__init__(project)
        output_of("git", "clone", project.repository, self.workspace)
        self.variables.update(project.client_variables(), CI_COMMIT_TITLE=TITLE)
        command = (
            row.command if row.is_program else f"bash -c {shlex.quote(row.command)}"
        )
        script = f"{row.before}\nexec {prefix} {command} <<<input"
        self.start("bash", "-c", script, cwd=self.workspace)

    def cancel(self) -> None:
        os.killpg(self.process.pid, signal.SIGTERM)


class TableTest(ProjectTest):
    def test_the_table(self) -> None:
        for name, text in FILES.items():
            (self.repository / name).write_text(text + "\n")
            (self.repository / name).chmod(0o755)
        output_of("sh", "-ec", "git add .; git commit -m files", cwd=self.repository)

        # The rows with a cancellation mostly wait.
        with ThreadPoolExecutor(8) as threads:
            pairs = []
            for row in ROWS:
                for place in row.places:
                    bare = threads.submit(self.result_of, row, place, is_bare=True)
                    locked = threads.submit(self.result_of, row, place, is_bare=False)
                    pairs.append((row, place, bare, locked))

        for row, place, bare, locked in pairs:
            with self.subTest(row.name, place=place):
                expected = bare.result()
                for difference in row.differences:
                    if place in difference.places:
                        expected = expected | difference.result
                        self.assertNotEqual(
                            expected, bare.result(), "remove this difference"
                        )
                self.assertEqual(locked.result(), expected)

    def result_of(self, row: Row, place: str, is_bare: bool) -> Result:
        run = self.start(row, place, is_bare)
        if row.is_cancelled:
            run.wait_until("the start", (run.workspace / "started").exists)
            run.cancel()
        status = run.process.wait(JOB_SECONDS)
        wait_for("the end of all processes", lambda: not run.leftovers())

        effect = run.workspace / "effect"
        return {
            # A shell reports the signal n as 128 + n.
            "status": status if status >= 0 else 128 - status,
            "output": re.sub(r"(?m)^([Tt]icketlock: |Terminated).*\n", "", run.log),
            "effect": effect.read_text() if effect.exists() else "",
        }

    def start(self, row: Row, place: str, is_bare: bool) -> Run:
        key = f"deploy/{place}/{row.name}"
        changes = Changes(
            {"key": key, "sequence": "none"},
            command=row.command,
            before=row.before,
            is_bare=is_bare,
            variables={"CI_COMMIT_TITLE": TITLE},
        )
        if place == ACTION:
            return GithubModelRun(self, "main", changes)
        if place in (BASH, DASH):
            return GitlabModelRun(
                self, "main", changes, Shell("bash" if place == BASH else "dash")
            )

        option = "--tree" if place == TREE else ""
        prefix = "" if is_bare else f"ticketlock lock {shlex.quote(key)} {option} --"
        return CommandRun(self, row, prefix)
