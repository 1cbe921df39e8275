"""Runs the JUnit tests of the Java client, its provider for ShedLock and its examples, with the servers that they need."""

import os
import pathlib
import re
import tempfile
import unittest
from xml.etree import ElementTree

from manual.examples import blocks
from processes import Server
from proxies.site import is_ready
from support.commands import run
from support.etcd import running_etcd
from support.paths import ROOT, TARGET
from support.pauses import wait_for

BUILD = TARGET / "clients/java"
# Most of these tests wait for leases and timeouts, so they run side by side.
SETTINGS = {
    "parallel.enabled": "true",
    "parallel.mode.default": "concurrent",
    "parallel.config.strategy": "fixed",
    "parallel.config.fixed.parallelism": "4",
    "parallel.config.fixed.max-pool-size": "4",
    "timeout.default": "120s",
    "timeout.thread.mode.default": "separate_thread",
}


class VersionTest(unittest.TestCase):
    def test_the_user_agent_has_the_version_of_the_package(self) -> None:
        client = ROOT / "clients/java"
        version = ElementTree.parse(client / "pom.xml").findtext("{*}version")
        source = (client / "src/main/java/io/ticketlock/Settings.java").read_text()
        user_agents = re.findall(r'USER_AGENT = "(.*)";', source)
        self.assertEqual(user_agents, [f"ticketlock-java/{version}"])


class FlagsTest(unittest.TestCase):
    def test_the_jvm_prints_no_warning_with_the_flags_of_the_readme(self) -> None:
        readme = "clients/java/README.md"
        (flags,) = re.findall(r"the JVM with `(.*?)`", (ROOT / readme).read_text())
        options = flags.split()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        program = pathlib.Path(folder, "Example.java")
        program.write_text(blocks(readme, "java")[0])
        environment = os.environ | {
            "TICKETLOCK_ENDPOINT": self.enterContext(Server()).grpc
        }

        done = run("java", *options, f"@{BUILD}/options", program, env=environment)
        self.assertRegex(done.stdout, r"^token \d+")
        self.assertNotRegex(done.stderr, "Unsafe|native.access")


class JUnitTest(unittest.TestCase):
    def check(self, module: pathlib.Path, *options: str, **variables: str) -> None:
        command = [
            "java",
            *options,
            f"@{module}/options",
            "org.junit.platform.console.ConsoleLauncher",
            "execute",
            "--disable-banner",
        ]
        command += [
            "--disable-ansi-colors",
            f"--scan-classpath={module}/test-classes",
            "--include-classname=.*(Test|IT)",
        ]
        command += [
            f"--config=junit.jupiter.execution.{name}={value}"
            for name, value in SETTINGS.items()
        ]
        done = run(
            *command,
            env=os.environ | variables,
            merge_stderr=True,
            timeout_seconds=1800,
        )
        print(done.stdout)
        found, passed = (
            int(re.findall(rf"(\d+) tests {word}", done.stdout)[0])
            for word in ("found", "successful")
        )
        self.assertTrue(0 < found == passed)


class JavaTest(JUnitTest):
    def test_the_client(self) -> None:
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        # Loopback addresses of its own, so that nobody else takes their ports.
        network = f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}"
        (folder / "hosts").write_text(
            "127.0.0.1 localhost\n"
            "127.0.0.1 lock_server.test other_server.test a_b.locks.test a.b_c.locks.test\n"
            + "".join(f"{network}.{it} locks.test\n" for it in (241, 242, 243))
        )
        store = self.enterContext(running_etcd(folder / "etcd"))
        default, orders = (
            self.enterContext(Server(store=f"{store}?partition={name}"))
            for name in ("default", "orders")
        )
        wait_for("both partitions", lambda: is_ready(default) and is_ready(orders))
        partitions = {
            "PARTITIONS_STORE": store,
            "PARTITION_DEFAULT": default.grpc,
            "PARTITION_ORDERS": orders.grpc,
        }
        names = [f"-Djdk.net.hosts.file={folder}/hosts", "-Dsun.net.inetaddr.ttl=1"]
        endings = ROOT / "tests/client_scenarios/services/endings.txt"
        self.check(BUILD, *names, ENDINGS_TABLE=str(endings), **partitions)

    def test_the_tracing_example(self) -> None:
        self.check(
            BUILD / "examples", TICKETLOCK_ENDPOINT=self.enterContext(Server()).grpc
        )

    def test_the_provider_for_shedlock(self) -> None:
        self.check(
            BUILD / "shedlock", TICKETLOCK_ENDPOINT=self.enterContext(Server()).grpc
        )
