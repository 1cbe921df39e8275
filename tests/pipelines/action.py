"""With the GitHub Action, versions deploy in order and never at once, and a green run has deployed or names the newer one."""

import os
import re
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

import cases
import yaml
from cases import Changes
from github_runs import (
    ACTION,
    ONE_JOB,
    ROLLBACK,
    SEVERAL_JOBS,
    ActRun,
    GithubModelRun,
    workflow_with,
)
from gitlab_runner import read
from processes import Server, free_port
from project import KEY, Run, output_of
from support.paths import ROOT, TARGET
from support.pauses import wait_for

EXEMPTION = {"RUNNER_TRACKING_ID": ""}
# Node.js resets the signals that `&` has ignored.
SERVICES = """exec &>/dev/null
node -e 'fs.writeFileSync("up", ""); setTimeout(() => {}, 600_000)' &
setsid --fork sleep 600
until [ -e up ]; do sleep 0.1; done
"""
# Unlike bash, this program ends at SIGINT without waiting for its child, which saves 7.5 s.
IMPATIENT = "exec perl -e 'fork ? wait : exec @ARGV' "
RELAY = """const [port, target] = process.argv.slice(1).map(Number);
net.createServer((client) => client.pipe(net.connect(target, "127.0.0.1")).pipe(client)).listen(port, "127.0.0.1")"""
# Its post step takes a second, and then waits while the switch `hold-post` is set.
OTHER_ACTION = {
    "action.yml": "runs:\n  using: node24\n  main: main.js\n  post: 'post.js'\n",
    "main.js": "",
    "post.js": """require("child_process").execSync(`echo post starts >>SITE/events; sleep 1
        while [ -e SITE/hold-post ]; do sleep 0.1; done; echo post ends >>SITE/events`)""",
}
# This step's shell would turn a SIGTERM into a success.
FORGIVING = "trap 'exit 0' INT TERM\n./deploy.sh &\nwait"
# Slow enough to be killed before it has an effect.
SLOW_DEPLOY = "sleep 1; ./deploy.sh"
WITHOUT_VARIABLES = 'exec env -i "TEST_RUN=$TEST_RUN"'
KILLED = "::error.*the lock was lost, so the action killed a step"


