"""Goal: the tests of the TypeScript client pass, and its package works in each way in which people install and load one."""

import os
import re
import shutil
import tempfile
import unittest
from pathlib import Path

from processes import Server
from support.commands import run

HERE = Path(__file__).resolve().parent
CLIENT = HERE.parent
TOOLS = HERE / "tools/node_modules/.bin"
README = (CLIENT / "README.md").read_text(encoding="utf-8")
MAIN = """
async function main() {
  const client = new Client();
  await client.withLock("k", async () => {
    const error = await client.lock("k", { waitTimeoutMs: 0 }).catch((it) => it);
    console.log(error instanceof NotAcquired && (await client.get("k")).holders.length === 1 ? "has run" : error);
  });
  await client.close();
}
"""
TWO_COPIES = """
const assert = require("node:assert/strict");
const [one, other] = [require("./one.cjs"), require("./other.cjs")];
const kinds = {
  TicketlockError: ["TicketlockError"],
  Unavailable: ["TicketlockError", "Unavailable"],
  NotAcquired: ["TicketlockError", "NotAcquired"],
  AlreadyDone: ["TicketlockError", "NotAcquired", "AlreadyDone"],
  LockLost: ["TicketlockError", "LockLost"],
  WorkInterrupted: ["TicketlockError", "WorkInterrupted"],
  WorkUnconfirmed: ["TicketlockError", "WorkUnconfirmed"],
};
const kindsOf = (value) => Object.keys(kinds).filter((name) => value instanceof other[name]);
for (const [name, expected] of Object.entries(kinds)) {
  const error = new one[name]("REASON", "text");
  class Own extends other[name] {}
  assert.equal(error.name, name);
  assert.deepEqual(kindsOf(error), expected);
  assert.deepEqual(kindsOf(new Own("REASON", "text")), expected);
  assert(new Own("REASON", "text") instanceof Own);
  assert(!(error instanceof Own));
}
assert.deepEqual([null, undefined, "text", new Error()].flatMap(kindsOf), []);
console.log("has run");
"""
IMPORT, REQUIRE = (
    "import { Client, NotAcquired } from 'ticketlock';",
    "const { Client, NotAcquired } = require('ticketlock');",
)


def output_of(*command: str | Path, cwd: Path, **variables: str) -> str:
    done = run(*command, cwd=cwd, env=os.environ | variables, timeout_seconds=900)
    return done.stdout


class ClientTest(unittest.TestCase):
    def test_the_tests_of_the_client_pass(self) -> None:
        self.assertRegex(output_of("npm", "test", cwd=CLIENT), r"pass [1-9]")


class PackageTest(unittest.TestCase):
    project: Path
    endpoint: str

    @classmethod
    def setUpClass(cls) -> None:
        """Runs the line of the README with a copy of the client's folder alone, in which nothing is installed or built."""
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        source, cls.project = folder / "source", folder / "project"
        shutil.copytree(
            CLIENT,
            source,
            symlinks=True,
            ignore=shutil.ignore_patterns("node_modules", "dist", "build"),
        )
        assert not any(path.is_symlink() for path in source.rglob("*")), (
            "Git for Windows checks out a link as text"
        )
        cls.project.mkdir()
        (cls.project / "package.json").write_text("{}")
        line = re.findall(r"```sh\n(.*)", README)[0].replace(
            "PATH/TO/ticketlock/clients/typescript", str(source)
        )
        output_of(
            "sh",
            "-c",
            line,
            cwd=cls.project,
            npm_config_prefer_offline="true",
            npm_config_audit="false",
        )
        shutil.rmtree(source)
        cls.endpoint = f"http://{cls.enterClassContext(Server()).grpc}"

    def write(self, name: str, text: str) -> Path:
        (self.project / name).write_text(
            text.replace("new Client()", f'new Client("{self.endpoint}")')
        )
        return self.project / name

    def check(self, *command: str | Path) -> None:
        self.assertIn(
            "has run",
            output_of(*command, cwd=self.project, TICKETLOCK_ENDPOINT=self.endpoint),
        )

    def test_import_and_require(self) -> None:
        self.check("node", self.write("main.mjs", f"{IMPORT}{MAIN}main();"))
        self.check("node", self.write("main.cjs", f"{REQUIRE}{MAIN}main();"))

    def test_types_for_commonjs(self) -> None:
        program = self.write("typed.cts", f"{IMPORT}{MAIN}main();")
        options = "--strict --skipLibCheck --target es2022 --module node16".split()
        output_of(CLIENT / "node_modules/.bin/tsc", *options, program, cwd=self.project)
        self.check("node", program.with_suffix(".cjs"))

    def test_bundles(self) -> None:
        program = self.write("bundled.mjs", f"{IMPORT}{MAIN}main();")
        for form, name in (("cjs", "bundle.cjs"), ("esm", "bundle.mjs")):
            with self.subTest(form), tempfile.TemporaryDirectory() as elsewhere:
                options = [
                    "--bundle",
                    "--minify",
                    "--platform=node",
                    f"--format={form}",
                    f"--outfile={elsewhere}/{name}",
                ]
                output_of(TOOLS / "esbuild", program, *options, cwd=self.project)
                self.check("node", Path(elsewhere, name))

    def test_errors_of_another_minified_copy(self) -> None:
        source = self.write("all.mjs", "export * from 'ticketlock';")
        for name in ("one.cjs", "other.cjs"):
            options = ["--bundle", "--minify", "--platform=node", f"--outfile={name}"]
            output_of(TOOLS / "esbuild", source, *options, cwd=self.project)
        self.check("node", self.write("copies.cjs", TWO_COPIES))

    def test_jest(self) -> None:
        self.write("lock.test.js", f"{REQUIRE}{MAIN}test('lock', main, 60_000);")
        self.check(TOOLS / "jest", "--rootDir", ".", "--no-cache", "--no-watchman")
