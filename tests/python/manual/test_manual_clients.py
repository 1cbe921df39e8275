"""The examples for programs, grpcurl, fencing and other locks do what their pages say."""

import json
import os
import shlex
import signal

from support.paths import ROOT

from manual.examples import LocalTest, ManualTest, blocks, shown_commands
from manual.standby_site import ACTIVE, STANDBY, StandbySite

PROGRAM_GUIDE = "docs/guides/application.md"
PYTHON_CLIENT = str(ROOT / "clients/python/src")
RUN_SQL = """import os, sys, psycopg
psycopg.connect(os.environ["DATABASE_URL"], autocommit=True).execute(sys.argv[1])"""


class FirstExampleTest(ManualTest):
    def test_the_program_waits_works_and_unlocks(self) -> None:
        program = blocks(PROGRAM_GUIDE, "python")[0]
        release = self.take("jobs/daily")
        client = self.start(
            'python3 -c "$PROGRAM"',
            PROGRAM=program,
            PYTHONPATH=PYTHON_CLIENT,
        )
        self.assertIsNotNone(self.wait_for_ticket("jobs/daily", client))
        self.output_of(release)
        status, output = client.finish()
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"^token \d+$")
        self.output_of("ticketlock lock jobs/daily --no-wait -- true")

    def test_curl_needs_https_and_the_access_token(self) -> None:
        page = "docs/reference/http.md"
        (command,) = blocks(page, "sh", "TLS and authentication")
        self.take("jobs/report")
        self.assertTrue(json.loads(self.output_of(command))["held"])
        self.assertIn("use https", self.output_of("curl -sS locks.example.com:8476"))


class StandbyTest(ManualTest):
    site_type = StandbySite

    def test_curl_finds_the_active_server(self) -> None:
        (block,) = blocks("docs/reference/http.md", "console", "Find the active server")
        block = block.replace("https://locks1.example.com:8476", ACTIVE)
        block = block.replace("https://locks2.example.com:8476", STANDBY)
        ((command, shown),) = shown_commands(block)
        self.assertEqual(self.output_of(command), shown.strip())


class GrpcurlTest(ManualTest):
    command = blocks("docs/reference/grpc.md", "sh")[1]

    def test_the_lock_of_grpcurl_outlasts_it_by_a_lease(self) -> None:
        release = self.take("deploy/web")
        grpcurl = self.start(self.command)
        grpcurl.expect("queued")
        self.output_of(release)
        grpcurl.expect("granted")
        grpcurl.stop()
        status, _ = self.start("ticketlock lock deploy/web --no-wait true").finish()
        self.assertEqual(status, 75)
        status, _ = self.start("ticketlock wait deploy/web").finish(60)
        self.assertEqual(status, 0)


class LocalGrpcurlTest(GrpcurlTest, LocalTest):
    command = blocks("docs/reference/grpc.md", "sh")[0]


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

        token = self.show("jobs/daily")["holders"][0]["fencing_token"]
        self.output_of(
            f"ticketlock force-unlock jobs/daily --token {token} --reason test"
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


class FencingTest(ManualTest):
    def test_the_database_refuses_a_former_holder(self) -> None:
        page = "docs/guides/fencing.md"
        self.variables["DATABASE_URL"] = self.start_postgres()
        self.variables["PYTHONPATH"] = PYTHON_CLIENT
        self.output_of(shlex.join(["python3", "-c", RUN_SQL, *blocks(page, "sql")]))
        (program,) = blocks(page, "python")
        (shown,) = shown_commands(blocks(page, "console")[0])
        (self.folder / "transfer.py").write_text(program)

        stalling = program.replace("    with db.", "    input('read\\n')\n    with db.")
        stalling = stalling.replace("transfer))", "transfer, ttl=3))")
        (self.folder / "stalling.py").write_text(stalling)
        os.mkfifo(self.folder / "wake")
        command = shown.command.replace("transfer.py", "stalling.py")
        late = self.start(f"exec {command} <>wake")
        late.expect("^read$")
        late.process.send_signal(signal.SIGSTOP)
        self.assertEqual(self.site.run(shown.command), shown.output)
        self.site.run(shown.command)

        late.process.send_signal(signal.SIGCONT)
        self.output_of("echo >wake")
        late.expect("refused: a later holder has used jobs/accounts/ann")
        self.assertEqual(self.site.run(shown.command), shown.output.replace("30", "90"))
