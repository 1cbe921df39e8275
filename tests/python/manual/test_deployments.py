"""The shell lines of docs/guides/other-ci.md deploy in order, and stop if only the shell of their step gets a signal.

tests/pipelines runs the examples for GitHub and GitLab.
"""

import re
import signal

from support.paths import ROOT

from manual.examples import ManualTest, Terminal, blocks

PAGE = "docs/guides/other-ci.md"
ONE_STEP, LOCK, DEPLOY, UNLOCK = blocks(PAGE, "bash")
(INVITE,) = re.findall(r"`sudo ticketlock (invite .*?)`", (ROOT / PAGE).read_text())
KEY = "deploy/web"


class DeploymentsTest(ManualTest):
    def setUp(self) -> None:
        super().setUp()
        self.site.become_runner(INVITE)
        self.output_of(
            """set -e; git init; git config user.name Ann; git config user.email ann@example.com
            for tag in v1 v2 v3; do git commit --allow-empty --message $tag; git tag $tag; done"""
        )
        (self.folder / "deploy.sh").write_text(
            '#!/bin/sh\ntrap "echo cleaning; exit 1" INT TERM\necho deploying\neval "$WORK"\n'
        )
        (self.folder / "deploy.sh").chmod(0o755)

    def step(self, script: str, work: str = "true") -> Terminal:
        """Starts a step as a file, because `bash -c` can replace itself with its last command."""
        (self.folder / "step").write_text(script)
        return self.start("exec bash -e step", WORK=work)

    def check_step(self, script: str, status: int, work: str = "true") -> str:
        actual, output = self.step(script, work).finish()
        self.assertEqual(actual, status, output)
        return output

    def check_free(self) -> None:
        self.output_of(f"ticketlock lock {KEY} --no-wait true")

    def test_an_older_version_only_runs_after_a_failure(self) -> None:
        self.assertIn("deploying", self.check_step(ONE_STEP, 3, "exit 3"))
        self.output_of("git checkout v2")
        self.assertIn("deploying", self.check_step(ONE_STEP, 0))
        self.output_of("git checkout v1")
        self.assertNotIn("deploying", self.check_step(ONE_STEP, 0))

    def test_the_check_prints_what_the_guide_shows(self) -> None:
        self.check_step(ONE_STEP, 0)
        (check,) = blocks(PAGE, "console")
        self.check_console(check)

    def test_a_shallow_clone_is_refused(self) -> None:
        self.output_of('git clone --depth 1 "file://$PWD" shallow')
        for script in ONE_STEP, LOCK:
            self.assertIn("whole history", self.check_step("cd shallow\n" + script, 1))

    def test_a_cancelled_request_is_red(self) -> None:
        self.take(KEY)
        for script in ONE_STEP, LOCK:
            status, output = self.refuse(KEY, self.step(script))
            self.assertEqual(status, 75, output)

    def test_a_signal_ends_the_wait(self) -> None:
        release = self.take(KEY)
        for script in ONE_STEP, LOCK:
            step = self.step(script)
            self.assertTrue(self.wait_for_ticket(KEY, step))
            step.process.send_signal(signal.SIGINT)
            self.assertNotEqual(step.process.wait(30), 0)
            self.assertIsNone(self.wait_for_ticket(KEY, step))
        self.output_of(release)
        self.check_free()

    def test_a_signal_ends_the_deployment(self) -> None:
        step = self.step(ONE_STEP, "while :; do sleep 0.1; done")
        step.expect("deploying")
        step.process.send_signal(signal.SIGINT)
        step.expect("cleaning")
        self.assertEqual(step.finish()[0], 1)
        self.check_free()

    def test_a_step_without_the_token_file_is_red(self) -> None:
        for script in DEPLOY, UNLOCK:
            self.assertIn("lock.token", self.check_step(script, 1))

    def test_a_lock_across_steps(self) -> None:
        self.check_step(LOCK, 0)
        self.check_step(DEPLOY, 3, "exit 3")
        self.check_step(UNLOCK.replace("--succeeded", "--failed"), 0)
        self.assertIn("from its first step", self.check_step(DEPLOY, 1))
        for version, is_deployed in ("v2", True), ("v1", False):
            self.output_of(f"git checkout {version}")
            outputs = [self.check_step(it, 0) for it in (LOCK, DEPLOY, UNLOCK)]
            self.assertEqual("deploying" in "".join(outputs), is_deployed)
            self.check_free()
