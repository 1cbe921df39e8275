"""Stages incidents on real servers, and checks that the dashboard and the alerts of a real Prometheus show the cause.

Each test is a scrape job. Hours pass by moving the clocks of its server, and the rules get a short `for`. The healthy
hour replays real scrapes in promtool instead, because it depends on the unchanged rules.
"""

import dataclasses
import json
import math
import re
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dashboard
import grpc
import stubs
from load import milliseconds, pb, wait_for_grant
from processes import BOUND_SECONDS, Child, Server, binary, free_port
from support.certificates import create_certificate
from support.clocks import Clock
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for
from support.postgres import empty_postgres, psql

from operations.screen import Screen

ALERTS = ROOT / "grafana/alerts.yml"
HOUR = 3600
DAY = 24 * HOUR
TIMEOUT_SECONDS = 100
# The value for which the panel "Ready" shows "no grants".
NO_GRANTS = 0.5
# A busy machine can really cause these alerts.
SPEED_ALERTS = {"SlowHandoff", "SlowCommits", "SlowDatabase"}


class Line:
    """The clients of one key. The first one holds it, and the others wait. Their leases outlast the simulated hours."""

    def __init__(self, channel: grpc.Channel, key: str) -> None:
        self.locks = stubs.service_pb2_grpc.LockServiceStub(channel)
        self.key = key
        self.streams: list[Any] = []
        self.token = 0

    def join(self, count: int = 1) -> None:
        request = pb.LockRequest(
            key=self.key,
            owner="worker",
            ttl=milliseconds(1000 * DAY),
            on_disconnect=pb.ON_DISCONNECT_LEASE,
        )
        for _ in range(count):
            stream = self.locks.Lock(request)
            response = next(stream)
            if response.HasField("granted"):
                self.token = response.granted.fencing_token
            self.streams.append(stream)

    def time_out(self, count: int) -> None:
        request = pb.LockRequest(
            key=self.key, owner="impatient", wait_timeout=milliseconds(1)
        )
        for _ in range(count):
            *_, last = self.locks.Lock(request, timeout=BOUND_SECONDS)
            assert last.refused.reason == pb.REFUSED_REASON_WAIT_TIMEOUT, last

    def try_in_vain(self, count: int) -> None:
        request = pb.TryLockRequest(key=self.key, owner="impatient")
        for _ in range(count):
            response = self.locks.TryLock(request, timeout=BOUND_SECONDS)
            assert response.HasField("refused"), response

    def take_turns(self, count: int) -> None:
        """In each turn, a client joins, and the holder unlocks."""
        for _ in range(count):
            self.join()
            request = pb.UnlockRequest(
                key=self.key, owner="worker", fencing_token=self.token
            )
            self.locks.Unlock(request, timeout=BOUND_SECONDS)
            self.streams.pop(0)
            if self.streams:
                self.token = wait_for_grant(self.streams[0]).fencing_token


def command(server: Server, name: str, *arguments: str) -> str:
    endpoint = f"--endpoint=http://{server.grpc}"
    return run(binary("TICKETLOCK_BIN"), name, endpoint, *arguments).stdout


