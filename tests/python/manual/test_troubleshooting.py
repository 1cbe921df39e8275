"""The pages about monitoring and troubleshooting show what the program prints."""

import re

from manual.examples import LocalTest, ManualTest, blocks, section
from support.commands import run
from support.etcd import ETCD, ETCDCTL
from support.paths import ROOT
from support.postgres import ENVIRONMENT

MONITORING = "docs/operate/monitoring.md"
TROUBLESHOOTING = "docs/operate/troubleshooting.md"


class MonitoringTest(ManualTest):
    def test_the_health_checks_answer(self) -> None:
        (block,) = blocks(MONITORING, "console")
        self.check_console(block)

    def test_the_settings_are_valid(self) -> None:
        (settings,) = blocks(MONITORING, "toml")
        (self.folder / "settings.toml").write_text(settings)
        self.output_of("ticketlock serve --config settings.toml --check-config")


class StuckLockTest(ManualTest):
    def test_a_stuck_lock_becomes_free(self) -> None:
        self.output_of("ticketlock lock deploy/web --detach --ttl 5m --owner root@ci")
        for block in blocks(TROUBLESHOOTING, "console"):
            self.check_console(block)


class MessagesTest(LocalTest):
    def check_messages(self, heading: str, script: str) -> None:
        """Checks that a script provokes each message in the table below this heading."""
        cells = re.findall(r"(?m)^\| (`.*?) \|", section(TROUBLESHOOTING, heading))
        self.assertTrue(cells)

        _, output = self.start(script).finish()
        for message in re.findall(r"`(.*?)`", " ".join(cells)):
            self.assertIn(message, output)

    def test_messages_about_the_connection(self) -> None:
        self.output_of("ticketlock init --dir secure localhost:9476")
        self.start(
            "ticketlock serve --config secure/ticketlock.toml --listen :9476 --http off"
        ).expect("listening grpc=")

        library = self.folder / "failing_disk.so"
        source = ROOT / "tests/python/page/failing_disk.c"
        run("cc", "-shared", "-fPIC", "-o", library, source)
        self.start(
            "ticketlock serve --store file:disk --listen 127.0.0.1:9477 --http off",
            LD_PRELOAD=str(library),
        ).expect("listening grpc=")

        self.check_messages(
            "Connection and authentication errors",
            """try() { ticketlock lock key --no-wait "$@" -- true; }
            try --endpoint http://localhost:1
            try --endpoint http://localhost:9476
            try --endpoint https://localhost:8476
            touch hanging
            try --endpoint http://localhost:9477 2>/dev/null &
            while ticketlock ls --endpoint http://localhost:9477 >/dev/null; do sleep 0.1; done
            rm hanging
            export TICKETLOCK_ENDPOINT=https://localhost:9476
            try
            export TICKETLOCK_CA=secure/ca.pem
            try
            try --endpoint https://127.0.0.2:9476
            TICKETLOCK_TOKEN=wrong try
            touch empty.token
            try --token-file empty.token""",
        )

    def test_messages_of_jobs_that_do_not_run(self) -> None:
        self.start(
            "ticketlock serve --store memory: --listen localhost:9476 --http off --remembered-ids-max 10"
        ).expect("listening grpc=")
        self.check_messages(
            "A job does not run",
            """ticketlock freeze frozen --for 1h --reason test
            ticketlock lock frozen --no-wait -- true
            ticketlock lock deploy --sequence 2 -- true
            ticketlock lock deploy --sequence 1 -- true
            ticketlock lock nested -- ticketlock lock nested --verbose --wait 5s -- true
            ticketlock lock key --endpoint localhost:8476,localhost:9476 -- true
            for id in $(seq 11); do ticketlock lock ids --once $id --endpoint localhost:9476 -- true; done
            ticketlock lock staging --permits 1 -- true""",
        )

    def test_messages_of_jobs_that_are_ended(self) -> None:
        self.check_messages(
            "A job is terminated or runs twice",
            """ticketlock lock slow --every day --max-hold 2s -- sleep 600
            setpriv --bounding-set=-kill --inh-caps=-kill \\
                ticketlock lock other-user --max-hold 2s --on-lost kill -- \\
                setpriv --reuid=65534 sleep 6
            setpriv --bounding-set=-kill --inh-caps=-kill ticketlock lock leftover --grace 1s -- \\
                sh -c 'setpriv --reuid=65534 sleep 10 & exit 1' 2>messages &
            until grep -q 'permission denied' messages; do sleep 0.1; done
            kill $!; wait; cat messages""",
        )

    def test_messages_of_servers_that_do_not_start(self) -> None:
        libraries = {"LD_LIBRARY_PATH": ENVIRONMENT["LD_LIBRARY_PATH"]}
        etcd = self.start(f"exec '{ETCD}' --data-dir=etcd", **libraries)
        etcd.expect("serving .*client (requests|traffic)")
        self.output_of(f"'{ETCDCTL}' put other value", **libraries)
        (self.folder / "missing.toml").write_text("store = 'file:missing'")

        self.check_messages(
            "The server does not start",
            """ticketlock serve; ticketlock serve --listen :9476
            export TICKETLOCK_LISTEN=127.0.0.1:0 TICKETLOCK_HTTP=off
            ticketlock serve --config missing.toml; ticketlock serve --store etcd://127.0.0.1:2379""",
        )
