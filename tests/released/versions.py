"""The programs of this tree and of the releases, and their servers."""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import grpc
from processes import BOUND_SECONDS, Child, binary
from stubs import service_pb2_grpc
from support.clocks import with_wall_clock

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PRESENT = Path(binary("TICKETLOCK_BIN"))
BUF = Path(sys.executable).with_name("buf")
# The folders with .proto files, by the names of their images among the samples.
PROTO_MODULES = {"api": "proto", "refcount": "crates/content/proto"}


def run(*command: object, **options: object) -> subprocess.CompletedProcess[str]:
    options = {"stdin": subprocess.DEVNULL, "timeout": 2 * BOUND_SECONDS} | options
    return subprocess.run(
        list(map(str, command)), capture_output=True, text=True, **options
    )


def output_of(*command: object, **options: object) -> str:
    done = run(*command, **options)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def release(version: str) -> Path:
    """Returns the program of a release, which is at the top of its source tree. The first call builds it from the history."""
    program = TARGET / "releases" / version / "ticketlock"
    if not program.exists():
        subprocess.run([ROOT / "scripts/build-release.sh", version], check=True)
    return program


def cargo_test_in_release(version: str, name: str, **variables: object) -> None:
    """Builds a test program of this package with the crates of a release, and runs it."""
    tree = release(version).parent
    target = TARGET / "releases/build"
    # The release has its own version of these packages, which is replaced.
    for package in (HERE, HERE.with_name("support")):
        shutil.copytree(package, tree / "tests" / package.name, dirs_exist_ok=True)
    # Cargo does not distinguish the crates of two trees with the same version, unless each tree has a wrapper with its own path.
    wrapper = tree / "rustc-wrapper"
    wrapper.write_text('#!/bin/sh\nexec "$@"\n')
    wrapper.chmod(0o755)
    variables["RUSTC_WORKSPACE_WRAPPER"] = wrapper
    target.mkdir(exist_ok=True)
    if not (target / "tools").exists():
        (target / "tools").symlink_to(TARGET / "tools")
    command = [
        "cargo",
        "test",
        "--target-dir",
        target,
        "-p",
        "ticketlock-released",
        "--test",
        name,
    ]
    subprocess.run(command, cwd=tree, env=os.environ | variables, check=True)


def starting_at(unix_seconds: int) -> list[str]:
    """Returns the arguments that start a program with its wall clock at this time."""
    start = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(unix_seconds))
    return ["env", "TZ=UTC", *with_wall_clock(f"@{start}")]


class Server(Child):
    """A server of any version on free ports. With `unix_seconds`, its wall clock starts at that time."""

    def __init__(
        self, program: Path, store: str, *options: str, unix_seconds: int | None = None
    ) -> None:
        prefix = [] if unix_seconds is None else starting_at(unix_seconds)
        super().__init__(
            *prefix,
            program,
            "serve",
            "--listen=127.0.0.1:0",
            "--http=127.0.0.1:0",
            "--store",
            store,
            *options,
        )
        try:
            line = self.expect(r"listening grpc=").string
        except AssertionError:
            self.stop()
            raise
        address, monitoring = re.findall(r"127\.0\.0\.1:\d+", line)
        self.url = f"http://{address}"
        self.monitoring = f"http://{monitoring}"
        self.environment = {"PATH": os.environ["PATH"], "TICKETLOCK_ENDPOINT": self.url}
        self.channel = grpc.insecure_channel(address)
        self.locks = service_pb2_grpc.LockServiceStub(self.channel)

    def end_pause(self) -> None:
        """Ends the grant pause with which a restored store starts."""
        output_of(PRESENT, "end-pause", "--yes", "--reason=test", env=self.environment)
