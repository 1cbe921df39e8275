"""Runs the programs for the clients of the baseline release with the clients of a source tree."""

import shutil
import sys
import tempfile
from pathlib import Path

from support.releases import BASELINE
from versions import HERE, Server, output_of

PROGRAMS = HERE / BASELINE


def check(tree: Path, java_build: Path, server_program: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        Server(server_program, "memory:") as server,
    ):
        package, modules = tree / "clients/typescript", Path(folder, "node_modules")
        modules.mkdir()
        (modules / "ticketlock").symlink_to(package)
        (modules / "@types").symlink_to(package / "node_modules/@types")
        settings = "--strict --skipLibCheck --target ES2022 --lib ES2022,ESNext.Disposable --module NodeNext".split()
        output_of(
            package / "node_modules/.bin/tsc",
            *settings,
            shutil.copy(PROGRAMS / "program.mts", folder),
            cwd=folder,
        )
        variables = {
            "PYTHONPATH": tree / "clients/python/src",
            "PYTHONDONTWRITEBYTECODE": "1",
            "COMMAND": server_program,
        }
        for command in [
            [sys.executable, PROGRAMS / "program.py"],
            ["node", "program.mjs"],
            ["java", "-ea", f"@{java_build}/options", PROGRAMS / "Program.java"],
        ]:
            assert (
                output_of(*command, cwd=folder, env=server.environment | variables)
                == "done\n"
            ), command
