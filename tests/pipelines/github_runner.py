"""A model of GitHub's runner, for what `act` does differently. It runs the job in FOLDER/job.json, and SIGINT cancels that.

A step is `bash -e FILE`. Its input is an empty pipe. SIGALRM stands for the end of its `timeout-minutes`.
A cancellation or timeout sends SIGINT only to the process of the step, SIGTERM after 7.5 s, and SIGKILL after further 2.5 s.
The children of that process run on. Only after the post steps does the runner kill all processes with the job's RUNNER_TRACKING_ID.

The failure and the variables of a step with `background: true` only count once a `wait` names it, or just before the post steps.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from project import kill_processes_with


@dataclass
class Result:
    has_failed: bool
    # The values that the step has written to each of the runner's files.
    files: dict[str, dict[str, str]]


class Job:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        description = json.loads((folder / "job.json").read_text())
        self.steps = description["steps"]
        self.expressions = description["expressions"]
        self.action_folder = Path(description["action"])
        self.tracking_id = f"github_{folder.name}"
        self.variables = {
            **os.environ,
            "RUNNER_TRACKING_ID": self.tracking_id,
            **description["env"],
        }
        self.status = "success"
        self.is_acquired = False
        self.must_stop_step = False
        self.masks: list[str] = []
        self.threads = ThreadPoolExecutor(10)
        # The background steps that the job has not waited for, by ID.
        self.background: dict[str, Future[Result]] = {}

    def run(self) -> None:
        post_steps = []
        for step in self.steps:
            if "wait" in step:
                self.apply(self.background.pop(step["wait"]).result())
                continue
            if not self.is_true(step.get("if", "success()")):
                continue
            if "run" in step:
                self.run_script(step)
                continue
            files = self.run_action("main", step, {})
            if step.get("id") == "lock":
                self.is_acquired = files["GITHUB_OUTPUT"].get("acquired") == "true"
            state = {f"STATE_{name}": it for name, it in files["GITHUB_STATE"].items()}
            post_steps.append((step, state))

        for running in self.background.values():
            self.apply(running.result())
        for step, state in reversed(post_steps):
            self.run_action("post", step, state)
        kill_processes_with("RUNNER_TRACKING_ID", self.tracking_id)

    def is_true(self, condition: str) -> bool:
        terms = {
            "success()": self.status == "success",
            "failure()": self.status == "failure",
            "always()": True,
            "steps.lock.outputs.acquired == 'true'": self.is_acquired,
            "!env.TICKETLOCK_LOCK_LOST": "TICKETLOCK_LOCK_LOST" not in self.variables,
        }
        if "()" not in condition:
            condition += " && success()"
        return all(terms[term] for term in condition.split(" && "))

    def cancel(self, *_: Any) -> None:
        self.status = "cancelled"
        self.must_stop_step = True

    def time_out(self, *_: Any) -> None:
        self.must_stop_step = True

    def run_script(self, step: dict[str, Any]) -> None:
        script = self.new_file()
        script.write_text(step["run"])
        # This model does not evaluate the expressions in a step's variables.
        variables = {k: it for k, it in step.get("env", {}).items() if "${{" not in it}
        running = self.start_step(["bash", "-e", script], variables)
        if step.get("background"):
            self.background[step["id"]] = running
            return
        self.apply(running.result())
        if self.status == "failure" and step.get("continue-on-error"):
            self.status = "success"

    def run_action(
        self, stage: str, step: dict[str, Any], state: dict[str, str]
    ) -> dict[str, dict[str, str]]:
        """Returns the values that the action has written to each of the runner's files."""
        is_local = step["uses"].startswith("./")
        folder = Path(step["uses"]).absolute() if is_local else self.action_folder
        action = yaml.safe_load((folder / "action.yml").read_text())
        variables = dict(state)
        expressions = self.expressions | {"job.status": self.status}
        definitions = action.get("inputs", {})
        defaults = {name: it.get("default", "") for name, it in definitions.items()}
        # The runner only warns about an unknown input, and passes it on.
        for name, value in (defaults | step.get("with", {})).items():
            if expression := re.fullmatch(r"\$\{\{ (.*) \}\}", value):
                value = expressions[expression[1]]
            variables[f"INPUT_{name.upper()}"] = value
        command = ["node", folder / action["runs"][stage]]
        result = self.start_step(command, variables).result()
        self.apply(result)
        return result.files

    def new_file(self) -> Path:
        descriptor, path = tempfile.mkstemp(dir=self.folder)
        os.close(descriptor)
        return Path(path)

    def start_step(
        self, command: list[Any], variables: dict[str, str]
    ) -> Future[Result]:
        names = ["GITHUB_ENV", "GITHUB_OUTPUT", "GITHUB_STATE"]
        files = {name: self.new_file() for name in names}
        paths = {name: str(file) for name, file in files.items()}
        process = subprocess.Popen(
            command,
            env=self.variables | variables | paths,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

        def finish() -> Result:
            has_failed = self.supervise(process)
            return Result(
                has_failed, {name: values_in(it) for name, it in files.items()}
            )

        return self.threads.submit(finish)

    def apply(self, result: Result) -> None:
        """The runner takes a step's variables even if the step has failed."""
        self.variables.update(result.files["GITHUB_ENV"])
        if result.has_failed and self.status == "success":
            self.status = "failure"

    def supervise(self, process: subprocess.Popen[str]) -> bool:
        """Waits for a step, and returns true if it has failed."""
        assert process.stdin
        process.stdin.close()
        reader = threading.Thread(target=self.copy_log, args=[process], daemon=True)
        reader.start()
        while process.poll() is None and not self.must_stop_step:
            wait(process, 0.05)
        if self.must_stop_step:
            self.must_stop_step = False
            process.send_signal(signal.SIGINT)
            wait(process, 7.5)
            process.terminate()
            wait(process, 2.5)
            process.kill()
        # Children can keep the output open.
        reader.join(5)
        return process.wait() != 0

    def copy_log(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout
        for line in process.stdout:
            if line.startswith("::add-mask::"):
                self.masks.append(line.removeprefix("::add-mask::").strip())
                continue
            for secret in self.masks:
                line = line.replace(secret, "***")
            print(line, end="", flush=True)


def wait(process: subprocess.Popen[str], seconds: float) -> None:
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(seconds)


def values_in(file: Path) -> dict[str, str]:
    entries = re.findall(r"(?ms)^(\S+)<<(\S+)\n(.*?)\n\2$", file.read_text())
    return {name: value for name, _, value in entries}


if __name__ == "__main__":
    with contextlib.suppress(FileNotFoundError):
        Path("/proc/self/comm").write_text("Runner.Worker")
    job = Job(Path(sys.argv[1]))
    signal.signal(signal.SIGINT, job.cancel)
    signal.signal(signal.SIGALRM, job.time_out)
    job.run()
    sys.exit(job.status != "success")
