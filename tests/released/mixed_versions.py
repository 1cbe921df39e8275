"""`make compatibility`: builds the releases from the history, and uses them together with this version."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import client_programs
import interface
import stored_locks
from agents import PROGRAMS
from processes import Child
from versions import (
    PRESENT,
    ROOT,
    TARGET,
    Server,
    cargo_test_in_release,
    output_of,
    release,
    run,
    source_tree,
)

# The packages and features of `make test`, so that nothing is built again.
CARGO_TEST = "cargo test --locked --workspace"
# Generated messages gain fields and variants: see docs/updates.md.
ALLOWED = {
    "ticketlock_proto": {"constructible_struct_adds_field", "enum_variant_added"}
}


def describe_crates(tree: Path, folder: Path) -> None:
    """Writes the rustdoc JSON of all published crates. cargo-semver-checks would build the dependencies again for each of them."""
    target = TARGET / "releases/doc"
    packages = json.loads(
        output_of("cargo", "metadata", "--no-deps", "--format-version=1", cwd=tree)
    )["packages"]
    packages = [
        package
        for package in packages
        if package["publish"] is None and package["name"] != "ticketlock-migrate"
    ]
    features = [
        f"-F{it['name']}/{name}"
        for it in packages
        for name in it["features"]
        if name not in ("jemalloc", "shuttle", "generate")
    ]
    selection = [
        "--target-dir",
        target,
        *(f"-p{package['name']}" for package in packages),
    ]
    flags = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
    options = {
        "cwd": tree,
        "env": os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": flags},
        "check": True,
    }
    # Cargo does not distinguish the crates of two trees if they have the same version.
    subprocess.run(["cargo", "clean", *selection], **options)
    subprocess.run(
        ["cargo", "doc", "--lib", "--no-deps", *selection, *features], **options
    )
    shutil.move(target / "doc", folder)


class PublicItemsTest(unittest.TestCase):
    def test_those_of_0_2_are_kept(self) -> None:
        self.compare("0.2", published_crates=11)

    def test_those_of_the_latest_release_are_kept(self) -> None:
        self.compare("43d8861", published_crates=13)

    def compare(self, version: str, published_crates: int) -> None:
        released = (
            TARGET
            / f"releases/rustdoc-{version}-{output_of('rustc', '--version').split()[1]}"
        )
        if not released.exists():
            describe_crates(source_tree(version), released)
        present = Path(self.enterContext(tempfile.TemporaryDirectory())) / "doc"
        describe_crates(ROOT, present)
        crates = sorted(released.glob("*.json"))
        self.assertEqual(len(crates), published_crates)
        for crate in crates:
            files = [
                "--baseline-rustdoc",
                crate,
                "--current-rustdoc",
                present / crate.name,
            ]
            done = run(
                TARGET / "tools/bin/cargo-semver-checks",
                "semver-checks",
                "--release-type=minor",
                *files,
                timeout=None,
            )
            failures = set(re.findall(r"--- failure (\w+)", done.stdout))
            with self.subTest(crate.stem):
                assert done.returncode == 0 or set() < failures <= ALLOWED.get(
                    crate.stem, set()
                ), done.stdout + done.stderr


class MixedVersionsTest(unittest.TestCase):
    version = "0.2"

    def setUp(self) -> None:
        self.old = release(self.version)
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_commands_work_with_the_other_server(self) -> None:
        released = self.folder / "interface.txt"
        interface.save(
            interface.describe(self.old, self.old, self.old.parent), released
        )
        for command, server in [(self.old, PRESENT), (PRESENT, self.old)]:
            self.assertEqual(
                interface.missing(released, interface.describe(command, server, ROOT)),
                [],
            )

    def test_rust_clients_work_with_the_other_server(self) -> None:
        cargo_test_in_release(self.version, "programs", TICKETLOCK_BIN=PRESENT)
        subprocess.run(
            [*CARGO_TEST.split(), "--test=programs"],
            cwd=ROOT,
            env=os.environ | {"TICKETLOCK_BIN": self.old},
            check=True,
        )

    def test_other_clients_work_with_the_other_server(self) -> None:
        tree = self.old.parent
        subprocess.run(
            ["npm", "ci", "--silent", "--prefix", tree / "clients/typescript"],
            check=True,
        )
        for language in ("java", "go"):
            subprocess.run(
                [tree / "clients" / language / "build.sh", tree / language], check=True
            )
        client_programs.check(tree, tree / "java", PRESENT)
        client_programs.check(ROOT, TARGET / "clients/java", self.old)
        for command, program in [
            ([tree / "go/agent"], PRESENT),
            (PROGRAMS["Go"], self.old),
        ]:
            with (
                Server(program, "memory:") as server,
                Child(*command, env=server.environment, stdin=subprocess.PIPE) as agent,
            ):
                for line, answer in [
                    ("lock a k 30000 -", "a granted"),
                    ("lock b k 30000 -", "b queued"),
                    ("unlock a", "b granted"),
                ]:
                    print(line, file=agent.process.stdin, flush=True)
                    agent.expect(answer)
                agent.process.stdin.close()
                server.process.kill()

    def test_servers_take_over_from_each_other(self) -> None:
        subprocess.run(
            [*CARGO_TEST.split(), "--test=take_over", "with_"],
            cwd=ROOT,
            env=os.environ | {"RELEASE_BIN": self.old},
            check=True,
        )

    def test_the_release_opens_runs_and_refuses_jobs(self) -> None:
        jobs = [["--once", "monday"], ["--newest", "--sequence", "1"]]
        for program, status in [(PRESENT, 0), (self.old, 64), (PRESENT, 0)]:
            with Server(program, f"file:{self.folder}") as server:
                for options in jobs:
                    done = run(
                        PRESENT, "lock", "job", *options, "true", env=server.environment
                    )
                    self.assertEqual(
                        (done.returncode, "too old" in done.stderr),
                        (status, status != 0),
                        done.stderr,
                    )
                self.assertEqual(
                    run(
                        PRESENT, "lock", "job", "true", env=server.environment
                    ).returncode,
                    0,
                )

    def test_the_release_refuses_freezes_and_pools_until_they_are_removed(self) -> None:
        for change, removal in [
            ("freeze a --for 1h --reason test", "thaw a"),
            ("pool set a --capacity 2", "pool remove a"),
        ]:
            for line, is_readable in [(change, False), (removal, True)]:
                with Server(PRESENT, f"file:{self.folder}") as server:
                    output_of(PRESENT, *line.split(), env=server.environment)
                done = run(self.old, "inspect", f"file:{self.folder}")
                self.assertEqual(
                    (done.returncode == 0, "format 3" in done.stderr),
                    (is_readable, not is_readable),
                    done.stderr,
                )

    def test_the_release_opens_a_directory_of_this_version(self) -> None:
        stored_locks.write(PRESENT, self.folder)
        output_of("tar", "-xf", "killed.tar.gz", cwd=self.folder)
        with Server(self.old, f"file:{self.folder}") as server:
            self.assertEqual(
                stored_locks.listed(server),
                json.loads((self.folder / "locks.json").read_text())["locks"],
            )


class MixedWith43d8861Test(MixedVersionsTest):
    version = "43d8861"


class EarlyReleasesTest(unittest.TestCase):
    """Tests that only concern one release."""

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_a_server_without_partitions_leaves_them_alone(self) -> None:
        variables = os.environ | {"RELEASE_BIN": release("0.2")}
        subprocess.run(
            [*CARGO_TEST.split(), "--test=take_over", "a_partition_is_left_alone"],
            cwd=ROOT,
            env=variables,
            check=True,
        )

    def test_the_first_release_works_with_this_one(self) -> None:
        first = release("0.1")
        for command, program in [(first, PRESENT), (PRESENT, first)]:
            with Server(program, "memory:") as server:
                for line in (
                    "health",
                    "lock a -- true",
                    "lock a --detach",
                    "ls",
                    "show a",
                ):
                    output_of(command, *line.split(), env=server.environment)
                token = output_of(
                    command, "lock", "c", "--detach", env=server.environment
                ).strip()
                for name in ("renew", "unlock"):
                    output_of(
                        command, name, "c", "--token", token, env=server.environment
                    )
                for line in (
                    (
                        "lock b --min-hold 1m true",
                        "lock b --newest true",
                        "revoke a --reason test",
                    )
                    if program == first
                    else ()
                ):
                    self.assertIn(
                        "update the server",
                        run(command, *line.split(), env=server.environment).stderr,
                    )
                server.process.kill()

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
