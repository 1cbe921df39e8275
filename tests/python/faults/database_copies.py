"""Copies a PostgreSQL store with pg_dump and pg_restore, as an operator who moves the database would."""

import json
import tempfile
import unittest
from pathlib import Path
from typing import Any

from processes import Server, binary
from support.commands import run
from support.pauses import wait_for
from support.postgres import ENVIRONMENT, POSTGRES, empty_postgres, psql

from faults.probes import is_ready


def health(*addresses: str, output: str = "table", status: int = 0) -> str:
    endpoints = ",".join(f"http://{address}" for address in addresses)
    options = [f"--endpoint={endpoints}", f"--output={output}"]
    return run(binary("TICKETLOCK_BIN"), "health", *options, status=status).stdout


def health_json(*addresses: str, status: int = 0) -> Any:
    return json.loads(health(*addresses, output="json", status=status))


class CopyScene(unittest.TestCase):
    """`original` and `copy` are the URLs of two empty databases."""

    def setUp(self) -> None:
        self.original = self.enterContext(empty_postgres())
        psql(self.original, "create database copy")
        self.copy = self.original.removesuffix("postgres") + "copy"
        self.dump_file = Path(self.enterContext(tempfile.TemporaryDirectory()), "dump")

    def serve(self, store: str, *flags: str, **options: Any) -> Server:
        return self.enterContext(Server(*flags, store=store, **options))

    def serve_active(self, store: str, *flags: str, **options: Any) -> Server:
        server = self.serve(store, *flags, **options)
        wait_for("an active server", lambda: is_ready(server))
        return server

    def dump(self) -> None:
        options = ["--format=custom", f"--file={self.dump_file}"]
        run(POSTGRES / "pg_dump", *options, self.original, env=ENVIRONMENT)

    def restore(self, status: int = 0) -> str:
        """Returns the errors of pg_restore, which continues after each of them."""
        options = ["--no-owner", f"--dbname={self.copy}", str(self.dump_file)]
        return run(
            POSTGRES / "pg_restore", *options, env=ENVIRONMENT, status=status
        ).stderr