class ActionCases:
    """A mixin for `act` and the model: no step that needs the lock runs after a skip or a loss."""

    def recording(self, event: str, condition: str = "success()") -> dict[str, Any]:
        """Returns a step that is slow enough to be killed before it records the event."""
        return {"if": condition, "run": f"sleep 1; echo {event} >>{self.folder}/events"}

    def other_action(self) -> dict[str, Any]:
        """Adds an action with a post step to v3, and returns the step that uses it."""
        folder = self.repository / "other"
        folder.mkdir()
        for name, text in OTHER_ACTION.items():
            (folder / name).write_text(text.replace("SITE", str(self.folder)))
        script = "git add .; git commit --message other; git tag --force v3"
        output_of("sh", "-ec", script, cwd=self.repository)
        return {"uses": "./other"}

    def final_steps(self) -> list[dict[str, Any]]:
        return [
            self.recording("next"),
            ROLLBACK,
            self.recording("failure", "failure()"),
            self.recording("always", "always()"),
        ]

    def check_final_steps(self, *post: str) -> None:
        events = [it for it in self.events() if "clean" not in it and it != "v3 starts"]
        self.assertEqual(events, ["failure", "always", *post])

    def lose_lock_between_steps(self, changes: Changes) -> Run:
        """Adds an earlier step, after which the runner is suspended. The end of that step's leftover shows that the action has reacted."""
        site = self.folder
        script = f"""echo $$ >{site}/pids
            true | perl -e 'print($pid), exit if $pid = fork; setpgrp; exec qw(sleep 600)' &>>{site}/pids
            echo waits >>{site}/events
            while [ -e {site}/hold-step ]; do sleep 0.1; done"""
        changes.earlier_steps.append({"run": script})
        self.set_switch("hold-step")
        run = self.start("v3", changes)
        self.wait_for_event(run, "waits")
        (site / "events").write_text("")
        shell, leftover = map(int, (site / "pids").read_text().split())

        run.process.send_signal(signal.SIGSTOP)
        self.clear_switch("hold-step")
        wait_for("the end of the step", lambda: not read(shell, "cmdline"))
        self.force_unlock()
        wait_for("the end of its leftover", lambda: not read(leftover, "cmdline"))
        run.process.send_signal(signal.SIGCONT)
        return run

    def test_a_skipped_job_neither_deploys_nor_rolls_back(self) -> None:
        newer = self.start("v2")
        self.check_green(newer)
        for is_guarded in False, True:
            changes = Changes(is_guarded=is_guarded, later_steps=[ROLLBACK])
            skipped = self.start("v1", changes)
            self.check_skipped(skipped, newer)
            self.assertEqual(skipped.is_green(), is_guarded)
        self.check_green(self.start("v3", Changes(is_guarded=True)))
        self.assertEqual((self.folder / "migrations").read_text().split(), ["v2", "v3"])
        self.assertNotIn("v1 is rolled back", self.events())
        self.check_end("v2", "v3")

    def test_a_failed_step_is_rolled_back_under_the_lock(self) -> None:
        run = self.start("v3", Changes(command="false", later_steps=[ROLLBACK]))
        self.assertFalse(run.is_green())
        self.assertEqual(self.events(), ["v3 is rolled back"])

    def test_a_loss_fails_a_step_that_traps_sigterm(self) -> None:
        changes = Changes(command=FORGIVING, later_steps=self.final_steps())
        changes.earlier_steps = [self.other_action()]
        run = self.start_and_hold("v3", changes)
        self.force_unlock()
        self.check_red(run, KILLED)
        self.check_final_steps("post starts", "post ends")
        self.check_end()

    def test_a_loss_between_steps_fails_only_the_next_one(self) -> None:
        self.set_switch("hold-v3")
        run = self.lose_lock_between_steps(Changes(later_steps=self.final_steps()))
        self.check_red(run, KILLED)
        self.check_final_steps()
        self.check_end()

    def test_a_loss_just_before_a_post_step_spares_it(self) -> None:
        changes = Changes(earlier_steps=[self.other_action()], step={"if": "failure()"})
        run = self.lose_lock_between_steps(changes)
        self.check_red(run, "::error.*the lock was lost, so another job")
        self.assertEqual(self.events(), ["post starts", "post ends"])

    def test_a_loss_in_a_post_step_spares_it(self) -> None:
        self.set_switch("hold-post")
        run = self.start("v3", Changes(earlier_steps=[self.other_action()]))
        self.wait_for_event(run, "post starts")
        self.force_unlock()
        self.clear_switch("hold-post")
        self.check_red(run, "::error.*the lock was lost, so another job")
        self.assertIn("post ends", self.events())

    def test_the_loss_of_two_locks_fails_only_one_step(self) -> None:
        changes = Changes(second_key="deploy/db", later_steps=self.final_steps())
        waiting = f"echo waits >>{self.folder}/events; while [ -e {self.folder}/hold-step ]; do sleep 0.1; done; sleep 1"
        on_failure = changes.later_steps[2]
        on_failure["run"] = f"{waiting}\n{on_failure['run']}"
        self.set_switch("hold-step")
        run = self.start_and_hold("v3", changes)
        self.force_unlock()
        self.wait_for_event(run, "waits")
        self.force_unlock("deploy/db")
        self.clear_switch("hold-step")
        self.check_red(run, KILLED)
        self.assertEqual(self.events()[-2:], ["failure", "always"])
        self.assertNotIn("v3 is rolled back", self.events())


class ActTest(cases.EmulatorCases, ActionCases):
    guide = cases.GITHUB_PAGE

    def start(self, version: str, changes: Changes | None = None) -> Run:
        return ActRun(self, version, changes or Changes())

    def key_of_matrix(self) -> str:
        return cases.matrix_key("matrix")

    def check_cleanup(self) -> None:
        """`act` kills a cancelled step, which therefore cannot clean up."""

    def test_each_of_several_jobs_has_the_lock(self) -> None:
        self.set_switch("hold-v2")
        newer = ActRun(self, "v2", Changes(), SEVERAL_JOBS)
        self.wait_for_event(newer, "v2 starts")
        (holder,) = self.tickets("holders")
        self.assertIn(f"/{newer.id}/deploy-", holder["owner"])

        self.check_skipped(ActRun(self, "v1", Changes(), SEVERAL_JOBS), newer)
        self.clear_switch("hold-v2")
        self.check_green(newer)
        self.assertEqual((self.folder / "migrations").read_text().split(), ["v2"])
        self.check_end("v2")

    def test_a_job_with_two_locks_releases_both(self) -> None:
        run = self.start_and_hold("v1", Changes(second_key="deploy/db"))
        self.assertEqual(len(self.tickets("holders", "deploy/db")), 1)
        run.cancel()
        self.check_red(run, f"(?s)released deploy/db.*released {KEY}")
        wait_for("the end of the keepers", lambda: not run.leftovers())
        self.check_end()


