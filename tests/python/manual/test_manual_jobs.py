"""The examples of the pages on jobs run unchanged, and have the effects that they describe. test_job_alerts.py covers the alerts."""

import re
import shlex

import yaml
from support.clocks import with_wall_clock

from manual.examples import (
    ManualTest,
    blocks,
    on_terminal,
    scripts,
    section,
    zone_at_noon,
)

# installation/packages.py runs the cron job on several hosts.
SCHEDULE = "docs/guides/scheduled-jobs.md"
CHECK = "docs/guides/check-jobs.md"
REPORT = scripts(SCHEDULE)[0]
SHOW, HISTORY, REPEAT, FORGET_ID, LOWER_NUMBER = scripts(CHECK)
(SETTINGS,) = blocks(CHECK, "toml")


class JobsPageTest(ManualTest):
    def setUp(self) -> None:
        super().setUp()
        self.variables["TZ"] = zone_at_noon()
        self.write_script("report.sh", "echo reporting")

    def write_script(self, name: str, script: str) -> None:
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)

    def deploy(self, sequence: int) -> int:
        """Returns the exit status of a deployment with this number."""
        script = f"ticketlock lock deploy/web --sequence {sequence} -- true"
        status, _ = self.start(script).finish()
        return status

    def test_scheduling_prints_what_the_guide_shows(self) -> None:
        for block in blocks(SCHEDULE, "console"):
            self.check_console(block)

    def test_checking_prints_what_the_guide_shows(self) -> None:
        self.output_of(REPORT)
        self.deploy(4300)
        for block in blocks(CHECK, "console"):
            self.check_console(block)

    def test_the_timer_and_the_cronjob_start_the_same_job(self) -> None:
        service, _ = blocks(SCHEDULE, "ini")
        (command,) = re.findall(r"ExecStart=(.*)", service)
        schedule = yaml.safe_load(blocks(SCHEDULE, "yaml")[0])["spec"]
        (container,) = schedule["jobTemplate"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["command"], command.split())
        self.assertIn({"name": "TZ", "value": schedule["timeZone"]}, container["env"])

        job = command.replace("/usr/local/bin/nightly", "./report.sh")
        self.assertEqual(self.output_of(job), "reporting")
        self.assertEqual(self.output_of(job), "")

    def test_a_success_skips_the_job_until_it_is_forgotten(self) -> None:
        self.assertEqual(self.output_of(REPORT), "reporting")
        self.assertEqual(self.output_of(REPORT), "")
        of_key, failed, runs = map(self.output_of, HISTORY.splitlines())
        self.assertIn("skipped", of_key)
        self.assertNotIn("jobs/report", failed)
        self.assertEqual(runs.count("jobs/report"), 1, runs)
        self.assertIn(self.output_of("date +%F"), self.output_of(SHOW))

        self.output_of(FORGET_ID.replace("2030-12-24", "$(date +%F)"))
        self.assertIn("the report was empty", self.output_of(HISTORY))
        self.assertEqual(self.output_of(REPORT), "reporting")

    def test_a_late_run_does_not_cancel_the_next_one(self) -> None:
        def run_at(time: str, script: str) -> str:
            clock = shlex.join(with_wall_clock(f"@{time}"))
            return self.output_of(f"{clock} {script}")

        first, second = (self.output_of(f"date +%F -d {days}days") for days in (1, 2))
        evening = REPORT.replace("03:00", "23:00")
        self.assertEqual(run_at(f"{second} 09:00:00", evening), "reporting")
        self.assertEqual(self.output_of(REPEAT.replace("2030-12-24", first)), "")
        self.assertEqual(run_at(f"{second} 22:59:50", evening), "reporting")

    def test_a_skip_is_reported_on_a_terminal(self) -> None:
        self.output_of(REPORT)
        self.assertIn("To allow a rerun", self.output_of(on_terminal(REPORT)))
        quiet = REPORT.replace("--every", "--quiet --every")
        self.assertEqual(self.output_of(on_terminal(quiet)), "")

    def test_a_mistyped_number_can_be_lowered(self) -> None:
        self.assertEqual(self.deploy(4300), 0)
        self.assertEqual(self.deploy(44), 75)
        self.output_of(LOWER_NUMBER)
        self.assertEqual([self.deploy(number) for number in (42, 43, 44)], [75, 0, 0])

    def test_a_job_that_is_told_to_stop_runs_again(self) -> None:
        self.write_script(
            "report.sh", "trap 'exit 0' TERM; echo started; while :; do sleep 0.1; done"
        )
        job = self.start(f"exec {REPORT}")
        job.expect("started")
        job.process.terminate()
        job.finish()

        self.write_script("report.sh", "echo reporting")
        self.assertEqual(self.output_of(REPORT), "reporting")

    def test_the_command_trims_an_id(self) -> None:
        self.output_of(REPORT)
        padded = REPORT.replace("--every day@03:00", '--once " $(date +%F) "')
        self.assertEqual(self.output_of(padded), "")

    def test_ids_equal_those_of_date_on_a_system_without_zones(self) -> None:
        self.variables["TZ"] = "Pacific/Kiritimati"
        text = section("docs/reference/jobs.md", "Job IDs")
        rows = re.findall(r"`(--every \w+)` \|.*`(date .*)`", text)
        self.assertEqual(len(rows), 4)
        for option, date in rows:
            before = self.output_of(date)
            job = (
                f"mount -t tmpfs empty /usr/share; ticketlock lock jobs/k {option} true"
            )
            self.output_of(f"unshare --mount sh -ec {shlex.quote(job)}")
            recorded = self.output_of(
                "ticketlock show jobs/k -o json | jq -r .jobs.latest_success.once"
            )
            self.assertIn(recorded, (before, self.output_of(date)))

    def test_the_server_accepts_the_settings(self) -> None:
        (self.folder / "server.toml").write_text(SETTINGS)
        self.output_of("ticketlock serve --config server.toml --check-config")
