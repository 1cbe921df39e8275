"""Nightly jobs succeed exactly once and deployments only go forward, with real processes that fail, die and come late."""

import os
import random
import shlex
import signal
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import Server, binary
from support.clocks import with_wall_clock

COUNT = 200
TIMEOUT_SECONDS = 120
# The offsets of the wall clocks of the hosts, and of each start of the server.
CLOCKS = ["+0", "+5000", "-90000"]
# Its arguments are the night, and what its attempts do. The supervisor is its parent, and `ticketlock lock` leads its process group.
JOB = """
night=$1; shift "$(($(grep -c "^$night start" log) + 1))" 2>/dev/null; echo "$night start" >>log
case $1 in
  fail) exit 1;;
  kill) kill -9 "$(cut -d' ' -f5 /proc/$$/stat)"; sleep 600;;
  crash) kill -9 $PPID 0;;
  outage) kill -9 "$(cat server)";;
esac
echo "$night success" >>log
"""


class NightsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        seed = int(os.environ.get("SEED", "1"))
        print("seed", seed)
        self.random = random.Random(seed)
        (self.folder / "log").touch()
        self.start_server("127.0.0.1:0")

    def start_server(self, address: str) -> None:
        prefix = with_wall_clock(self.random.choice(CLOCKS))
        self.server = self.enterContext(
            Server(listen=address, store=f"file:{self.folder}/store", prefix=prefix)
        )
        (self.folder / "server").write_text(str(self.server.process.pid))

    def restart_server(self) -> None:
        self.server.process.send_signal(signal.SIGKILL)
        self.server.stop()
        self.start_server(self.server.grpc)

    def lock(self, arguments: str, clock: str = "+0") -> subprocess.Popen[bytes]:
        options = f"lock --endpoint http://{self.server.grpc} --wait 100s --ttl 5s --quiet {arguments}"
        command = [
            *with_wall_clock(clock),
            binary("TICKETLOCK_BIN"),
            *shlex.split(options),
        ]
        return subprocess.Popen(
            command, cwd=self.folder, start_new_session=True, stdin=subprocess.DEVNULL
        )

    def test_each_night_has_one_success(self) -> None:
        (self.folder / "job").write_text(JOB)
        for night in range(COUNT):
            attempts = self.random.choices(
                ["fail", "kill", "crash"], [20, 10, 1], k=self.random.randrange(3)
            )
            fault = self.random.choices(["none", "outage", "restart"], [8, 1, 1])[0]
            job = f"sh job {night} {' '.join(attempts)} {fault} none none none"
            hosts = [
                self.lock(
                    f"jobs/nightly --once {night} --owner host{it} -- {job}", clock
                )
                for it, clock in enumerate(CLOCKS)
            ]
            if fault == "outage":
                self.server.process.wait(TIMEOUT_SECONDS)
            if fault != "none":
                self.restart_server()
            late = max(0, night - self.random.randrange(4))
            for host in hosts:
                host.wait(TIMEOUT_SECONDS)
            self.assertEqual(
                self.lock(f"jobs/nightly --once {late} -- sh job {late} none").wait(
                    TIMEOUT_SECONDS
                ),
                0,
            )
        log = [line.split() for line in (self.folder / "log").read_text().splitlines()]
        for night in range(COUNT):
            events = [event for number, event in log if number == str(night)]
            self.assertEqual(
                (events.count("success"), events[-1]),
                (1, "success"),
                f"night {night}: {events}",
            )
        print(len(log) - COUNT, "runs")

    def test_deployments_only_go_forward(self) -> None:
        def deploy(number: int) -> int:
            return self.lock(
                f"deploy/web --newest --sequence {number} -c 'echo {number} >>log'"
            ).wait(TIMEOUT_SECONDS)

        # In a fully random order, few run at all, so the second round only mixes neighbours.
        for first, spread in [(0, 1_000 * COUNT), (COUNT, 12)]:
            numbers = sorted(
                range(first, first + COUNT),
                key=lambda it, spread=spread: it + self.random.uniform(0, spread),
            )
            with ThreadPoolExecutor(8) as pool:
                statuses = dict(zip(numbers, pool.map(deploy, numbers), strict=True))
            ran = [
                number
                for number in map(int, (self.folder / "log").read_text().split())
                if number >= first
            ]
            self.assertEqual((ran, ran[-1]), (sorted(ran), max(numbers)))
            self.assertEqual(
                statuses, {number: 0 if number in ran else 75 for number in numbers}
            )
            print(len(ran), "of", COUNT, "deployments ran")
