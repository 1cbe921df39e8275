"""The situations that the action and the template both have to handle, with the examples of the manual."""

import re
from dataclasses import dataclass, field
from typing import Any

from manual.examples import blocks, check_output, scripts, shown_commands
from project import KEY, ProjectTest, Run
from support.paths import ROOT

GITHUB_PAGE = "docs/guides/github.md"
GITLAB_PAGE = "docs/guides/gitlab.md"
SEVERAL_JOBS_PAGE = "docs/guides/multi-job-deployments.md"
# These only look like mistakes.
UNUSUAL_IDS = ["$100-invoice.pdf", "photo-%F0%9F.jpg", "Outer$Inner.class"]


def command_of_page(start: str) -> str:
    """Returns a command of the manual. It promotes the waiter in the variable OWNER."""
    commands = scripts("docs/guides/hotfix.md") + scripts("docs/reference/pipelines.md")
    (command,) = [it for it in commands if it.startswith(start)]
    return command.replace("--waiter hotfix", '--waiter "$OWNER"')


def matrix_key(word: str) -> str:
    """Returns the key with this word that the page recommends for a matrix."""
    keys = re.findall(rf"`({KEY}/[^`]+)`", (ROOT / SEVERAL_JOBS_PAGE).read_text())
    (key,) = [it for it in keys if word in it]
    return key


@dataclass
class Changes:
    """How a run differs from a push with the first example for its CI system."""

    # Inputs of the action. Each stands for the corresponding variable of the template, too.
    inputs: dict[str, str] = field(default_factory=dict)
    # The run is started by hand, as for a rollback.
    is_manual: bool = False
    # The file of the workflow, or the job of the pipeline.
    name: str = "deploy"
    # The number that the CI system gives to the run.
    number: int = 500
    regions: list[str] = field(default_factory=list)
    is_shallow: bool = False
    # Replaces the command that deploys.
    command: str | None = None
    # The lines of `before_script`, or an earlier step.
    before: str = ""
    # The command runs without the lock, as a `script` or a plain step.
    is_bare: bool = False
    # Further variables of the whole job.
    variables: dict[str, Any] = field(default_factory=dict)
    # Further keys of the step that deploys.
    step: dict[str, Any] = field(default_factory=dict)
    # Further steps before the one that acquires the lock.
    unlocked_steps: list[dict[str, Any]] = field(default_factory=list)
    # Further steps just before the one that deploys, and after it.
    earlier_steps: list[dict[str, Any]] = field(default_factory=list)
    later_steps: list[dict[str, Any]] = field(default_factory=list)
    # The steps are those of the guide's example with `on-skip: continue`.
    is_guarded: bool = False
    # The action takes this lock, too, in a second step.
    second_key: str | None = None
    # The job uses its own token, as the guides recommend, instead of the invitation that they describe last.
    uses_id_token: bool = False


class Cases(ProjectTest):
    """Subclasses start the runs in an emulator or a model."""

    def start(self, version: str, changes: Changes | None = None) -> Run:
        raise NotImplementedError

    def start_and_hold(self, version: str, changes: Changes | None = None) -> Run:
        """Returns while the version is being deployed. That lasts until the switch `hold-VERSION` is cleared."""
        self.set_switch(f"hold-{version}")
        run = self.start(version, changes)
        self.wait_for_event(run, f"{version} starts")
        return run

    def start_and_queue(self, version: str, changes: Changes | None = None) -> Run:
        run = self.start(version, changes)
        self.wait_for_waiter(run)
        return run

    def force_unlock(self, key: str = KEY) -> None:
        token = self.tickets("holders", key)[0]["fencing_token"]
        self.operator(f"ticketlock force-unlock {key} --token {token} --reason test")

    def failures(self) -> str:
        return self.operator(f"ticketlock history {KEY} --failed")