class IncidentsTest(unittest.TestCase):
    prometheus: dashboard.Prometheus
    targets: dict[str, list[str]]

    @classmethod
    def setUpClass(cls) -> None:
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        rules = re.sub(r"for: \w+", "for: 1s", ALERTS.read_text())
        (folder / "alerts.yml").write_text(rules)

        # Prometheus needs seconds to notice a new target, so all addresses are chosen now.
        cls.targets = {}
        jobs = []
        for name in unittest.TestLoader().getTestCaseNames(cls):
            servers = 2 if "standby" in name else 1
            cls.targets[name] = [f"127.0.0.1:{free_port()}" for _ in range(servers)]
            jobs.append(
                {"job_name": name, "static_configs": [{"targets": cls.targets[name]}]}
            )
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": jobs,
        }
        (folder / "prometheus.yml").write_text(json.dumps(config))

        address = f"127.0.0.1:{free_port()}"
        process = Child(
            binary("PROMETHEUS_BIN"),
            f"--web.listen-address={address}",
            f"--config.file={folder}/prometheus.yml",
            f"--storage.tsdb.path={folder}/data",
        )
        cls.enterClassContext(process).expect("Server is ready to receive web requests")
        cls.prometheus = dashboard.Prometheus(f"http://{address}")

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.screen = Screen(self.prometheus, self._testMethodName)

    def start(self, *flags: str, **options: Any) -> Server:
        """Returns after the first scrape, because a rate misses all that happens before it."""
        http = self.targets[self.screen.job].pop()
        # A ping must not time out because the clock jumps.
        flags += ("--monitored-prefixes=billing/,search/", "--keepalive-interval=1day")
        server: Server = self.enterContext(Server(*flags, http=http, **options))
        self.addCleanup(server.process.kill)
        self.expect("Servers", http, 0, 1)
        return server

    def line(self, server: Server, key: str) -> Line:
        return Line(self.enterContext(grpc.insecure_channel(server.grpc)), key)

    def until(self, title: str, check: Callable[[dict[str, float]], bool]) -> None:
        wait_for(
            f"the panel {title}",
            lambda: check(self.screen.panel(title)),
            timeout_seconds=TIMEOUT_SECONDS,
            details=lambda: str(self.screen.panel(title)),
        )

    def expect(
        self, title: str, legend: str, low: float, high: float | None = None
    ) -> None:
        """Waits until a value is `low`, or between that and `high`."""
        limit = low if high is None else high
        self.until(
            title, lambda shown: legend in shown and low <= shown[legend] <= limit
        )

    def expect_alerts(self, *names: str) -> None:
        expected = set(names)
        wait_for(
            f"the alerts {names}",
            lambda: expected <= self.screen.alerts() <= expected | SPEED_ALERTS,
            timeout_seconds=TIMEOUT_SECONDS,
            details=lambda: str(self.screen.alerts()),
        )

    def test_the_keys_of_one_team_are_contended(self) -> None:
        server = self.start()
        self.line(server, "search/index").take_turns(20)
        line = self.line(server, "billing/ledger")
        line.join(13)
        line.take_turns(50)

        self.expect("Who waits now", "billing/ Waiting", 12)
        self.expect("Contention", "billing/", 0.9, 1)
        self.expect("Contention", "search/", 0)
        self.expect_alerts()

        self.screen = dataclasses.replace(self.screen, prefix="search/")
        self.expect("Waiting", "waiting", 0)

    def test_half_of_the_requests_wait(self) -> None:
        server = self.start()
        self.line(server, "billing/invoices").take_turns(19)
        ledger = self.line(server, "billing/ledger")
        ledger.join()
        ledger.take_turns(20)
        ledger.join(15)

        self.expect("Who waits now", "billing/ Waiting", 15)
        contention = self.screen.panel("Contention")
        self.assertAlmostEqual(contention["billing/"], 0.5, delta=0.05)

    def test_three_replicas_elect_a_leader(self) -> None:
        """The two that stay queued are no contention, with or without an uncontended job beside them."""
        server = self.start("--permanent-prefixes=search/leader")
        replicas = self.line(server, "search/leader")
        replicas.join(3)
        self.expect("Who waits now", "search/ Waiting", 2)
        self.assertEqual(self.screen.panel("Contention")["search/"], 0)

        command(server, "lock", "search/reindex", "true")
        self.until("Runs of jobs", lambda shown: shown["success"] > 0)
        contention = self.screen.panel("Contention")
        self.assertEqual(contention["search/"], 0)
        # Grafana assigns colours by position, so an idle prefix needs a series, too.
        self.assertTrue(math.isnan(contention["billing/"]), contention)

    def test_four_of_five_requests_time_out(self) -> None:
        """The refusals of the other prefix are visible, too, but they are intended, and raise no alert."""
        server = self.start("--permanent-prefixes=search/leader")
        command(server, "freeze", "search/frozen", "--for=1h", "--reason=test")
        self.line(server, "search/frozen").time_out(20)
        leader = self.line(server, "search/leader")
        leader.join()
        leader.time_out(20)
        index = self.line(server, "search/index")
        index.join()
        index.try_in_vain(20)

        ledger = self.line(server, "billing/ledger")
        ledger.take_turns(9)
        ledger.join()
        ledger.time_out(40)

        for title in ("Contention", "Timeouts and refusals"):
            self.expect(title, "billing/", 0.79, 0.81)
            self.expect(title, "search/", 0.96, 0.97)
        self.expect("Warnings", "many timeouts", 1)
        self.until("Warnings", lambda shown: "frozen keys" in shown)
        self.expect_alerts("Timeouts")
        alerts = self.screen.query('ALERTS{job="$job", alertname="TicketlockTimeouts"}')
        self.assertEqual({it["metric"]["prefix"] for it in alerts}, {"billing/"})

    def test_a_holder_is_stuck(self) -> None:
        clock = Clock(self.folder, 0, wall_only=False)
        server = self.start(prefix=clock.prefix)
        line = self.line(server, "search/index")
        line.join(6)
        clock.set_offset(6 * HOUR)
        self.line(server, "billing/ledger").take_turns(20)

        self.expect("Who waits now", "search/ Blocking hold", 6 * HOUR, 6.1 * HOUR)
        self.expect("Who waits now", "search/ Waiting", 5)
        self.expect("Contention", "search/", 0)
        self.until("Warnings", lambda shown: "long wait" in shown)
        self.expect_alerts("HeldTooLong", "WaitingTooLong")

    def test_each_sync_takes_600_ms(self) -> None:
        library = self.folder / "slow_disk.so"
        source = ROOT / "tools/benches/slow_disk.c"
        run("cc", "-shared", "-fPIC", "-DDELAY_NS=600000000", "-o", library, source)
        server = self.start(
            "--shards=1",
            store=f"file:{self.folder}/store",
            prefix=["env", f"LD_PRELOAD={library}"],
        )
        line = self.line(server, "billing/ledger")
        line.join()
        line.take_turns(3)

        self.expect("Commit latency", "mean", 0.6, 10)
        self.expect("Hand-off latency", "mean", 0.6, 10)
        self.expect("Warnings", "slow_commits", 1)
        self.expect_alerts("SlowCommits", "SlowHandoff")

    def test_the_disk_hangs(self) -> None:
        library = self.folder / "failing_disk.so"
        source = ROOT / "tests/python/page/failing_disk.c"
        run("cc", "-shared", "-fPIC", "-o", library, source)
        prefix = ["env", "-C", str(self.folder), f"LD_PRELOAD={library}"]
        server = self.start(store="file:store", prefix=prefix)
        self.expect("Ready", "ready", 1)

        (self.folder / "hanging").touch()
        job = ("lock", f"--endpoint=http://{server.grpc}", "backup", "--", "true")
        with Child(binary("TICKETLOCK_BIN"), *job):
            self.expect("Warnings", "hanging_commit", 1)
            self.expect("Ready", "ready", NO_GRANTS)
            (self.folder / "hanging").unlink()
            self.expect("Ready", "ready", 1)

    def test_each_hold_takes_5_hours(self) -> None:
        clock = Clock(self.folder, 0, wall_only=False)
        server = self.start(prefix=clock.prefix)
        line = self.line(server, "billing/export")
        line.join()
        for hours in (5, 10, 15):
            clock.set_offset(hours * HOUR)
            line.take_turns(1)
        clock.set_offset(19 * HOUR + 600)

        self.expect("Mean hold time", "billing/", 5 * HOUR, 5.1 * HOUR)
        self.expect("Hold time, p99", "billing/", 5 * HOUR, 8 * HOUR)
        self.expect("Hold time of all keys", "p50", 4 * HOUR, 6.1 * HOUR)
        self.expect_alerts("HeldTooLong")

    def test_the_server_is_dead(self) -> None:
        server = self.start()
        self.line(server, "search/index").take_turns(20)
        self.expect("Grants", "grants", 0.01, 20)
        self.expect("Ready", "ready", 1)
        self.expect_alerts()
        server.process.kill()

        self.expect("Servers", server.http, -1)
        self.expect("Ready", "ready", 0)
        self.expect("Warnings", "server down", 1)
        for title in ("Monitored jobs", "Grants", "Waiting", "Who waits now"):
            self.until(title, lambda shown: not shown)
        self.expect_alerts("Down")

    def test_the_standby_cannot_log_in(self) -> None:
        url = self.enterContext(empty_postgres())
        psql(url, "CREATE ROLE standby SUPERUSER LOGIN")
        active = self.start(store=url)
        self.expect("Servers", active.http, 1)
        standby = self.start(store=url.replace("postgres@", "standby@"))
        self.expect_alerts()
        psql(url, "ALTER ROLE standby NOLOGIN")

        self.expect("Warnings", "cannot_take_over", 1)
        self.expect("Servers", standby.http, 0)
        self.expect_alerts("StandbyCannotTakeOver", "StandbyNotReady")

        standby.process.kill()
        self.expect("Warnings", "server down", 1)
        self.assertNotIn("none", self.screen.panel("Warnings"))
        self.expect("Ready", "ready", 1)

    def test_the_certificate_has_expired(self) -> None:
        clock = Clock(self.folder, -11 * DAY, wall_only=True)
        files = [self.folder / "cert.pem", self.folder / "key.pem"]
        create_certificate(*files, days=10, key_type="ed25519", prefix=clock.prefix)
        self.start(
            f"--tls-cert={self.folder}/cert.pem",
            f"--tls-key={self.folder}/key.pem",
            prefix=clock.prefix,
        )
        self.expect_alerts("CertificateExpiring")
        clock.set_offset(0)

        self.expect("Warnings", "certificate_expired", 1)
        self.expect_alerts("CertificateExpired")

    def test_a_monitored_job_last_ran_nine_days_ago(self) -> None:
        clock = Clock(self.folder, -9 * DAY, wall_only=True)
        server = self.start(
            "--monitored-jobs=jobs/backup",
            "--overdue-after=jobs/monthly=32d",
            prefix=clock.prefix,
        )
        for key in ("jobs/backup", "jobs/monthly"):
            command(server, "lock", key, "true")
        self.expect("Monitored jobs", "all jobs", 0)
        clock.set_offset(0)

        self.until("Monitored jobs", lambda shown: shown == {"jobs/backup": 1})
        self.assertIn("overdue", command(server, "show", "jobs/backup"))
        self.until("Warnings", lambda shown: "overdue job" in shown)
        self.expect_alerts("JobOverdue")


