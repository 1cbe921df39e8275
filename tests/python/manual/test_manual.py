"""The examples of the README and of docs/reference/http.md do what the pages show, and no example of the manual works without its lock."""

import itertools
import json
import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from support.paths import ROOT, TARGET

from manual.examples import (
    LocalTest,
    ManualTest,
    Shown,
    blocks,
    check_output,
    on_terminal,
    shown_commands,
    zone_at_noon,
)

FOLDERS = [
    ".",
    "docs/**",
    "client-rs",
    "clients/*",
    "crates/*",
    "examples/*",
    "grafana",
]
PAGES = sorted(
    str(page.relative_to(ROOT))
    for folder in FOLDERS
    for page in ROOT.glob(f"{folder}/*.md")
)
# These pages start a server without TLS and permissions.
LOCAL_PAGES = [
    "README.md",
    "docs/start/first-lock.md",
    "docs/reference/http.md",
    "examples/cluster/README.md",
]
PYTHON_CLIENT = str(ROOT / "clients/python/src")
ERASE_LINE = "\x1b[K"
TAKES_A_LOCK = re.compile(
    r'ticketlock lock (?P<key>[a-z][\w/]*) |(?s:(?=.*/lock\b).*?)"key": "(?P<json_key>[^"]+)"'
)


def quick_start() -> list[Shown]:
    (transcript,) = blocks("README.md", "console", "Quick start")
    return shown_commands(transcript)


class ReadmeTest(LocalTest):
    def hold(self, command: str) -> None:
        """Starts the job that holds the lock. Its `sleep` lasts until `end_sleep`, so that a slow machine cannot miss it."""
        os.mkfifo(self.folder / "wake")
        (self.folder / "sleep").write_text(
            "#!/bin/sh\necho started\nread -r line <wake\n"
        )
        (self.folder / "sleep").chmod(0o755)
        job = self.start(
            on_terminal(command), PATH=f"{self.folder}:{self.variables['PATH']}"
        )
        job.expect("started")
        self.assertEqual(job.seen, ["started"])

    def end_sleep(self) -> None:
        self.output_of("echo >wake")

    def test_the_quick_start_prints_what_the_readme_shows(self) -> None:
        serve, tests, holder, waiter, why = quick_start()
        self.assertEqual(
            [it.command.split("#")[0].strip() for it in (serve, tests)],
            ["cargo run -- serve", "cargo test --workspace"],
        )
        check_output(serve.output, self.site.server.seen[-1])

        self.hold(holder.command)
        waiting = self.start(on_terminal(waiter.command))
        waiting.expect("waiting for")
        check_output(why.output, self.output_of(why.command))
        self.end_sleep()
        status, output = waiting.finish()
        self.assertEqual(status, 0, output)
        # The command draws its line several times, and erases it before the job prints.
        before, first_drawing, *_, after = output.split(ERASE_LINE)
        check_output(waiter.output, before + first_drawing)
        self.assertEqual(after, "deploying")

    def test_the_stream_has_the_events_that_the_readme_shows(self) -> None:
        _, _, holder, _, _ = quick_start()
        (block,) = blocks("README.md", "console", "The `Lock` stream")
        (stream,) = shown_commands(block)

        self.hold(holder.command)
        grpcurl = self.start(stream.command)
        grpcurl.expect("queued")
        self.end_sleep()
        grpcurl.expect("granted")
        grpcurl.expect("^}")
        grpcurl.stop()
        # The README shows each event on one line.
        check_output(stream.output, " ".join(grpcurl.seen).replace("} {", "}\n{"))

    def test_the_nightly_job_runs_until_it_has_succeeded(self) -> None:
        page = (ROOT / "docs/guides/scheduled-jobs.md").read_text()
        (line,) = re.findall(r"^0 3 \* \* \* root (.*)", page, re.MULTILINE)
        command = line.replace("/usr/local/bin/", "./")
        script = self.folder / "nightly"
        script.write_text('#!/bin/sh\necho "$STATUS" >>runs\nexit "$STATUS"\n')
        script.chmod(0o755)

        zone = zone_at_noon()
        for status in 1, 0, 0:
            result, output = self.start(command, STATUS=str(status), TZ=zone).finish()
            self.assertEqual(result, status, output)
        self.assertEqual((self.folder / "runs").read_text(), "1\n0\n")

    def test_curl_shows_the_events(self) -> None:
        release = self.take("jobs/backup")
        curl = self.start(blocks("docs/reference/http.md", "sh")[1])
        curl.expect('^data: {"queued"')
        self.output_of(release)
        curl.expect('^data: {"granted"')

    def test_the_program_is_that_of_the_tested_example(self) -> None:
        (rust,) = blocks("README.md", "rust")
        self.assertIn(rust, (ROOT / "client-rs/examples/first_lock.rs").read_text())

    def test_the_programs_take_and_release_a_lock(self) -> None:
        python = blocks("clients/python/README.md", "python")[0]
        for command in [
            str(TARGET / "debug/examples/first_lock"),
            'python3 -c "$PROGRAM"',
        ]:
            self.assertRegex(
                self.output_of(command, PROGRAM=python, PYTHONPATH=PYTHON_CLIENT),
                r"^token \d+$",
            )
            self.output_of("ticketlock lock jobs/daily --no-wait -- true")


class Example(NamedTuple):
    page: str
    key: str
    script: str

    def is_local(self) -> bool:
        return self.page in LOCAL_PAGES


