"""Goal: the Spring Boot starter passes its JUnit tests, and the example service survives restarts and outages."""

import collections
import json
import os
import pathlib
import signal
import tempfile
import threading
import time
import unittest
import urllib.error
import urllib.request
from typing import Any

from manual.examples import ManualTest, Terminal
from processes import BOUND_SECONDS, Child, Server, binary, free_port
from proxies.site import is_ready
from support.pauses import pause, wait_for
from support.postgres import empty_postgres, psql
from test_client_java import BUILD, JUnitTest

START_SECONDS = 180
LOOPBACK = urllib.request.build_opener(urllib.request.ProxyHandler({}))
OVERLAPPING_REPORTS = """SELECT count(*) FROM reports a JOIN reports b ON a.id < b.id
    AND tstzrange(a.started, a.finished) && tstzrange(b.started, b.finished)"""


def datasource(database: str) -> dict[str, str]:
    address = database.partition("@")[2]
    return {"SPRING_DATASOURCE_URL": f"jdbc:postgresql://{address}?user=postgres"}


class Replica(Child):
    """The example service. It tries to start a report every second."""

    def __init__(self, database: str, *properties: str, **variables: str) -> None:
        self.port = free_port()
        super().__init__(
            "java",
            f"@{BUILD}/spring-example/options",
            "example.Bank",
            "--server.address=127.0.0.1",
            f"--server.port={self.port}",
            "--reports.cron=* * * * * *",
            *properties,
            env=os.environ | datasource(database) | variables,
        )

    def await_start(self) -> None:
        self.expect("Started Bank", START_SECONDS)

    def call(self, method: str, path: str) -> tuple[int, bytes]:
        url = f"http://127.0.0.1:{self.port}{path}"
        request = urllib.request.Request(url, method=method)
        try:
            response = LOOPBACK.open(request, timeout=2 * BOUND_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read()

    def health(self) -> tuple[int, dict[str, Any]]:
        """Returns the endpoint's HTTP status and Ticketlock's component."""
        status, body = self.call("GET", "/actuator/health")
        return status, json.loads(body)["components"]["ticketlock"]

    def await_health(self, status: str) -> None:
        wait_for(status, lambda: self.health()[1]["status"] == status)


class Deposits:
    """Four callers behind a load balancer, which each deposit 1 into the same account in a loop."""

    def __init__(self, replicas: list[Replica]) -> None:
        self.replicas = replicas
        self.statuses: list[int | str] = []
        self._in_flight: list[Replica] = []
        self._routing = threading.Lock()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(4)]
        for thread in self._threads:
            thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            with self._routing:
                replica = min(self.replicas, key=self._in_flight.count)
                self._in_flight.append(replica)
            try:
                status, _ = replica.call("POST", "/accounts/1/deposits?amount=1")
                self.statuses.append(status)
            except OSError as error:
                self.statuses.append(repr(error))
            with self._routing:
                self._in_flight.remove(replica)
            pause(0.01)

    def replace(self, old: Replica, new: Replica) -> None:
        with self._routing:
            self.replicas[self.replicas.index(old)] = new
        wait_for("the last response", lambda: old not in self._in_flight)

    def await_progress(self) -> None:
        goal = self.statuses.count(200) + 50
        wait_for(
            "50 more deposits",
            lambda: self.statuses.count(200) >= goal,
            timeout_seconds=120,
            details=lambda: str(collections.Counter(self.statuses)),
        )

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()


class JUnitSuites(JUnitTest):
    def test_the_starter(self) -> None:
        server = self.enterContext(Server())
        self.check(BUILD / "spring-boot", TICKETLOCK_ENDPOINT=server.grpc)

    def test_the_example(self) -> None:
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "ticketlock").symlink_to(binary("TICKETLOCK_BIN"))
        database = datasource(self.enterContext(empty_postgres()))
        path = f"{folder}:{os.environ['PATH']}"
        self.check(BUILD / "spring-example", PATH=path, **database)


