"""Converts the store of a 0.1 server while a client holds a lock. `make test-conversion` runs this, and builds 0.1 from the history."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from processes import Child
from versions import PRESENT, Server, output_of, release, run


class ConversionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_a_command_keeps_its_lock_during_a_conversion(self) -> None:
        first, store, migrate = (
            release("0.1"),
            f"file:{self.folder}",
            PRESENT.with_name("ticketlock-migrate"),
        )
        old = self.enterContext(Server(first, store))
        script = ["--", "sh", "-c", "echo started; read line"]
        holder = self.enterContext(
            Child(
                first, "lock", "a", *script, env=old.environment, stdin=subprocess.PIPE
            )
        )
        holder.expect("started")
        self.assertIn("is in use", run(migrate, store).stderr)
        old.stop()
        output_of(migrate, store)
        serve = [
            "serve",
            "--listen",
            old.url.removeprefix("http://"),
            "--http=127.0.0.1:0",
            "--store",
            store,
        ]
        self.assertIn("damaged", run(first, *serve).stderr)
        self.enterContext(Child(PRESENT, *serve)).expect("listening")
        self.assertEqual(
            run(PRESENT, "lock", "a", "-n", "true", env=old.environment).returncode, 75
        )
        with holder.process.stdin:
            print(file=holder.process.stdin)
        output_of(PRESENT, "lock", "a", "--wait=20s", "true", env=old.environment)
        self.assertEqual(holder.process.wait(), 0)
