"""The examples for programs, grpcurl, fencing and other locks do what their pages say."""

import os
import signal
import subprocess
import sys
import unittest

from processes import Child, Server
from support.commands import run
from support.paths import ROOT
from support.postgres import empty_postgres, psql

from manual.examples import ManualTest, blocks, shown_commands

PROGRAM_GUIDE = "docs/guides/program.md"
PYTHON_CLIENT = str(ROOT / "clients/python/src")


class FirstExampleTest(ManualTest):
    def test_the_program_waits_works_and_unlocks(self) -> None:
        program = blocks(PROGRAM_GUIDE, "python")[0]
        release = self.take("reports/daily")
        client = self.start(
            'python3 -c "$PROGRAM"',
            PROGRAM=program,
            PYTHONPATH=PYTHON_CLIENT,
        )
        self.assertIsNotNone(self.wait_for_ticket("reports/daily", client))
        self.output_of(release)
        status, output = client.finish()
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"^token \d+$")
        self.output_of("ticketlock lock reports/daily --no-wait -- true")

    def test_grpcurl_waits_and_holds_the_lock_until_it_is_stopped(self) -> None:
        command = blocks("docs/reference/grpc.md", "sh")[0]
        release = self.take("deploy/web")
        grpcurl = self.start(command)
        grpcurl.expect("queued")
        self.output_of(release)
        grpcurl.expect("granted")
        grpcurl.stop()
        self.output_of("ticketlock wait deploy/web")


class GuidesTest(ManualTest):
    def test_the_program_appears_in_the_history(self) -> None:
        (self.folder / "report.py").write_text(blocks(PROGRAM_GUIDE, "python")[0])
        self.check_console(
            "".join(blocks(PROGRAM_GUIDE, "console")), PYTHONPATH=PYTHON_CLIENT
        )

    def test_long_work_stops_after_a_loss(self) -> None:
        (self.folder / "pages.py").write_text(blocks(PROGRAM_GUIDE, "python")[1])
        program = self.start("python3 pages.py", PYTHONPATH=PYTHON_CLIENT)
        program.expect("writing page")

        token = self.output_of(
            "curl -sS localhost:8476/v1/locks/reports/daily | jq -r '.lock.holders[0].fencing_token'"
        )
        self.output_of(
            f"ticketlock force-unlock reports/daily --token {token} --reason test"
        )
        status, output = program.finish()
        self.assertEqual(status, 1, output)
        self.assertIn("WorkInterrupted", output)

    def test_a_job_holds_both_locks_during_a_switch(self) -> None:
        page = "docs/guides/other-locks.md"
        script = self.folder / "report.sh"
        script.write_text("#!/bin/sh\n! flock -n report true\n")
        script.chmod(0o755)

        self.output_of(blocks(page, "sh")[0].replace("/var/lock/", ""))
        self.check_console(blocks(page, "console")[0])


class FencingTest(unittest.TestCase):
    def test_the_database_refuses_a_former_holder(self) -> None:
        page = "docs/guides/fencing.md"
        server = self.enterContext(Server())
        url = self.enterContext(empty_postgres())
        psql(url, blocks(page, "sql")[0])
        variables = os.environ | {
            "TICKETLOCK_ENDPOINT": f"http://{server.grpc}",
            "DATABASE_URL": url,
            "PYTHONPATH": PYTHON_CLIENT,
        }
        (program,) = blocks(page, "python")
        (shown,) = shown_commands(blocks(page, "console")[0])
        arguments = shown.command.split()[2:]

        def transfer() -> str:
            return run(sys.executable, "-c", program, *arguments, env=variables).stdout

        stalling = program.replace("    with db.", "    input('read\\n')\n    with db.")
        stalling = stalling.replace("transfer))", "transfer, ttl=3))")
        command = [sys.executable, "-c", stalling, *arguments]
        late = self.enterContext(Child(*command, env=variables, stdin=subprocess.PIPE))
        late.expect("read")
        late.process.send_signal(signal.SIGSTOP)
        self.assertEqual(transfer(), shown.output)
        transfer()

        late.process.send_signal(signal.SIGCONT)
        print(file=late.process.stdin, flush=True)
        late.expect("refused: a later holder has used accounts/ann")
        self.assertEqual(transfer(), shown.output.replace("30", "90"))
