"""A temporary folder with certificates and a token, in which tests run `ticketlock` as a user does."""

import os
import tempfile
import unittest
from collections.abc import Callable
from pathlib import Path

from processes import Server, binary
from support.certificates import create_certificate
from support.commands import run

# The ways in which editors and shells save the same text.
SAVED: dict[str, Callable[[str], bytes]] = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "no last line end": lambda text: text.rstrip().encode(),
    "spaces": lambda text: text.replace("\n", " \n  ").encode(),
}


class UserFilesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.variables: dict[str, str] = {}
        self.certificate, self.key = self.new_certificate("server")
        self.token = self.check(0, "", "new-token", "ann", "--access=access").strip()
        self.access = (
            self.folder / "access"
        ).read_text() + '[[rule]]\nidentity = "ann"\nallow = ["acquire", "inspect"]\n'

    def new_certificate(self, name: str, *prefix: str) -> tuple[str, str]:
        certificate = self.folder / f"{name}.pem"
        key = self.folder / f"{name}.key"
        create_certificate(certificate, key, days=2, prefix=prefix)
        return certificate.read_text(), key.read_text()

    def openssl(self, line: str) -> bytes:
        output = self.folder / "openssl-output"
        run("openssl", *line.split(), "-out", output, cwd=self.folder)
        return output.read_bytes()

    def file(self, content: str | bytes, name: str = "file") -> str:
        (self.folder / name).write_bytes(
            content.encode() if isinstance(content, str) else content
        )
        return str(self.folder / name)

    def serve(self, *options: str, store: str = "memory:") -> Server:
        server = self.enterContext(
            Server(*options, store=store, prefix=("env", "-C", self.folder))
        )
        self.addCleanup(server.process.kill)
        self.variables["ENDPOINT"] = (
            f"{'https' if '--tls' in str(options) else 'http'}://{server.grpc}"
        )
        return server

    def run_command(self, *arguments: str, **variables: str) -> tuple[int, str]:
        """Returns the exit code and all output. The names of the variables lack `TICKETLOCK_`."""
        named = {
            f"TICKETLOCK_{name}": value
            for name, value in (self.variables | variables).items()
        }
        done = run(
            binary("TICKETLOCK_BIN"),
            *arguments,
            status=None,
            cwd=self.folder,
            env={"PATH": os.environ["PATH"], "HOME": self.folder, **named},
        )
        return done.returncode, done.stdout + done.stderr

    def check(self, code: int, text: str, *arguments: str, **variables: str) -> str:
        found, output = self.run_command(*arguments, **variables)
        with self.subTest(arguments=arguments, variables=variables):
            self.assertTrue(
                found == code and text in output,
                f"expected {code} and {text!r}, found {found}: {output}",
            )
        return output
