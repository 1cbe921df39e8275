"""Builds the examples with the lines of their README, in a copy below the target folder."""

import os
import re
import shutil
import sys
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from manual.examples import blocks
from support.commands import run
from support.paths import ROOT, TARGET

EXAMPLES = ROOT / "examples/stubs"
COPY = TARGET / "stub-examples"
VARIABLES = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
COMPILE_SECONDS = 900

# The text of each source file, by its name.
Files = dict[str, str]


@dataclass(frozen=True)
class Language:
    heading: str
    source: Path
    # Replaces the work of the example. It collects garbage, prints "blocked", and blocks its thread until it has read a
    # line. It fails at the end of the input.
    work: str
    # The statement of `main` that takes the lock, and a replacement that runs it eight times concurrently.
    call: str
    concurrent_calls: str
    # Follows the first line of the program that begins with `import`.
    imports: str = ""
    # Replaces `work` for concurrent calls, if that would block all of them.
    concurrent_work: str = ""
    # The file with `main`, if that is not `source`.
    main: Path | None = None


PYTHON = Language(
    "Python",
    EXAMPLES / "python/client.py",
    work='gc.collect(); print("blocked", flush=True); input()',
    call='with_lock("jobs/daily", work, check_stop=check_stop)',
    concurrent_calls="from concurrent.futures import ThreadPoolExecutor;"
    "list(ThreadPoolExecutor(8).map(lambda _: CALL, range(8)))",
    imports="import gc",
)
GO = Language(
    "Go",
    EXAMPLES / "go/client.go",
    work='_ = time.Second; runtime.GC(); fmt.Println("blocked"); if _, err := fmt.Scan(new(string)); err != nil { return err }',
    call='withLock(ctx, "jobs/daily", nil, work)',
    concurrent_calls="""func() error {
        results := make(chan error)
        for i := 0; i < 8; i++ { go func() { results <- CALL }() }
        for i := 0; i < 8; i++ { if err := <-results; err != nil { return err } }
        return nil
    }()""",
    imports='"runtime"',
    main=EXAMPLES / "go/main.go",
)
NODE = Language(
    "Node.js",
    EXAMPLES / "node/client.mjs",
    work='v8.setFlagsFromString("--expose-gc"); vm.runInNewContext("gc()");'
    'execFileSync("sh", ["-c", "echo blocked; read line"], { stdio: "inherit" });',
    call='withLock("jobs/daily", work, { signal: stopping.signal })',
    concurrent_calls="Promise.all(Array.from({ length: 8 }, () => CALL))",
    imports='import v8 from "node:v8"; import vm from "node:vm"; import readline from "node:readline";'
    'import { execFileSync } from "node:child_process";',
    concurrent_work="globalThis.lines ??= readline.createInterface(process.stdin)[Symbol.asyncIterator]();"
    'console.log("blocked"); await lines.next();',
)
RUBY = Language(
    "Ruby",
    EXAMPLES / "ruby/client.rb",
    work='GC.start; puts "blocked"; $stdout.flush; $stdin.readline',
    call='with_lock("jobs/daily", check_stop: check_stop, &work)',
    concurrent_calls="Array.new(8) { Thread.new { CALL } }.each(&:join)",
)
# C++ has no collector, and destroys the stream before `Acquire` returns.
CPP = Language(
    "C++",
    EXAMPLES / "cpp/client.cc",
    work='std::cout << "blocked" << std::endl; std::string line;'
    'if (!(std::cin >> line)) throw std::runtime_error("no input");',
    call='WithLock("jobs/daily", RunSteps, 90s, CheckStop)',
    concurrent_calls="""std::vector<std::thread> threads;
        for (int i = 0; i < 8; ++i) threads.emplace_back([] { CALL; });
        for (std::thread& thread : threads) thread.join()""",
)


@dataclass(frozen=True)
class Program:
    folder: Path
    command: str


