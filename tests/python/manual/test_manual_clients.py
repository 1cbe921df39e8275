"""The first examples of docs/clients.md and docs/grpc.md do what the pages say."""

from support.paths import ROOT

from manual.examples import ManualTest, blocks


class FirstExampleTest(ManualTest):
    def test_the_program_waits_works_and_unlocks(self) -> None:
        program = blocks("docs/clients.md", "python")[0]
        release = self.take("reports/daily")
        client = self.start(
            'python3 -c "$PROGRAM"',
            PROGRAM=program,
            PYTHONPATH=str(ROOT / "clients/python/src"),
        )
        self.assertIsNotNone(self.wait_for_ticket("reports/daily", client))
        self.output_of(release)
        status, output = client.finish()
        self.assertEqual(status, 0, output)
        self.assertRegex(output, r"^token \d+$")
        self.output_of("ticketlock lock reports/daily --no-wait -- true")

    def test_grpcurl_waits_and_holds_the_lock_until_it_is_stopped(self) -> None:
        (command,) = blocks("docs/grpc.md", "console")
        release = self.take("deploy/web")
        grpcurl = self.start(command.removeprefix("$ "))
        grpcurl.expect("queued")
        self.output_of(release)
        grpcurl.expect("granted")
        grpcurl.stop()
        self.output_of("ticketlock wait deploy/web")
