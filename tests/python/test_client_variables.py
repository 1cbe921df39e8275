"""Goal: a program keeps working if it inherits variables that are meant for the command, and that clients of version 0.2 ignore."""

import contextlib
import os
import pathlib
import subprocess
import tempfile
import unittest
from unittest import mock

from agents import Agent
from processes import Server


class InheritedVariablesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.folder / "token").write_text("secret")
        (self.folder / "empty").touch()

    def check(self, endpoints: str, **files: str) -> None:
        variables = {
            f"TICKETLOCK_{name}": str(self.folder / file)
            for name, file in files.items()
        }
        for client in ("Python", "TypeScript", "Java"):
            with (
                self.subTest(client, **files),
                mock.patch.dict(os.environ, variables),
                contextlib.closing(Agent(client, endpoints)) as it,
            ):
                # With the name of its client, the request also fails if the agent exits.
                it.lock(client, "k", 30)
                it.expect(client, "granted")
                it.unlock(client)
                self.assertIn("is ignored", "".join(it.output))

    def test_a_token_file_that_cannot_be_used(self) -> None:
        server = self.enterContext(Server())
        self.check(server.grpc, TOKEN_FILE="missing")
        self.check(server.grpc, TOKEN_FILE="empty")
        self.check(f"{server.grpc},http://locks.invalid:8476", TOKEN_FILE="token")

    def test_a_certificate_that_cannot_be_used(self) -> None:
        command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        subprocess.run(
            command.split(), cwd=self.folder, check=True, capture_output=True
        )
        server = self.enterContext(
            Server("--tls-cert", self.folder / "cert", "--tls-key", self.folder / "key")
        )
        self.check(f"https://{server.grpc}", CA="cert", CERT="cert", CERT_KEY="missing")
        self.check(f"https://{server.grpc}", CA="cert", CERT="cert", CERT_KEY="token")
