"""The alerts about jobs fire for the metrics of a real server. promtool replays the scraped values on a clock that starts at 0."""

import json
import re
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

import dashboard
from processes import BOUND_SECONDS, Child, Server, binary
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

ALERTS = ROOT / "grafana/alerts.yml"
LAST_FAILURE = "ticketlock_last_failed_run_timestamp_seconds"
HOUR = 3600

Scrape = dict[str, float]


def scrape(server: Server) -> Scrape:
    """Returns the values of the metrics about runs, by their series."""
    text = dashboard.get(f"http://{server.http}/metrics")
    samples = re.findall(
        r"(?m)^(ticketlock_(?:runs|job|last_failed|last_stopped)_.*) (\S+)$", text
    )
    return {series: float(value) for series, value in samples}


def replayed(scraped: Scrape, series: str, origin: float) -> str:
    """Returns a value for promtool. `origin` is the time of the wall clock at which its clock starts."""
    value = scraped[series]
    if "_timestamp_seconds" in series and value > 0:
        value -= origin
    return str(int(value))


class JobAlertsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.server = self.start_server("127.0.0.1:0")

    def start_server(self, address: str) -> Server:
        server = Server(
            "--monitored-jobs=jobs/daily",
            "--overdue-after=jobs/late=1s,jobs/never=1s",
            "--permanent-prefixes=leader/",
            listen=address,
            store=f"file:{self.folder}/store",
        )
        self.addCleanup(server.stop)
        return server

    def start_job(self, key: str, script: str) -> Child:
        endpoint = f"--endpoint=http://{self.server.grpc}"
        lock = [binary("TICKETLOCK_BIN"), "lock", endpoint, key, "--ttl=5m"]
        job = Child(*lock, "--", "sh", "-c", script, stdin=subprocess.PIPE)
        self.addCleanup(job.stop)
        self.addCleanup(job.process.stdin.close)
        return job

    def run_job(self, key: str, status: int) -> None:
        job = self.start_job(key, f"exit {status}")
        self.assertEqual(job.process.wait(BOUND_SECONDS), status)

    def check(
        self,
        names: str,
        values: dict[str, str],
        expected: dict[str, list[str]],
    ) -> None:
        """Replays the values of each series. `expected` has the labels of the alerts with these names that fire at each time."""
        query = f'count by (alertname, job_key) (ALERTS{{alertname=~"{names}", alertstate="firing"}})'
        checks = []
        for at, alerts in expected.items():
            samples = [{"labels": labels, "value": 1} for labels in alerts]
            checks.append({"expr": query, "eval_time": at, "exp_samples": samples})
        test = {
            "interval": "1m",
            "input_series": [
                {"series": series, "values": text} for series, text in values.items()
            ],
            "promql_expr_test": checks,
        }
        tests = {
            "rule_files": [str(ALERTS)],
            "evaluation_interval": "1m",
            "tests": [test],
        }
        path = self.folder / "test.yml"
        path.write_text(json.dumps(tests))
        run(binary("PROMTOOL_BIN"), "test", "rules", path, timeout_seconds=300)

    def test_a_failure_during_a_restart_fires_and_an_old_one_does_not(self) -> None:
        """The server restarts after one hour, and again after two. Only the first restart hides a failure from the counter."""
        self.run_job("other/earlier", 1)
        job = self.start_job("other/report", "echo started; read -r line; exit 1")
        job.expect("started")
        at_first = scrape(self.server)
        first_origin = time.time() - 60

        self.server.stop()
        job.process.stdin.close()
        # The server has whole seconds, and the two failures must differ in them.
        wait_for("the next second", lambda: time.time() > at_first[LAST_FAILURE] + 1)
        self.server = self.start_server(self.server.grpc)
        self.assertEqual(job.process.wait(BOUND_SECONDS), 1)
        after_failure = scrape(self.server)
        second_origin = time.time() - HOUR

        self.server.stop()
        self.server = self.start_server(self.server.grpc)
        self.run_job("other/report", 0)
        at_last = scrape(self.server)

        counter = 'ticketlock_runs_total{outcome="failure"}'
        self.assertEqual(after_failure[counter], at_first[counter])
        self.assertGreater(after_failure[LAST_FAILURE], at_first[LAST_FAILURE])
        self.assertEqual(at_last[LAST_FAILURE], after_failure[LAST_FAILURE])

        values = {}
        for series in at_first:
            hours = [
                replayed(at_first, series, first_origin),
                replayed(after_failure, series, second_origin),
                replayed(at_last, series, second_origin),
            ]
            values[series] = " stale ".join(f"{value}x58" for value in hours)
        failed = ['{alertname="TicketlockJobFailed"}']
        self.check(
            "TicketlockJob(Failed|Stopped)",
            values,
            {"55m": [], "62m": failed, "80m": [], "122m": []},
        )

    def test_one_rule_reports_each_job_after_its_own_time(self) -> None:
        self.run_job("jobs/daily", 0)
        self.run_job("jobs/late", 0)
        self.run_job("jobs/never", 1)
        late = 'ticketlock_job_overdue{job_key="jobs/late"}'
        wait_for("an overdue job", lambda: scrape(self.server)[late] == 1)
        self.server.expect("job overdue.*jobs/never")

        overdue = [
            f'{{alertname="TicketlockJobOverdue", job_key="jobs/{name}"}}'
            for name in ("late", "never")
        ]
        self.check("TicketlockJobOverdue", self.steady_values(), {"5m": overdue})

    def test_a_stopped_job_fires_also_after_a_restart_but_a_leader_does_not(
        self,
    ) -> None:
        names = "TicketlockJob(Failed|Stopped)"
        self.stop_job("leader/scheduler")
        self.check(names, self.steady_values(), {"5m": []})

        self.stop_job("other/report")
        self.server.expect("job stopped.*other/report")
        self.server.stop()
        self.server = self.start_server(self.server.grpc)
        stopped = ['{alertname="TicketlockJobStopped"}']
        self.check(names, self.steady_values(), {"5m": stopped, "25m": []})

    def stop_job(self, key: str) -> None:
        """Ends a job with SIGTERM, as `timeout` does."""
        job = self.start_job(key, "echo started; exec cat")
        job.expect("started")
        job.stop()

    def steady_values(self) -> dict[str, str]:
        """Returns the present values for half an hour, in which the present is the fifth minute."""
        scraped = scrape(self.server)
        origin = time.time() - 300
        return {series: f"{replayed(scraped, series, origin)}x30" for series in scraped}