class CancelCases(Cases):
    """The cases in which the executors of GitLab differ."""

    def test_cancelled_while_waiting(self) -> None:
        first = self.start_and_hold("v1")
        second = self.start_and_queue("v2")
        second.cancel()
        self.check_red(second)
        self.assertEqual(self.tickets("waiters"), [])
        self.clear_switch("hold-v1")
        self.check_green(first)
        self.check_end("v1")

    def test_cancelled_while_deploying(self) -> None:
        first = self.start_and_hold("v1")
        second = self.start_and_queue("v2")
        first.cancel()
        self.check_red(first)
        self.check_green(second)
        self.check_end("v2")
        self.check_cleanup()
        self.assertRegex(self.failures(), rf"(?m)^failed .*{first.id}")

    def check_cleanup(self) -> None:
        expected = ["v1 starts", "v1 cleans up", "v1 has cleaned up", "v2 starts"]
        self.assertEqual(self.events()[:4], expected)


class SignalCases(CancelCases):
    """The cases that depend on how a runner starts and signals scripts. They run in the emulators and in the models."""

    def test_competing_runs(self) -> None:
        first = self.start_and_hold("v1")
        (holder,) = self.tickets("holders")
        self.assertRegex(holder["metadata"]["url"], rf"^https://.*{first.id}")
        self.assertEqual(holder["metadata"]["commit"], self.commit_of("v1"))
        self.assertEqual(holder["metadata"]["ref"], "main")
        second = self.start_and_queue("v2")
        second.expect(f"/{first.id}/")
        third = self.start_and_queue("v3")
        self.check_skipped(second, newer=third)
        self.clear_switch("hold-v1")
        self.check_green(first)
        self.check_green(third)
        self.check_end("v1", "v3")
        for run in first, second, third:
            self.assertNotIn(self.token, run.log)
            self.assertNotIn(self.invitation, run.log)

    def test_a_killed_machine(self) -> None:
        first = self.start_and_hold("v1", Changes({"ttl": "10s"}))
        second = self.start_and_queue("v2")
        second.kill_machine()
        first.kill_machine()
        self.check_green(self.start("v3"))
        self.check_end("v3")

    def test_a_failed_step_and_its_retry(self) -> None:
        self.set_switch("fail-v2")
        failed = self.start("v2")
        self.check_red(failed)
        self.assertIn(failed.id, self.failures())
        # A failure does not count as a deployment, so it holds no older version back.
        self.check_green(self.start("v1"))
        self.clear_switch("fail-v2")
        self.check_green(self.start("v2"))
        self.check_end("v1", "v2")


