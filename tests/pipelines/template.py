"""With the template for GitLab, versions deploy in order and never at once, and a green pipeline has deployed or names the newer one."""

import cases
from cases import Changes
from gitlab_runner import Docker, Kubernetes, OlderShell, Shell, Su
from gitlab_runs import ONE_JOB, SEVERAL_JOBS, GitlabCiLocalRun, GitlabModelRun
from project import KEY, Run

# Like many servers and frameworks, this program exits with 0 on SIGTERM.
GRACEFUL = """perl -e '$SIG{TERM} = sub { exit 0 }; $| = 1; print "is working\\n"; sleep 600'"""


class GitlabCiLocalTest(cases.EmulatorCases):
    guide = cases.GITLAB_PAGE

    def start(self, version: str, changes: Changes | None = None) -> Run:
        return GitlabCiLocalRun(self, version, changes or Changes())

    def key_of_matrix(self) -> str:
        return cases.matrix_key("REGION")

    def start_jobs(self, version: str, *jobs: str) -> Run:
        """Runs these jobs of the example with several jobs, or all of them, on a runner with one slot."""
        options = (*jobs, "--concurrency=1")
        return GitlabCiLocalRun(self, version, Changes(), SEVERAL_JOBS, options)

    def test_one_of_several_jobs_can_be_retried(self) -> None:
        self.set_switch("fail-v1")
        self.check_red(self.start_jobs("v1"))
        self.clear_switch("fail-v1")
        self.check_green(self.start_jobs("v1", "deploy"))
        self.check_end("v1")

    def test_other_branches_and_pushed_tags_are_not_deployed(self) -> None:
        branch = {"CI_COMMIT_BRANCH": "fix", "CI_PIPELINE_SOURCE": "web"}
        tag = {"CI_COMMIT_BRANCH": "", "CI_COMMIT_TAG": "hotfix"}
        runs = [
            GitlabCiLocalRun(self, "hotfix", Changes(variables=variables), example)
            for example in (ONE_JOB, SEVERAL_JOBS)
            for variables in (branch, tag)
        ]
        for run in runs:
            self.check_green(run)
        self.assertFalse((self.folder / "migrations").exists())
        self.check_end()

    def test_no_job_follows_a_newer_migration(self) -> None:
        self.check_green(self.start_jobs("v1", "migrate"))
        newer = self.start_jobs("v2", "migrate")
        self.check_green(newer)
        self.check_skipped(self.start_jobs("v1", "deploy"), newer)
        self.check_red(self.start_jobs("v1"), "this job is skipped")
        self.check_green(self.start_jobs("v2", "deploy"))
        self.assertEqual((self.folder / "migrations").read_text().split(), ["v1", "v2"])
        self.check_end("v2")


