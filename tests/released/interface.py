"""Describes what programs can rely on as a set of lines. Each line of the baseline release must also be true for this version."""

import json
import re
import shlex
import tempfile
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from processes import BOUND_SECONDS, Child
from stubs import lock_pb2 as api
from support.pauses import wait_for
from versions import Server, output_of, run

# `d` is held with TOKEN, and TICKET waits for it.
COMMANDS = """\
health -o json
version -o json
lock a --exclusive --ttl 30s --wait 10s --max-hold 1h --lock-delay 10s --on-disconnect release --grace 5s --tree -- sh -c 'exit 7'
lock a --permits 1 --capacity 3 --newest --on-disconnect grace=20s --on-lost kill --signal SIGINT --revoke-signal usr1 -c env
lock a -s -w 10 --on-lost ignore --hide-command --verbose true
lock a -e --timeout 10 -- sh -c 'kill $$'
lock a -x -- ./missing
lock a -- /etc/passwd
lock blocked -n --min-hold 1h true
lock permits --permits 1 --capacity 2 --detach -o json
lock d --nb true
lock d --nonblock -E 9 true
lock d --ttl 99h true
lock
wait d --wait 50ms -o json
wait a -o json
renew d --token TOKEN --ttl 2h -o json
renew d --token TOKEN --ttl 99h -o json
renew d --token 1 -o json
ls --sort waiting -o json
ls d --owner ann --sort held -o json
show d -o json
why d -o json
backup copy -o json
backup copy
restore copy restored -o json
inspect file:restored -o json
revoke d --within 1h --reason test -o json
cancel d --ticket TICKET --reason test --yes -o json
cancel d --ticket TICKET --reason test -y -o json
force-unlock d --token 1 --reason test -y -o json
force-unlock d --token TOKEN --reason test -y -o json
unlock d --token TOKEN -o json
unlock d --token 1 -o json
lock e --detach -o json
unlock e --token TOKEN --failed 'half done' -o json
history d -o json
history e -o json
lock job --once monday echo done
lock job --once monday false
lock site --newest --sequence 7 true
history job --runs -o json
show job -o json
forget job --once monday --reason test -o json
forget site --lower-to 6 --reason test -o json
freeze frozen/ --for 1h --reason test -o json
freezes -o json
lock frozen/a -n true
thaw frozen/ -o json
pool set staging --members a,b -o json
pool take-out staging b --reason test -o json
lock staging --permits 1 env
pool show staging -o json
pool put-back staging b -o json
pool ls -o json
pool remove staging -o json
hold manual --for 1h --reason test -o json
extend manual --for 2h --reason test -o json
show manual -o json
release manual --reason test -o json
bench pairs --workers 2 --duration 300ms --rate 100 -o json
verify --for 1s --workers 2 --rate 100 --seed 1 -o json
new-token ann --access access --expires 2999-12-31
serve --check-config --access access
serve --check-config --shards 3
serve --check-config --listen 0.0.0.0:8476
completions bash
man pages"""

REQUESTS = """\
/v1/lock {"key": "h/1", "owner": "ann", "ttl": "60s", "metadata": {"a": "b"}}
/v1/lock {"key": "h/1", "owner": "bob", "wait_timeout": "0.01s"}
/v1/try-lock {"key": "h/1", "owner": "cy"}
/v1/renew {"items": [{"key": "h/1", "fencing_token": "TOKEN"}]}
/v1/check-token {"key": "h/1", "fencing_token": TOKEN}
/v1/locks?prefix=h&page_size=1
/v1/locks/h/1
/v1/why/h/1
/v1/unlock {"key": "h/1", "fencing_token": "TOKEN", "outcome": {"status": "OUTCOME_STATUS_SUCCESS"}}
/v1/history?key=h/1
/v1/info
/lock {"key": "h/2", "owner": "ann"}
/lock {"key": "h/2", "owner": "bob", "wait_timeout": "0.01s"}
/unlock {"key": "h/2", "fencing_token": "TOKEN"}
/v1/lock {"owner": "ann"}
/v1/lock {"ttl": 5}
/v1/lock
/v1/missing
/"""