class ExampleTest(unittest.TestCase):
    def setUp(self) -> None:
        self.database = self.enterContext(empty_postgres())

    def start(self, *properties: str, **variables: str) -> Replica:
        replica = self.enterContext(Replica(self.database, *properties, **variables))
        replica.await_start()
        return replica

    def count(self, query: str) -> int:
        return int(psql(self.database, query))

    def await_report(self) -> None:
        """Waits for a report that has not started yet to finish."""
        last = self.count("SELECT coalesce(max(id), 0) FROM reports")
        query = f"SELECT count(finished) FROM reports WHERE id > {last}"
        wait_for("a report", lambda: self.count(query), 0.5, timeout_seconds=120)

    def check_database(self, deposits: Deposits) -> None:
        """A second holder would cause a lost update, or a fenced write with status 500."""
        deposits.stop()
        statuses = collections.Counter(deposits.statuses)
        print(statuses)
        self.assertLessEqual(set(statuses), {200, 503})
        self.assertEqual(self.count("SELECT balance FROM accounts"), statuses[200])
        self.assertEqual(self.count(OVERLAPPING_REPORTS), 0)

    def test_a_rolling_restart(self) -> None:
        endpoint = self.enterContext(Server()).grpc
        first, second = (self.start(TICKETLOCK_ENDPOINT=endpoint) for _ in range(2))
        deposits = Deposits([first, second])
        self.addCleanup(deposits.stop)

        for old in first, second:
            deposits.await_progress()
            new = self.start(TICKETLOCK_ENDPOINT=endpoint)
            deposits.replace(old, new)
            self.stop_during_report(old)
        deposits.await_progress()
        self.await_report()

        self.check_database(deposits)
        self.assertNotIn(503, deposits.statuses)

    def stop_during_report(self, replica: Replica) -> None:
        last = self.count("SELECT coalesce(max(id), 0) FROM reports")
        report = 0
        while report <= last:
            report = int(replica.expect(r"started report (\d+)", START_SECONDS)[1])
        self.assertEqual(replica.stop(), 128 + signal.SIGTERM)
        finished = f"SELECT count(finished) FROM reports WHERE id = {report}"
        self.assertEqual(self.count(finished), 1)

    def test_a_crash_of_the_active_server(self) -> None:
        store = self.enterContext(empty_postgres())
        active = self.enterContext(Server(store=store))
        wait_for("the active server", lambda: is_ready(active))
        standby = self.enterContext(Server(store=store))
        endpoint = f"--ticketlock.endpoint={active.grpc},{standby.grpc}"
        deposits = Deposits([self.start(endpoint) for _ in range(2)])
        self.addCleanup(deposits.stop)

        deposits.await_progress()
        active.process.kill()
        wait_for("the failover", lambda: is_ready(standby))
        deposits.await_progress()
        self.await_report()

        self.check_database(deposits)

    def test_the_health_endpoint_during_an_outage(self) -> None:
        server = self.enterContext(Server())
        endpoint = f"--ticketlock.endpoint={server.grpc}"
        lenient = self.start(endpoint)
        strict = self.start(endpoint, "--ticketlock.health.fail-on-outage=true")
        for replica in lenient, strict:
            replica.await_health("UP")

        # A stopped process still accepts connections, so a request to it hangs.
        server.process.send_signal(signal.SIGSTOP)
        self.addCleanup(server.process.send_signal, signal.SIGCONT)
        self.check_outage(lenient, 200, "UNKNOWN")
        self.check_outage(strict, 503, "DOWN")

        server.process.send_signal(signal.SIGCONT)
        for replica in lenient, strict:
            replica.await_health("UP")

        server.process.kill()
        self.check_outage(lenient, 200, "UNKNOWN")

    def check_outage(self, replica: Replica, http_status: int, status: str) -> None:
        replica.await_health(status)
        seconds = []
        for _ in range(20):
            start = time.monotonic()
            found, component = replica.health()
            seconds.append(time.monotonic() - start)
            self.assertEqual((found, component["status"]), (http_status, status))
            self.assertIn("no server", component["details"]["error"])
        print(f"slowest health check: {max(seconds):.3f} s")
        # One response may be slow because the machine has stalled.
        self.assertLess(sorted(seconds)[-2], 1)


class SharedServerTest(ManualTest):
    """The service has only the invitation of the server guide, which allows keys under `jobs/`."""

    def start_service(self, properties: str) -> Terminal:
        database = datasource(self.start_postgres())
        service = self.start(
            f"exec java @{BUILD}/spring-example/options example.Bank --server.address=127.0.0.1"
            f" --server.port=0 '--reports.cron=* * * * * *' {properties}",
            **database,
        )
        service.expect("Started Bank", START_SECONDS)
        return service

    def test_the_prefix_admits_the_task(self) -> None:
        self.start_service("").expect("started report")

    def test_without_the_prefix_the_log_names_the_property(self) -> None:
        service = self.start_service("--ticketlock.key-prefix=")
        service.expect(r"task report is not allowed .*ticketlock\.key-prefix")