class ModelTest(cases.SignalCases, ActionCases):
    def start(self, version: str, changes: Changes | None = None) -> GithubModelRun:
        return GithubModelRun(self, version, changes or Changes())

    def test_a_killed_runner_leaves_nothing_behind(self) -> None:
        """Only the runner's process dies, so its steps and the keeper could run forever."""
        first = self.start_and_hold("v1")
        third = self.start_and_queue("v3")
        third.process.kill()
        wait_for("the end of the waiting job", lambda: not third.leftovers())
        second = self.start_and_queue("v2")
        first.process.kill()
        self.check_green(second)
        self.check_end("v2")
        self.check_cleanup()
        wait_for("the end of the deploying job", lambda: not first.leftovers())

    def test_a_step_that_ignores_signals_is_killed_before_the_release(self) -> None:
        self.set_switch("stubborn-v1")
        first = self.start_and_hold("v1")
        second = self.start_and_queue("v2")
        first.cancel()
        self.check_green(second)
        self.check_end("v2")

    def test_a_process_that_is_meant_to_outlive_the_job_is_spared(self) -> None:
        command = "RUNNER_TRACKING_ID= sleep 600 &>/dev/null & exit 1"
        run = self.start("v1", Changes(command=command))
        self.check_red(run, "released")
        self.assertEqual(len(run.leftovers()), 1)

    def test_services_that_the_job_exempts_are_spared(self) -> None:
        for status in 0, 1:
            run = self.start(
                "v1", Changes(command=f"{SERVICES}exit {status}", variables=EXEMPTION)
            )
            self.assertEqual(run.is_green(), status == 0, run.log)
            self.assertIn(f"released {KEY} (job status", run.log)
            wait_for("only the services", lambda run=run: len(run.leftovers()) == 2)

    def test_services_do_not_prevent_a_success(self) -> None:
        changes = Changes({"once": "today"}, command=SERVICES)
        self.check_green(self.start("v1", changes))
        self.check_skipped(self.start("v1", changes))

    def test_a_cancelled_step_is_ended_although_the_runner_would_spare_it(self) -> None:
        versions = {
            "v1": Changes(command=IMPATIENT + "./deploy.sh", variables=EXEMPTION),
            "v2": Changes(
                command=IMPATIENT + 'env -i "TEST_RUN=$TEST_RUN" ./deploy.sh'
            ),
        }
        for version, changes in versions.items():
            run = self.start_and_hold(version, changes)
            run.cancel()
            self.check_red(run, "released")
            self.assertIn(f"{version} has cleaned up", self.events())

    def test_a_helper_of_a_build_tool_does_not_prevent_a_success(self) -> None:
        """Like a compiler server, the helper shows no sign of running in the background."""
        build = "true | perl -e 'fork or exec qw(sleep 600)' &>/dev/null"
        for version, older, variables in ("v2", "v1", {}), ("v3", "v2", EXEMPTION):
            run = self.start(version, Changes(command=build, variables=variables))
            self.check_green(run)
            self.assertIn(f"released {KEY} (job status: success)", run.log)
            self.check_skipped(self.start(older), run)

    def test_a_step_that_has_timed_out_in_a_green_job_is_ended(self) -> None:
        changes = Changes(command=IMPATIENT + "./deploy.sh")
        changes.step = {"continue-on-error": True}
        run = self.start_and_hold("v1", changes)
        run.time_out()
        self.check_green(run)
        self.assertIn("v1 has cleaned up", self.events())
        self.assertNotIn(run.id, self.failures())
        self.check_end()

    def test_without_proc_a_failed_job_leaves_the_lock_to_its_lease(self) -> None:
        hide = 'mount -t tmpfs none /proc; exec "$@"'
        # The dynamic loader needs /proc to find the libraries beside Node.js.
        libraries = f"LD_LIBRARY_PATH={TARGET}/tools/pipelines/lib"
        prefix = ("unshare", "--mount", "sh", "-ec", hide, "sh", "env", libraries)
        run = GithubModelRun(
            self, "v1", Changes({"ttl": "1h"}, command="false"), prefix
        )
        self.check_red(run, "stays locked until its lease expires")
        self.assertEqual(len(self.tickets("holders")), 1)

    def test_unusual_ids_and_variables_are_accepted(self) -> None:
        for job_id in *cases.UNUSUAL_IDS, "plan$(final).pdf":
            changes = Changes({"once": job_id}, variables={"INPUT_FILE": job_id})
            self.check_green(self.start("v1", changes))
            self.check_skipped(self.start("v1", changes))

    def test_a_partitioned_step_ends_before_the_next_holder_starts(self) -> None:
        port = str(free_port())
        target = self.listen.partition(":")[2]
        relay = self.enterContext(subprocess.Popen(["node", "-e", RELAY, port, target]))
        self.addCleanup(relay.kill)
        inputs = {"endpoint": f"https://localhost:{port}", "ttl": "12s"}
        self.set_switch("stubborn-v1")
        first = self.start_and_hold("v1", self.without_invitation(inputs))
        second = self.start_and_queue("v2")
        relay.send_signal(signal.SIGSTOP)
        self.check_green(second)
        self.check_end("v2")
        self.check_red(first, KILLED)

    def test_a_revoked_step_ends_before_the_next_holder_starts(self) -> None:
        self.set_switch("stubborn-v1")
        first = self.start_and_hold("v1")
        second = self.start_and_queue("v2")
        self.operator(f"ticketlock revoke {KEY} --within 12s --reason test")
        self.check_green(second)
        self.check_end("v2")
        self.check_red(first, KILLED)

    def test_a_loss_lets_the_step_clean_up_and_spares_services(self) -> None:
        """Only its parent shows that the deployment belongs to the step."""
        deploy = 'cp version $TMPDIR; cd $TMPDIR; env -i "TEST_RUN=$TEST_RUN" "$OLDPWD/deploy.sh"\nexit'
        changes = Changes(command=SERVICES + deploy, step={"env": EXEMPTION})
        run = self.start_and_hold("v1", changes)
        self.force_unlock()
        self.check_red(run, KILLED)
        self.assertIn("v1 has cleaned up", self.events())
        wait_for("only the services", lambda: len(run.leftovers()) == 2)

    def test_a_loss_kills_a_step_that_has_replaced_its_shell(self) -> None:
        """Neither the environment nor the directory shows that the process belongs to the job."""
        command = 'cp version $TMPDIR; cd $TMPDIR; exec env -i "TEST_RUN=$TEST_RUN" "$OLDPWD/deploy.sh"'
        run = self.start_and_hold("v1", Changes(command=command))
        self.force_unlock()
        self.check_red(run, KILLED)
        self.check_end()

    def lose_lock_beside_background_steps(self, changes: Changes, *keys: str) -> Run:
        """The job waits for a build from before the lock, so it does not see that the action kills its monitor."""
        site = self.folder
        build = f"while [ -e {site}/hold-build ]; do sleep 0.1; done"
        monitor = f"echo $$ >{site}/pid; echo monitors >>{site}/events; sleep 600; true"
        changes.unlocked_steps = [{"id": "build", "background": True, "run": build}]
        changes.earlier_steps += [
            {"id": "monitor", "background": True, "run": monitor},
            {"wait": "build"},
        ]
        self.set_switch("hold-build")
        run = self.start("v3", changes)
        self.wait_for_event(run, "monitors")
        (site / "events").write_text("")

        for key in keys:
            self.force_unlock(key)
        pid = int((site / "pid").read_text())
        wait_for("the end of the monitor", lambda: not read(pid, "cmdline"))
        self.clear_switch("hold-build")
        return run

    def test_a_loss_in_a_background_step_also_fails_the_next_step(self) -> None:
        changes = Changes(command=SLOW_DEPLOY, later_steps=self.final_steps())
        changes.earlier_steps = [self.other_action()]
        self.check_red(self.lose_lock_beside_background_steps(changes, KEY), KILLED)
        self.check_final_steps("post starts", "post ends")
        self.check_end()

    def test_the_loss_of_two_locks_in_a_background_step(self) -> None:
        changes = Changes(command=SLOW_DEPLOY, later_steps=self.final_steps())
        changes.second_key = "deploy/db"
        run = self.lose_lock_beside_background_steps(changes, KEY, "deploy/db")
        self.check_red(run, KILLED)
        self.check_final_steps()
        self.check_end()

    def test_a_step_without_variables_is_killed_after_a_background_step(self) -> None:
        changes = Changes(command=f"{WITHOUT_VARIABLES} sh -c '{SLOW_DEPLOY}'")
        changes.later_steps = [self.recording("always", "always()")]
        self.check_red(self.lose_lock_beside_background_steps(changes, KEY), KILLED)
        self.assertEqual(self.events(), ["always"])

    def test_final_steps_run_if_they_or_the_killed_step_have_no_variables(self) -> None:
        for killed, final in (WITHOUT_VARIABLES, ""), ("", WITHOUT_VARIABLES):
            step = self.recording("always", "always()")
            step["run"] = f"{final} sh -c '{step['run']}'"
            (self.folder / "events").write_text("")
            changes = Changes(command=f"{killed} ./deploy.sh", later_steps=[step])
            run = self.start_and_hold("v1", changes)
            self.force_unlock()
            self.check_red(run, KILLED)
            self.assertIn("always", self.events())

    def test_a_killed_keeper_is_red(self) -> None:
        run = self.start_and_hold("v1")
        for pid in run.leftovers():
            if "keeper.js" in read(pid, "cmdline"):
                os.kill(pid, signal.SIGKILL)
        self.clear_switch("hold-v1")
        self.check_red(run, "::error.*the lock was lost")

    def test_the_lock_outlasts_its_lease(self) -> None:
        run = self.start("v1", Changes({"ttl": "10s"}, command="sleep 12"))
        self.check_green(run)

    def test_a_success_that_no_server_confirms_is_red(self) -> None:
        run = self.start_and_hold("v1", Changes({"ttl": "10s"}))
        self.server.stop()
        self.clear_switch("hold-v1")
        self.check_red(run, "::error.*(no server acknowledged|was lost)")

    def without_invitation(self, inputs: dict[str, str]) -> Changes:
        separate = {
            "invitation": "",
            "endpoint": self.endpoint,
            "token": self.token,
            "ca": self.ca.read_text(),
        }
        return Changes(separate | inputs)

    def test_separate_inputs_replace_an_invitation(self) -> None:
        self.check_green(self.start("v1", self.without_invitation({})))

    def test_an_unreachable_endpoint_is_ignored(self) -> None:
        endpoints = {"endpoint": f"{self.endpoint},https://localhost:{free_port()}"}
        self.check_green(self.start("v1", self.without_invitation(endpoints)))

    def test_two_independent_servers_are_red(self) -> None:
        port = free_port()
        settings = f"--config={self.setup}/ticketlock.toml"
        self.enterContext(Server(settings, listen=f"127.0.0.1:{port}"))
        endpoints = {"endpoint": f"{self.endpoint},https://localhost:{port}"}
        run = self.start("v1", self.without_invitation(endpoints))
        self.check_red(run, "::error.*use different stores")
        self.check_end()

    def test_an_invitation_can_be_wrapped_but_not_redirected(self) -> None:
        wrapped = f"{self.invitation[:72]}\r\n> {self.invitation[72:]}"
        self.check_green(self.start("v1", Changes({"invitation": wrapped})))
        redirected = Changes({"endpoint": f"http://{self.listen}"})
        self.check_red(self.start("v2", redirected), "for a different server")

    def test_wrong_inputs_are_named(self) -> None:
        wrong = [
            ("invitation", self.invitation[:-20]),
            ("invitation", "wrong-secret"),
            ("endpoint", ""),
            ("endpoint", "locks.example.com"),
            ("token", ""),
            ("token", "wrong-secret"),
            ("token", "two-secret\nlines-secret"),
            ("ca", "server.pem"),
            ("key", ""),
            ("key", "k" * 600),
            ("sequence", ""),
            ("sequence", "-1"),
            ("sequence", str(2**53)),
            ("key", "deploy/$GITHUB_REF_NAME"),
            ("once", "o" * 200),
            ("once", ""),
            ("once", "$(date +%F)"),
            ("once", "`date`"),
            ("once", "${TODAY}"),
            ("once", "$GITHUB_SHA"),
            ("once", "$UNSET_RELEASE_ID"),
            ("once", "{{ github.sha }}"),
            ("once", "report-%Y-%m-%d"),
            ("once", "day"),
            ("on-skip", "true"),
            ("every", "day"),
            ("sequnce", "commit"),
            ("pool_member", "true"),
            ("wait", "soon"),
            ("ttl", "1ms"),
            ("pool-member", "yes"),
            ("pool-member", "true"),
        ]
        for name, value in wrong:
            with self.subTest(name=name, value=value):
                run = self.start("v1", self.without_invitation({name: value}))
                self.check_red(run, f"::error title=Ticketlock::(input `)?{name}")
                self.assertNotIn("-secret", run.log)
        no_pool = Changes({"pool-member": "true", "sequence": "none"})
        self.check_red(self.start("v1", no_pool), "input `pool-member`")
        self.check_red(
            self.start("v1", self.without_invitation({"ca": ""})), "`endpoint` and `ca`"
        )
        self.check_end()

    def test_the_token_is_masked_for_later_steps(self) -> None:
        run = self.start("v1", Changes(command=f"echo token {self.token}"))
        self.check_green(run)
        self.assertIn("token ***", run.log)

    def test_a_token_without_inspect_can_wait(self) -> None:
        first = self.start_and_hold("v1")
        second = self.start("v2", Changes({"token": self.token_without_inspect}))
        second.expect("at position 1; failed to look up the holder")
        self.clear_switch("hold-v1")
        self.check_green(first)
        self.check_green(second)

    def test_texts_of_the_server_are_no_commands(self) -> None:
        text = "::stop-commands::x ##[error]y %0A::error::z <img src=x>"
        script = f"""ticketlock lock {KEY} --detach --ttl 1h --newest --sequence 2 --owner "$TEXT" --metadata "url=a\r\n$TEXT"
            ticketlock freeze {KEY} --for 1h --reason "$TEXT" """
        self.operator(script, TEXT=text)
        skipped = self.start("v1")
        self.check_skipped(skipped)
        self.assertIn("&#60;img", skipped.summary)
        waiting = self.start("v3")
        waiting.expect("is frozen until")
        waiting.expect("at position 1; held by")
        for line in (skipped.log + waiting.log).splitlines():
            self.assertRegex(line, "^(Ticketlock: |::error title=Ticketlock::)")
            self.assertNotRegex(line, r"##\[|^::.*%0A")