def scrape(server: Server) -> dict[str, str]:
    """Returns the values of the series that the rules use."""
    used = {"process_start_time_seconds", *dashboard.METRIC.findall(ALERTS.read_text())}
    names = "|".join(used)
    text = dashboard.get(f"http://{server.http}/metrics")
    samples = re.findall(rf"(?m)^({names})(?:{{(.*)}})? (\S+)$", text)
    return {
        f'__name__="{name}",{labels}': value
        for name, labels, value in [*samples, ("up", "", "1")]
    }


def standby_readiness(server: Server) -> list[str]:
    values = scrape(server)
    return [values[it] for it in values if "ticketlock_standby_ready" in it]


class HealthyHourTest(unittest.TestCase):
    def setUp(self) -> None:
        self.store = self.enterContext(empty_postgres())
        self.servers: dict[str, Server] = {}
        # A server that returns with another address would count as a new one.
        self.addresses = {name: f"127.0.0.1:{free_port()}" for name in "ab"}
        # One scrape of all servers for each 15 seconds.
        self.scrapes: list[dict[str, str]] = []

    def start(self, name: str) -> None:
        flag = "--monitored-jobs=jobs/backup"
        server = Server(flag, listen=self.addresses[name], store=self.store)
        self.servers[name] = self.enterContext(server)

    def record(self, seconds: int) -> None:
        """Lets the present state of the servers last for a simulated time."""
        values = {}
        for name, server in self.servers.items():
            for labels, value in scrape(server).items():
                values[f'{{job="ticketlock",instance="{name}",{labels}}}'] = value
        self.scrapes += [values] * (seconds // 15)

    def work(self, name: str) -> None:
        """Runs the job, and records 20 minutes. A moment in which this machine is busy must not last that long."""
        server = self.servers[name]
        command(server, "lock", "jobs/backup", "true")
        self.record(60)
        slow = '__name__="ticketlock_warning",kind="slow_commits"'
        wait_for(
            "quick commits", lambda: scrape(server)[slow] == "0", timeout_seconds=300
        )
        wait_for("a ready standby", lambda: standby_readiness(server) == ["1"])
        self.record(19 * 60)

    def test_a_restart_and_a_take_over_raise_no_alert(self) -> None:
        self.start("a")
        command(self.servers["a"], "lock", "jobs/backup", "true")
        self.start("b")
        self.work("a")

        self.servers.pop("a").stop()
        self.record(15)
        command(self.servers["b"], "lock", "other", "true")
        self.start("a")
        self.record(15)
        self.work("b")

        self.servers.pop("b").process.kill()
        self.record(15)
        command(self.servers["a"], "lock", "other", "true")
        self.start("b")
        self.record(15)
        self.work("a")

        series = [
            {
                "series": name,
                "values": " ".join(it.get(name, "stale") for it in self.scrapes),
            }
            for name in {name for values in self.scrapes for name in values}
        ]
        no_alerts = {
            "expr": 'last_over_time(ALERTS{alertstate="firing"}[1h])',
            "eval_time": "1h",
            "exp_samples": [],
        }
        both_were_active = {
            "expr": "sum(max_over_time(ticketlock_active[1h]))",
            "eval_time": "1h",
            "exp_samples": [{"labels": "{}", "value": 2}],
        }
        test = {
            "interval": "15s",
            "input_series": series,
            "promql_expr_test": [no_alerts, both_were_active],
        }
        tests = {
            "rule_files": [str(ALERTS)],
            "evaluation_interval": "15s",
            "tests": [test],
        }
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "test.yml")
        path.write_text(json.dumps(tests))
        run(binary("PROMTOOL_BIN"), "test", "rules", path, timeout_seconds=300)
