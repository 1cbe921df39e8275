"""Programs and data of the releases work with this version. A failure is a break: fix the product, never the samples."""

import json
import sys
import tempfile
import unittest
from pathlib import Path

import client_programs
import interface
import stored_locks
from stubs import lock_pb2 as api
from versions import HERE, PRESENT, ROOT, TARGET, Server, output_of

SAMPLES = HERE / "0.2"


class ReleasedTest(unittest.TestCase):
    def test_the_samples_are_unchanged(self) -> None:
        for version in ("0.1", "0.2"):
            output_of(
                "sha256sum", "--check", "--quiet", "SHA256SUMS", cwd=HERE / version
            )

    def test_the_messages_are_compatible(self) -> None:
        for name, module in [("api", "proto"), ("refcount", "crates/content/proto")]:
            output_of(
                Path(sys.executable).with_name("buf"),
                "breaking",
                module,
                "--against",
                SAMPLES / f"{name}.binpb",
                cwd=ROOT,
            )

    def test_options_output_paths_and_metrics_are_kept(self) -> None:
        missing = interface.missing(
            SAMPLES / "interface.txt", interface.describe(PRESENT, PRESENT, ROOT)
        )
        assert not missing, "\n".join(["no longer true:", *missing])

    def test_programs_for_the_clients_work(self) -> None:
        client_programs.check(ROOT, TARGET / "clients/java", PRESENT)

    def test_stores_and_backups_open(self) -> None:
        for archive in ("killed.tar.gz", "stopped.tar.gz"):
            with tempfile.TemporaryDirectory() as folder:
                output_of("tar", "-xf", SAMPLES / archive, "-C", folder)
                stored_locks.check(Path(folder), SAMPLES)
        with tempfile.TemporaryDirectory() as folder:
            output_of(PRESENT, "restore", SAMPLES / "locks.backup", folder)
            stored_locks.check(Path(folder), SAMPLES, is_restored=True)

    def test_names_of_the_first_release_work(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            with Server(PRESENT, f"file:{folder}") as server:
                answer = server.channel.unary_unary(
                    "/ticketlock.v1.AdminService/GetServerInfo"
                )(b"")
                self.assertEqual(
                    api.GetServerInfoResponse.FromString(answer).store, "file"
                )
            found = json.loads(output_of(PRESENT, "inspect", folder, "-o", "json"))
            self.assertEqual(found["commits"], found["entries"])

    def test_commands_work_with_small_pages(self) -> None:
        with Server(PRESENT, "memory:", "--page-max=1", "--page-default=1") as server:

            def command(line: str) -> str:
                return output_of(PRESENT, *line.split(), env=server.environment)

            for key in "abb":
                command(f"lock {key} --shared --detach")
            self.assertEqual(len(command("ls -o json").splitlines()), 2)
            self.assertEqual(json.loads(command("show b -o json"))["holders_total"], 2)
            self.assertEqual(
                len(
                    json.loads(
                        command("revoke b --within 100ms --reason test -o json")
                    )["asked"]
                ),
                2,
            )
            command("wait b")
            server.process.kill()