class LintTest(unittest.TestCase):
    def test_actionlint_accepts_the_workflow_of_this_repository(self) -> None:
        workflows = ROOT.glob(".github/workflows/*.yml")
        self.assertEqual(output_of("actionlint", *workflows, cwd=ROOT), "")

    def test_actionlint_accepts_the_workflows_and_the_action(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        output_of("git", "init", folder)
        (folder / "action").symlink_to(ACTION)
        workflows = folder / ".github/workflows"
        workflows.mkdir(parents=True)
        inputs = {"key": cases.matrix_key("matrix")}
        matrix = workflow_with(Changes(inputs, regions=["eu"], command="true"))
        guarded = workflow_with(Changes(is_guarded=True, later_steps=[ROLLBACK]))
        texts = {
            "one": ONE_JOB,
            "several": SEVERAL_JOBS,
            "matrix": yaml.safe_dump(matrix),
            "guarded": yaml.safe_dump(guarded),
        }
        for name, text in texts.items():
            (workflows / f"{name}.yml").write_text(text)
            # actionlint only checks the inputs and outputs of a local action.
            local = re.sub(r"YOUR-ORG/\S+", "./action", text)
            (workflows / f"{name}-local.yml").write_text(local)
        output_of("actionlint", cwd=folder)

        (workflows / "wrong.yml").write_text(local.replace("acquired", "granted"))
        with self.assertRaisesRegex(AssertionError, '"granted" is not defined'):
            output_of("actionlint", cwd=folder)