class EmulatorCases(SignalCases):
    """All cases."""

    guide: str

    def key_of_matrix(self) -> str:
        raise NotImplementedError

    def test_the_check_prints_what_the_guide_shows(self) -> None:
        self.check_green(self.start("v3"))
        (check,) = shown_commands(blocks(self.guide, "console")[0])
        check_output(check.output, self.operator(check.command))

    def test_a_server_restart_in_a_step(self) -> None:
        first = self.start_and_hold("v1")
        second = self.start_and_queue("v2")
        self.server.process.kill()
        self.server.stop()
        self.start_server()
        self.wait_for_waiter(second)
        self.clear_switch("hold-v1")
        self.check_green(first)
        self.check_green(second)
        self.check_end("v1", "v2")

    def test_a_renamed_workflow(self) -> None:
        self.check_green(self.start("v2"))
        renamed = self.start("v3", Changes(name="release", number=1))
        self.check_green(renamed)
        # After slow tests or as a re-run, an older commit has a higher run number.
        self.check_skipped(self.start("v2", Changes(number=501)), newer=renamed)
        self.check_end("v2", "v3")

    def test_a_matrix(self) -> None:
        regions = ["asia", "eu", "us"]
        for region in regions:
            self.set_switch(f"hold-v1-{region}")
        run = self.start("v1", Changes({"key": self.key_of_matrix()}, regions=regions))
        for region in regions:
            self.wait_for_event(run, f"v1-{region} starts")
        for region in regions:
            self.clear_switch(f"hold-v1-{region}")
        self.check_green(run)
        self.assertEqual(sorted(self.deployed()), [f"v1-{it}" for it in regions])

    def test_a_matrix_with_one_key_is_red(self) -> None:
        self.operator(f"ticketlock freeze {KEY} --for 1h --reason test")
        run = self.start("v1", Changes(regions=["eu", "us"]))
        run.expect("give each job in a matrix its own key")
        self.operator(f"ticketlock thaw {KEY}")
        self.check_red(run)
        self.assertEqual(len(self.deployed()), 1)

    def test_a_rollback(self) -> None:
        faulty = self.start("v2")
        self.check_green(faulty)
        self.operator(command_of_page("ticketlock freeze"))
        rollback = self.start("v1", Changes(is_manual=True))
        owner = self.wait_for_waiter(rollback)["owner"]
        self.operator(command_of_page("ticketlock promote"), OWNER=owner)
        self.check_green(rollback)
        self.check_skipped(self.start("v1"), newer=faulty)

        reverted = self.start_and_queue("v3")
        self.operator(command_of_page("ticketlock thaw"))
        self.check_green(reverted)
        self.check_end("v2", "v1", "v3")

    def test_a_hotfix_in_a_freeze(self) -> None:
        self.operator("ticketlock freeze deploy/ --for 1h --reason 'release 4.2'")
        frozen = self.start_and_queue("v2")
        frozen.expect("release 4.2")
        self.operator(command_of_page("ticketlock freeze"))
        hotfix = self.start("hotfix", Changes(is_manual=True))
        waiter = self.wait_for_waiter(hotfix)
        self.assertEqual(waiter["metadata"]["commit"], self.commit_of("hotfix"))
        self.assertEqual(waiter["metadata"]["ref"], "hotfix")
        owner = waiter["owner"]
        self.operator(command_of_page("ticketlock promote"), OWNER=owner)
        self.check_green(hotfix)
        self.operator("ticketlock thaw deploy/")

        merged = self.start_and_queue("v3")
        self.check_skipped(frozen, newer=merged)
        self.operator(command_of_page("ticketlock thaw"))
        self.check_green(merged)
        self.check_end("hotfix", "v3")

    def test_a_key_that_has_used_run_numbers(self) -> None:
        earlier = self.start("v1", Changes({"sequence": "500"}))
        self.check_green(earlier)
        skipped = self.start("v2")
        self.check_skipped(skipped, newer=earlier)
        self.assertIn("forget", skipped.log)
        self.operator(command_of_page("ticketlock forget"))
        self.check_green(self.start("v2"))
        self.check_end("v1", "v2")

    def test_a_shallow_clone_is_refused(self) -> None:
        self.check_red(self.start("v3", Changes(is_shallow=True)), "shallow clone")
        self.check_end()

    def test_a_job_that_is_done_is_skipped(self) -> None:
        changes = Changes({"sequence": "none", "once": "2026-12-24"})
        self.check_green(self.start("v1", changes))
        self.check_skipped(self.start("v1", changes))
        self.check_end("v1")

    def test_a_timeout_and_a_freeze_are_red(self) -> None:
        impatient = Changes({"wait": "1s"})
        first = self.start_and_hold("v1")
        self.check_red(self.start("v2", impatient), "(?i)wait.timeout|wait timed out")
        self.operator("ticketlock freeze deploy/ --for 1h --reason 'release 4.2'")
        self.clear_switch("hold-v1")
        self.check_green(first)
        self.check_red(self.start("v2", impatient), "release 4.2")
        self.check_end("v1")

    def test_a_lost_lock_is_red(self) -> None:
        run = self.start_and_hold("v1")
        self.force_unlock()
        self.clear_switch("hold-v1")
        self.check_red(run, "(?i)lost")

    def test_a_member_of_a_pool(self) -> None:
        self.operator(f"ticketlock pool set {KEY} --members blue")
        command = "printenv TICKETLOCK_MEMBER TICKETLOCK_FENCING_TOKEN | xargs echo got"
        inputs = {"sequence": "none", "pool-member": "true"}
        run = self.start("v1", Changes(inputs, command=command))
        self.check_green(run)
        self.assertRegex(run.log, r"got blue [1-9]\d*")
