"""Tests the table of services and the lines for protoc and buf in the gRPC reference."""

import json
import re
import shutil

from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

from manual.examples import ManualTest, blocks

REFERENCE = "docs/reference/grpc.md"
_, GRPCURL, PROTOC, BUF = blocks(REFERENCE, "sh")
LINES = dict(re.findall(r"^# (.*)\n(.*)", PROTOC, re.MULTILINE))
API = "".join(path.read_text() for path in ROOT.glob("proto/ticketlock/v1/*.proto"))
MESSAGES = ["DeadlockStep", "Welcome", "DrainRequest", "HoldRequest"]
SERVICES = [f"ticketlock.v1.{name}Service" for name in ("Lock", "Admin", "Operator")]
JARS = [
    "grpc-api",
    "grpc-protobuf",
    "grpc-stub",
    "protobuf",
    "guava",
    "geronimo-annotation-1.3-spec",
]
# The same modules and the same cache as for the client, so that only the stubs are compiled.
GO = json.loads(run("go", "env", "-json", "GOCACHE", "GOMODCACHE").stdout)
COMPILE_SECONDS = 300


class StubsTest(ManualTest):
    def generate(self, line: str) -> None:
        """Runs a line with a new folder `gen`, and checks that it contains messages of each file, and the services."""
        shutil.rmtree(self.folder / "gen", ignore_errors=True)
        self.output_of(f"mkdir gen && {line}")
        code = "".join(
            path.read_text("latin-1")
            for path in (self.folder / "gen").rglob("*")
            if path.is_file()
        )
        for name in MESSAGES if line == LINES["C#"] else MESSAGES + SERVICES:
            self.assertTrue(name in code, f"{line}: {name} is missing")

    def compile(self, script: str, **variables: str) -> None:
        status, output = self.start(script, **variables).finish(COMPILE_SECONDS)
        self.assertEqual(status, 0, output)

    def test_the_page_lists_all_services(self) -> None:
        page = (ROOT / REFERENCE).read_text()
        self.assertEqual(
            set(re.findall(r"`(\w+Service)`", page)),
            set(re.findall(r"^service (\w+)", API, re.MULTILINE)),
        )

    def test_protoc_generates_each_language(self) -> None:
        self.assertEqual(
            set(LINES), {"Python", "Go", "Java", "C++", "C#", "Ruby", "PHP"}
        )
        for language, line in LINES.items():
            with self.subTest(language):
                self.generate(line)

    def test_java_compiles(self) -> None:
        self.generate(LINES["Java"])
        jars = ":".join(f"/usr/share/java/{name}.jar" for name in JARS)
        self.compile(
            f"javac -J-XX:TieredStopAtLevel=1 -proc:none -nowarn -d classes -cp {jars} $(find gen -name '*.java')"
        )
        self.assertTrue(
            (
                self.folder / "classes/io/ticketlock/v1/OperatorServiceGrpc.class"
            ).exists()
        )

    def test_go_compiles_from_protoc_and_buf(self) -> None:
        for line in (LINES["Go"], BUF):
            with self.subTest(line):
                self.generate(line)
                self.compile(
                    f"cd gen/ticketlock && cp '{ROOT}'/clients/go/go.{{mod,sum}} . && go build ./v1",
                    **GO,
                )

    def test_the_example_prints_what_its_readme_shows(self) -> None:
        self.generate(LINES["Python"])
        shutil.copy(ROOT / "examples/stubs/python/client.py", self.folder / "gen")
        (shown,) = blocks("examples/stubs/README.md", "text")
        self.assertRegex(
            self.output_of("python3 gen/client.py"),
            re.sub(r"token \d+", "token [0-9]+", shown.strip()),
        )

    def test_by_default_a_lock_outlives_its_stream_until_its_unlock(self) -> None:
        holder = self.start(GRPCURL)
        token = holder.expect(r'"fencing_?[tT]oken": "(\d+)"')[1]
        holder.stop()
        wait_for(
            "the stream to close",
            lambda: (
                "was last heard from" in self.output_of("ticketlock show deploy/web")
            ),
        )
        self.output_of(f"ticketlock unlock deploy/web --token {token}")
        self.output_of("ticketlock lock deploy/web --no-wait -- true")