# Lines of the baseline release that were broken on purpose. Each needs an upgrade step in the changelog.
BROKEN: set[str] = {
    "errors => ALREADY_FROZEN ALREADY_EXISTS",
    "option of freeze => --no-replace",
    "option of serve => --ids-per-key-max",
    "option of serve => --ids-per-key-max default: 1000",
    "option of serve => --ids-per-key-max env: TICKETLOCK_IDS_PER_KEY_MAX",
    "option of serve => --job-ids-max",
    "option of serve => --job-ids-max default: 100000",
    "option of serve => --job-ids-max env: TICKETLOCK_JOB_IDS_MAX",
    "option of serve => --protected-ids-max",
    "option of serve => --protected-ids-max default: 400000",
    "option of serve => --protected-ids-max env: TICKETLOCK_PROTECTED_IDS_MAX",
    "option of serve => --protected-ids-per-key-max default: 10000",
    "option of serve => --streams-per-connection-max default: 256",
    "ticketlock unlock d --token 1 -o json => .was_connected bool",
    "ticketlock unlock d --token TOKEN -o json => .was_connected bool",
    "ticketlock unlock e --token TOKEN --failed 'half done' -o json => .was_connected bool",
}


def fields(value: object, path: str = "") -> Iterator[str]:
    """Returns the path and the type of each field in JSON, or its value if that is a name."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        yield f"{path} list"
        for inner in value:
            yield from fields(inner, f"{path}[]")
    else:
        is_name = isinstance(value, str) and (
            re.fullmatch("[A-Z_]+", value) or path == ".event"
        )
        yield f"{path} {value if is_name else type(value).__name__}"


def options(program: Path) -> Iterator[str]:
    for command in re.findall(
        r"^  (?!help)([a-z][a-z-]+) ", output_of(program, "--help"), re.MULTILINE
    ):
        text = output_of(program, command, "--help", env={"COLUMNS": "100000"})
        for entry in re.split(r"\n {2,6}(?=-[a-zA-Z-]|[<\[][A-Z])", text)[1:]:
            name = re.match(r"(-\w, )?(\S+?)(\[=|\s)", entry)
            properties = re.findall(
                r"\[(env: \w+|default: [^\]]*)", entry
            ) + re.findall(r"^ +(- [\w-]+):", entry, re.MULTILINE)
            for values in re.findall(r"\[possible values: (.*)\]", entry):
                properties += [f"- {value}" for value in values.split(", ")]
            # An optional argument, such as [KEY], also serves the programs for which it was required.
            for spelling in {name[2], re.sub(r"^\[(\w+)\]$", r"<\1>", name[2])}:
                yield from (
                    f"option of {command} => {spelling} {it}".strip(", ")
                    for it in ["", name[1] or "", *properties]
                )


def periods(program: Path) -> Iterator[str]:
    """The help cannot list all values of `--every`, so this tries them. The program checks a value before it reaches `--help`."""
    assert run(program, "lock", "--every=never", "--help").returncode != 0
    for period in "hour", "day", "week", "month":
        if run(program, "lock", f"--every={period}", "--help").returncode == 0:
            yield f"option of lock => --every - {period}"


def declarations(tree: Path) -> Iterator[str]:
    """Features of crates, error reasons and metrics. `tests/tidy` checks that these two pages agree with the server."""
    for path in [
        tree / "Cargo.toml",
        *tree.glob("*/Cargo.toml"),
        *tree.glob("crates/*/Cargo.toml"),
    ]:
        manifest = tomllib.loads(path.read_text())
        if manifest["package"].get("publish", True):
            yield from (
                f"features of {manifest['package']['name']} => {feature}"
                for feature in manifest.get("features", [])
            )
    pages = tree / "docs/reference"
    for reason, code in re.findall(
        r"^\| `(\w+)` \| ([A-Z_]+ )?",
        (pages / "errors.md").read_text(),
        re.MULTILINE,
    ):
        yield f"errors => {reason} {code}".strip()
    for name, kind, labels in re.findall(
        r"^\| `(\w+)` \| (\w+) \|(.*?)\|",
        (pages / "metrics.md").read_text(),
        re.MULTILINE,
    ):
        yield from (
            f"metrics => {name} {it}" for it in [kind, *re.findall(r"\w+", labels)]
        )


def commands(program: Path, server: Server, folder: str) -> Iterator[str]:
    numbers = {}

    def describe(line: str) -> Iterator[str]:
        done = run(
            program,
            *(numbers.get(word, word) for word in shlex.split(line)),
            env=server.environment,
            cwd=folder,
        )
        found = [
            f"exit {done.returncode}",
            *re.findall(r"^TICKETLOCK_\w+", done.stdout, re.MULTILINE),
        ]
        if line.endswith("json"):
            found += [
                field
                for text in done.stdout.splitlines()
                for field in fields(json.loads(text))
            ]
        if re.match("lock [de] --detach", line) and (
            token := re.search(r"\d{15,}", done.stdout)
        ):
            numbers["TOKEN"] = token[0]
        yield from (f"ticketlock {line} => {it}" for it in found)

    yield from describe("lock d --detach --ttl 1h --owner ann --metadata a=b -o json")
    with Child(program, "watch", "d", "-o", "json", env=server.environment) as watch:
        watch.expect('"snapshot"')
        with Child(program, "lock", "d", "true", env=server.environment) as waiter:
            queue = wait_for(
                "a waiter",
                lambda: server.locks.GetLock(api.GetLockRequest(key="d")).lock.waiters,
            )
            numbers["TICKET"] = queue[0].ticket
            for line in COMMANDS.splitlines():
                yield from describe(line)
            yield f"a cancelled waiter => exit {waiter.stop()}"
        watch.expect('"event":"revoked"')
        yield from (
            f"ticketlock watch => {field}"
            for line in watch.seen
            for field in fields(json.loads(line))
        )
    yield from http(server)
    yield from describe("drain --reason test -o json")
    yield from describe("health")


def fetch(url: str, body: str = "") -> tuple[str, str]:
    try:
        response = urllib.request.urlopen(url, body.encode() or None, BOUND_SECONDS)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return (
            f"{response.status} {response.headers.get_content_type()}",
            response.read().decode(),
        )


def http(server: Server) -> Iterator[str]:
    token = ""
    for line in REQUESTS.splitlines():
        head, text = fetch(*(server.url + line.replace("TOKEN", token)).split(" ", 1))
        yield from (
            f"HTTP {line} => {it}"
            for it in [head, *fields(json.loads(text) if head.endswith("json") else {})]
        )
        if '"ann"' in line and (granted := re.search(r'"fencing_token":"(\d+)', text)):
            token = granted[1]
    for path, calls in json.loads(fetch(f"{server.url}/openapi.json")[1])[
        "paths"
    ].items():
        yield from (
            f"HTTP /openapi.json => {method} {path} {call['operationId']}"
            for method, call in calls.items()
        )
    for path in ("/healthz", "/readyz"):
        head, text = fetch(server.monitoring + path)
        yield f"monitoring => {path} {head} {text.split()[:1]}"
    for name, labels in re.findall(
        r"^(ticketlock_\w+_total)\{(.*)\}",
        fetch(f"{server.monitoring}/metrics")[1],
        re.MULTILINE,
    ):
        yield from (
            f"values of {name} => {label}"
            for label in labels.split(",")
            if "errors" not in name
        )


def describe(program: Path, server_program: Path, tree: Path) -> set[str]:
    with (
        tempfile.TemporaryDirectory() as folder,
        Server(server_program, f"file:{folder}/store") as server,
    ):
        return {
            *options(program),
            *periods(program),
            *declarations(tree),
            *commands(program, server, folder),
        }


def save(lines: set[str], path: Path) -> None:
    groups: dict[str, list[str]] = {}
    for subject, fact in sorted(line.split(" => ") for line in lines):
        groups.setdefault(subject, []).append(fact)
    path.write_text(
        "".join(
            f"{subject} => {' | '.join(facts)}\n" for subject, facts in groups.items()
        )
    )


def missing(path: Path, present: set[str]) -> list[str]:
    groups = (line.split(" => ") for line in path.read_text().splitlines())
    released = {
        f"{subject} => {fact}"
        for subject, facts in groups
        for fact in facts.split(" | ")
    }
    return sorted(released - present - BROKEN)
