"""A model of GitHub's runner, for what `act` does differently. It runs the job in FOLDER/job.json, and SIGINT cancels that.

A step is `bash -e FILE`. Its input is an empty pipe. SIGALRM stands for the end of its `timeout-minutes`.
A cancellation or timeout sends SIGINT only to the process of the step, SIGTERM after 7.5 s, and SIGKILL after further 2.5 s.
The children of that process run on. Only after the post steps does the runner kill all processes with the job's RUNNER_TRACKING_ID.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import yaml
from project import kill_processes_with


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

    def run(self) -> None:
        post_steps = []
        for step in self.steps:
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
        (self.folder / "step").write_text(step["run"])
        # This model does not evaluate the expressions in a step's variables.
        variables = {k: it for k, it in step.get("env", {}).items() if "${{" not in it}
        self.run_with_files(["bash", "-e", self.folder / "step"], variables)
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
        return self.run_with_files(["node", folder / action["runs"][stage]], variables)

    def run_with_files(
        self, command: list[Any], variables: dict[str, str]
    ) -> dict[str, dict[str, str]]:
        """Runs a step, and reads the runner's files even if it has failed."""
        names = ["GITHUB_ENV", "GITHUB_OUTPUT", "GITHUB_STATE"]
        for name in names:
            (self.folder / name).write_text("")
            variables[name] = str(self.folder / name)
        self.run_process(command, variables)
        self.variables.update(values_in(self.folder / "GITHUB_ENV"))
        return {name: values_in(self.folder / name) for name in names}

    def run_process(self, command: list[Any], variables: dict[str, str]) -> None:
        process = subprocess.Popen(
            command,
            env=self.variables | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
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
        if process.wait() != 0 and self.status == "success":
            self.status = "failure"
        # Children can keep the output open.
        reader.join(5)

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