def run_lines(lines: list[str], folder: Path) -> None:
    for line in lines:
        run(
            "bash",
            "-c",
            line,
            cwd=folder,
            env=VARIABLES,
            timeout_seconds=COMPILE_SECONDS,
        )


def generate(name: str, lines: list[str]) -> Path:
    """Returns a folder with the stubs. It keeps those of the last run if it can, because C++ compiles for long."""
    folder = COPY / "examples" / name / "stubs"
    api = [
        path.read_text() for path in sorted(ROOT.glob("proto/ticketlock/v1/*.proto"))
    ]
    inputs = "\n".join(lines + api)
    stamp = folder / "inputs.txt"
    if stamp.exists() and stamp.read_text() == inputs:
        return folder

    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    shutil.copytree(
        ROOT / "proto/ticketlock", COPY / "proto/ticketlock", dirs_exist_ok=True
    )
    run_lines(lines, folder)
    stamp.write_text(inputs)
    return folder


def build(language: Language, variant: str, files: Files) -> Program:
    """Builds these files in place of the example. The last line in the README is `[BUILD &&] RUN`."""
    (block,) = blocks("examples/stubs/README.md", "sh", language.heading)
    *generate_lines, last_line = block.splitlines()
    *build_lines, command = last_line.split(" && ")
    stubs = generate(language.source.parent.name, generate_lines)

    folder = stubs.with_name(variant)
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(stubs, folder)
    for path in language.source.parent.iterdir():
        if path.name in ("go.mod", "go.sum", "node_modules"):
            (folder / path.name).symlink_to(path)
    for name, code in files.items():
        (folder / name).write_text(code)

    run_lines(build_lines, folder)
    return Program(folder, command)


def sources(language: Language) -> Files:
    paths = filter(None, [language.source, language.main])
    return {path.name: path.read_text() for path in paths}


@cache
def unchanged(language: Language) -> Program:
    return build(language, "unchanged", sources(language))


def replace_once(pattern: str, replacement: str, files: Files) -> Files:
    count = sum(len(re.findall(pattern, code)) for code in files.values())
    assert count == 1, f"{pattern} occurs {count} times"
    return {name: re.sub(pattern, replacement, code) for name, code in files.items()}


def with_work(language: Language, work: str) -> Files:
    files = replace_once(r"\S.* Your work\..*", work, sources(language))
    main = (language.main or language.source).name
    imports = rf"\g<0>\n{language.imports}"
    files[main] = re.sub(r"(?m)^import.*", imports, files[main], count=1)
    return files


@cache
def controlled(language: Language) -> Program:
    """Returns the example with work that lasts until the test ends it."""
    return build(language, "controlled", with_work(language, language.work))


@cache
def short_lease(language: Language) -> Program:
    """Like `controlled`, with a lease of 2 s."""
    files = replace_once(r"= 60\b", "= 2", with_work(language, language.work))
    return build(language, "short-lease", files)


@cache
def long_lease(language: Language) -> Program:
    """Like `controlled`, with a lease of 10 minutes."""
    files = replace_once(r"= 60\b", "= 600", with_work(language, language.work))
    return build(language, "long-lease", files)


@cache
def concurrent(language: Language) -> Program:
    """Like `controlled`, with eight concurrent calls in one process."""
    files = with_work(language, language.concurrent_work or language.work)
    calls = language.concurrent_calls.replace("CALL", language.call)
    files = replace_once(re.escape(language.call), calls, files)
    return build(language, "concurrent", files)


@cache
def driven(language: Language) -> Program:
    """Returns a service that takes the locks that the test asks for. See drivers/driver.py."""
    driver = Path(__file__).with_name("drivers") / f"driver{language.source.suffix}"
    name, code = language.source.name, language.source.read_text()
    if language in (NODE, CPP):
        recipe, _ = re.split("async function main|std::atomic<bool> is_stopping", code)
        return build(language, "driven", {name: recipe + driver.read_text()})

    program = build(language, "driven", {name: code, driver.name: driver.read_text()})
    return replace(program, command=program.command.replace(name, driver.name))
