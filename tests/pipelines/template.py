"""With the template for GitLab, versions deploy in order and never at once, and a green pipeline has deployed or names the newer one."""

import cases
from cases import Changes
from gitlab_runs import SEVERAL_JOBS, GitlabCiLocalRun, GitlabModelRun
from project import Run


class GitlabCiLocalTest(cases.EmulatorCases):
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
        return GitlabModelRun(self, version, changes or Changes(), self.shell)

    def test_the_status_of_the_command_is_kept_but_never_means_a_skip(self) -> None:
        failed = self.start("v1", Changes(command="exit 3"))
        self.check_red(failed)
        self.assertEqual(failed.process.returncode, 3)
        self.check_red(self.start("v1", Changes(command="exit 79")), "status 79")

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

    def test_wrong_variables_are_named(self) -> None:
        wrong = [
            ("key", "", "LOCK_KEY"),
            ("key", "k" * 600, "LOCK_KEY"),
            ("command", "", "LOCK_COMMAND"),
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