def shell_examples() -> Iterator[Example]:
    """Finds the scripts that take a lock. A line that runs a command under a lock is a script of its own."""
    for page in PAGES:
        for block in blocks(page, "sh") + blocks(page, "console"):
            for script in [block] if block.startswith("#!") else block.split("\n\n"):
                lines = re.findall(
                    r"^[^#\n]*?((?:\S*/)?ticketlock lock .* -- .*?)(?: &| & +#.*)?$",
                    script,
                    re.MULTILINE,
                )
                for part in lines or [script]:
                    # The examples that only print events run no work, and `ReadmeTest` covers them.
                    if (
                        found := TAKES_A_LOCK.search(part)
                    ) and "text/event-stream" not in part:
                        yield Example(page, found["key"] or found["json_key"], part)


class RefusalChecks(ManualTest):
    def with_work(self, script: str, work: str = "") -> str:
        """Creates the programs `./NAME.sh` that a script runs. They print their name and arguments."""
        for name in re.findall(r"\./(\w+\.sh)", script):
            (self.folder / name).write_text(
                f'#!/bin/sh\necho "working in {name}" "$@"\n{work}\n'
            )
            (self.folder / name).chmod(0o755)
        return script

    def check_refusal(self, key: str, script: str) -> None:
        if "--permits" in script and "--capacity" not in script:
            # Without a pool, the server would reject this request before it waits.
            self.output_of(f"ticketlock pool set {key} --members a,b")
        release = self.take(key)
        status, output = self.refuse(key, self.start(self.with_work(script)))
        self.output_of(release)
        self.assertNotRegex(output, r"(?m)^(working|deploying|token)")
        if "-E 0" in script:
            # This job skips its run on purpose. Its program does not exist here, so running it would fail.
            self.assertEqual(status, 0, output)
        else:
            self.assertNotEqual(status, 0, output)
            self.assertRegex(output, "(?i)revoked|an operator cancelled|error: 409")

    def check_examples(self, examples: list[Example], *expected_pages: str) -> None:
        self.assertLessEqual(set(expected_pages), {it.page for it in examples})
        for page, key, script in examples:
            with self.subTest(page=page, script=script):
                self.check_refusal(key, script)


class GuideRefusalTest(RefusalChecks):
    def test_no_shell_example_continues_without_its_lock(self) -> None:
        examples = [it for it in shell_examples() if not it.is_local()]
        self.check_examples(
            examples,
            "docs/guides/scheduled-jobs.md",
            "docs/reference/running-a-command.md",
        )

    def test_a_refused_leader_queues_again_without_working(self) -> None:
        key = "jobs/leader/mailer"
        program = blocks("docs/guides/leader-election.md", "python")[0]
        self.take(key)
        for command in [f"'{TARGET}'/debug/examples/leader", 'python3 -c "$PROGRAM"']:
            with self.subTest(command):
                leader = self.start(command, PROGRAM=program, PYTHONPATH=PYTHON_CLIENT)
                ticket = self.wait_for_ticket(key, leader)
                self.output_of(
                    f"ticketlock cancel {key} --ticket {ticket} --reason test"
                )
                self.assertNotIn(self.wait_for_ticket(key, leader), [None, ticket])
                leader.stop()
                _, output = leader.finish()
                self.assertNotIn("working", output)


class LocalRefusalTest(RefusalChecks, LocalTest):
    def test_no_shell_example_continues_without_its_lock(self) -> None:
        examples = [it for it in shell_examples() if it.is_local()]
        self.check_examples(examples, *LOCAL_PAGES)

    def test_scripts_with_two_steps_release_their_lock_and_stop_after_a_loss(
        self,
    ) -> None:
        examples = [
            example for example in shell_examples() if "renew" in example.script
        ]
        self.assertEqual(
            [example.page for example in examples],
            ["docs/reference/http.md", "docs/reference/running-a-command.md"],
        )
        for page, key, script in examples:
            with self.subTest(page):
                self.assertEqual(
                    self.output_of(self.with_work(script)).count("working in"), 2
                )
                self.assertFalse(
                    json.loads(
                        self.output_of(f"curl -sS localhost:8476/v1/locks/{key}")
                    )["held"]
                )

                token = f"$(curl -sS localhost:8476/v1/locks/{key} | jq -r '.lock.holders[0].fencing_token')"
                status, output = self.start(
                    self.with_work(
                        script,
                        f"ticketlock force-unlock {key} --token {token} --reason test",
                    )
                ).finish()
                self.assertEqual(
                    (status != 0, output.count("working in")), (True, 1), output
                )

    def test_the_http_script_fails_if_its_last_step_lost_the_lock(self) -> None:
        script = blocks("docs/reference/http.md", "sh")[0]
        (self.folder / "script").write_text(script)
        unlock = 'ticketlock force-unlock jobs/report --token "$2" --reason test'
        self.with_work(script, f'[ "$1" = collect ] || {unlock}')
        for shell in "sh", "bash":
            status, output = self.start(f"{shell} script").finish()
            self.assertEqual((status, output.count("working in")), (22, 2), output)

    def test_the_http_script_keeps_its_lock_until_a_signalled_step_ends(self) -> None:
        script = blocks("docs/reference/http.md", "sh")[0]
        (self.folder / "script").write_text(script)
        held = "curl -sS localhost:8476/v1/locks/jobs/report | jq .held"
        for shell, name in itertools.product(["sh", "bash"], ["TERM", "INT", "HUP"]):
            with self.subTest(shell=shell, signal=name):
                # A shell without the traps would unlock while this step waits.
                wait = "ticketlock wait jobs/report --wait 2s"
                self.with_work(
                    script, f"kill -{name} $PPID; {wait}; echo held=$({held})"
                )
                status, output = self.start(f"{shell} script").finish()
                self.assertIn("held=true", output)
                self.assertEqual((status > 128, output.count("working in")), (True, 1))
                self.assertEqual(self.output_of(held), "false")