class BashModelTest(cases.SignalCases):
    shell = "bash"

    def start(self, version: str, changes: Changes | None = None) -> Run:
        return GitlabModelRun(self, version, changes or Changes(), Shell(self.shell))

    def test_the_status_of_the_command_is_kept_but_never_means_a_skip(self) -> None:
        failed = GitlabModelRun(
            self, "v1", Changes(command="exit 3"), OlderShell(self.shell)
        )
        self.check_red(failed)
        self.assertEqual(failed.process.returncode, 3)
        self.check_red(self.start("v1", Changes(command="exit 79")), "exit code 79")

    def test_only_a_success_that_skips_later_jobs_is_followed_by_a_pause(self) -> None:
        for inputs, status, pauses in [
            ({}, 0, True),
            ({"sequence": "none", "once": "today"}, 0, True),
            ({"sequence": "none"}, 0, False),
            ({}, 3, False),
        ]:
            before = "mkdir bin; echo 'echo pause $1' >bin/sleep; chmod +x bin/sleep; PATH=$PWD/bin:$PATH"
            changes = Changes(inputs, command=f"exit {status}", before=before)
            run = self.start("v1", changes)
            run.is_green()
            self.assertEqual(run.process.returncode, status, run.log)
            self.assertEqual("pause 2" in run.log, pauses, run.log)

    def test_a_command_with_several_lines_stops_at_a_failure(self) -> None:
        self.check_red(self.start("v1", Changes(command="false\n./deploy.sh")))
        self.check_end()

    def test_a_cancelled_job_ends_after_its_release(self) -> None:
        """The end of the job's shell also ends its container."""
        run = self.start_and_hold("v1")
        run.cancel()
        self.check_red(run)
        run.kill_machine()
        self.check_end()
        self.assertIn("v1 has cleaned up", self.events())

    def test_a_crash_is_reported(self) -> None:
        command = "perl -e 'kill KILL => $$'"
        self.check_red(self.start("v1", Changes(command=command)), "Killed")

    def test_the_command_inherits_open_files(self) -> None:
        command = "echo eight >&8; echo seven >&7; cat /dev/fd/8 /dev/fd/7 | tr a-z A-Z"
        run = self.start("v1", Changes(before="exec 8>a 7>b", command=command))
        self.check_green(run)
        self.assertIn("EIGHT\nSEVEN", run.log)

    def test_a_command_that_the_runner_expands_works(self) -> None:
        command = "echo $LOCK_KEY is $$TICKETLOCK_KEY"
        run = self.start("v1", Changes({"command": command}))
        self.check_green(run)
        self.assertIn(f"{KEY} is {KEY}", run.log)

    def test_the_clone_can_belong_to_another_user(self) -> None:
        self.check_green(self.start("v1", Changes(before="chown -R nobody .")))
        self.check_end("v1")

    def test_a_trace_shows_no_secrets(self) -> None:
        run = self.start("v1", Changes(before="password=swordfish; set -x"))
        self.check_green(run)
        self.assertIn("+ ./deploy.sh", run.log)
        self.assertNotIn("swordfish", run.log)
        self.assertNotIn(self.token, run.log)
        self.assertNotIn(self.invitation, run.log)

    def test_a_program_that_rejects_an_option_needs_an_upgrade(self) -> None:
        run = self.start("v1", Changes(before="ticketlock() { return 64; }"))
        self.check_red(run, "upgrade the ticketlock CLI")

    def test_a_retry_in_the_same_pipeline_is_skipped_if_it_is_done(self) -> None:
        changes = Changes({"once": "today"}, variables={"CI_PIPELINE_ID": "7"})
        self.check_green(self.start("v1", changes))
        self.check_skipped(self.start("v1", changes))

    def test_a_job_id_can_come_from_before_script(self) -> None:
        for job_id in cases.UNUSUAL_IDS:
            changes = Changes(before=f"export LOCK_ONCE='{job_id}'")
            self.check_green(self.start("v1", changes))
            self.check_skipped(self.start("v1", changes))

    def test_any_key_and_job_id_can_be_literal(self) -> None:
        inputs = {"key": "deploy/$(hostname)", "once": "day", "literal": "true"}
        self.check_green(self.start("v1", Changes(inputs)))
        self.check_skipped(self.start("v1", Changes(inputs)))

    def test_none_is_no_job_id(self) -> None:
        for _ in range(2):
            self.check_green(self.start("v1", Changes({"once": "none"})))

    def test_only_another_pipeline_can_skip_a_queued_job(self) -> None:
        changes = Changes(variables={"CI_PIPELINE_ID": "7"})
        self.operator(f"ticketlock freeze {KEY} --for 1h --reason test")
        older = self.start_and_queue("v1")
        first_of_matrix = self.start("v2", changes)
        self.check_skipped(older)

        second_of_matrix = self.start("v2", changes)
        self.check_red(first_of_matrix, "give each job in a matrix its own key")
        self.operator(f"ticketlock thaw {KEY}")
        self.check_green(second_of_matrix)
        self.check_end("v2")

    def test_a_cancellation_reaches_another_process_group(self) -> None:
        # A process that has only just started would count as a part of the clean-up.
        command = "setsid sh -c 'sleep 0.5; exec ./deploy.sh'"
        run = self.start_and_hold("v1", Changes(command=command))
        run.cancel()
        self.check_red(run)
        self.assertIn("v1 has cleaned up", self.events())

    def test_wrong_variables_are_named(self) -> None:
        wrong = [
            ("key", "", "LOCK_KEY"),
            ("key", "-h", "LOCK_KEY"),
            ("key", "k" * 600, "LOCK_KEY"),
            ("command", "", "LOCK_COMMAND"),
            ("command", " \n", "LOCK_COMMAND"),
            ("key", "deploy/$(hostname)", "LOCK_KEY: .*before_script"),
            ("once", "", "LOCK_ONCE is empty"),
            ("once", "$(date +%F)", "LOCK_ONCE: .*before_script"),
            ("once", "`date +%F`", "LOCK_ONCE: .*before_script"),
            ("once", "day", "LOCK_ONCE: .*before_script"),
            ("literal", "yes", "LOCK_LITERAL"),
            ("every", "day", "LOCK_EVERY: .*before_script"),
            ("sequence", "", "LOCK_SEQUENCE"),
            ("sequence", "-1", "LOCK_SEQUENCE"),
            ("wait", "soon", "(?s)--wait.*LOCK_WAIT"),
            ("ttl", "long", "(?s)--ttl.*LOCK_TTL"),
            ("pool-member", "yes", "LOCK_POOL_MEMBER"),
            ("pool-member", "true", "(?s)--permits.*LOCK_POOL_MEMBER"),
        ]
        for name, value, pattern in wrong:
            with self.subTest(name=name, value=value):
                self.check_red(self.start("v1", Changes({name: value})), pattern)
        self.check_end()


class DashModelTest(BashModelTest):
    """In an image without bash, the runner uses `sh`."""

    shell = "dash"


class KubernetesTest(cases.CancelCases):
    executor: Shell = Kubernetes()

    def start(self, version: str, changes: Changes | None = None) -> Run:
        return GitlabModelRun(self, version, changes or Changes(), self.executor)

    def test_cancelled_just_before_the_grant(self) -> None:
        token = self.operator(f"ticketlock lock {KEY} --detach --ttl 1h")
        run = self.start_and_queue("v1")
        run.cancel()
        self.operator(f"ticketlock unlock {KEY} --token {token}")
        self.check_red(run)
        self.assertFalse((self.folder / "migrations").exists())
        self.check_end()

    def test_a_cancelled_program_that_exits_with_0_is_no_success(self) -> None:
        for inputs in {"sequence": "none", "once": "today"}, {"sequence": "commit"}:
            with self.subTest(**inputs):
                run = self.start("v2", Changes(inputs, command=GRACEFUL))
                run.expect("is working")
                run.cancel()
                self.check_red(run)
                self.assertRegex(self.failures(), rf"(?m)^failed .*{run.id}")
                self.check_green(self.start("v1", Changes(inputs)))


class DockerTest(KubernetesTest):
    executor = Docker()

    def test_background_processes_do_not_hide_a_cancellation(self) -> None:
        helpers = "sleep 600 & " * 4
        for command in helpers + GRACEFUL, f"{helpers}{GRACEFUL} &":
            with self.subTest(command=command):
                run = self.start("v2", Changes(command=command))
                run.expect("is working")
                run.cancel()
                self.check_red(run)
                self.assertRegex(self.failures(), rf"(?m)^failed .*{run.id}")
                self.check_green(self.start("v1"))


class SuTest(KubernetesTest):
    executor = Su()
