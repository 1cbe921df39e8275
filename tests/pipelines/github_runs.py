"""Runs the workflow of docs/guides/github.md with `act`, or with the model of GitHub's runner."""

import json
import re
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import yaml
from cases import GITHUB_PAGE, SEVERAL_JOBS_PAGE, Changes
from manual.examples import blocks
from project import ProjectTest, Run, output_of
from support.paths import ROOT

ACTION = ROOT / "pipelines/github"
ONE_JOB, ROLLBACK_STEPS, GUARDED_STEPS = blocks(GITHUB_PAGE, "yaml")
(ROLLBACK,) = yaml.safe_load(ROLLBACK_STEPS)
(SEVERAL_JOBS,) = blocks(SEVERAL_JOBS_PAGE, "yaml", "On GitHub")
(INVITATION_INPUT,) = re.findall(
    "`(invitation: .*?)`", (ROOT / GITHUB_PAGE).read_text()
)
# Stands in for actions/checkout, which cannot be downloaded. It has the same default depth.
CHECKOUT = """
inputs:
  ref: {default: ""}
  fetch-depth: {default: "1"}
runs:
  using: composite
  steps:
    - shell: sh
      env: {REF: "${{ inputs.ref }}", DEPTH: "${{ inputs.fetch-depth }}"}
      run: |
        [ "$DEPTH" = 0 ] || depth=--depth=$DEPTH
        git -c advice.detachedHead=false clone --quiet $depth --branch "${REF:-$PUSHED}" "file://$ORIGIN" .
"""


def workflow_with(changes: Changes) -> dict[str, Any]:
    # The default loader would read the key `on` as true.
    workflow = yaml.load(ONE_JOB, yaml.BaseLoader)
    job = workflow["jobs"]["deploy"]
    if changes.is_guarded:
        job["steps"][1:] = yaml.safe_load(GUARDED_STEPS)
    checkout, lock, _, deploy = job["steps"]
    if not changes.uses_id_token:
        del job["permissions"]["id-token"]
        for name in "endpoint", "ca", "audience":
            del lock["with"][name]
        lock["with"].update(yaml.safe_load(INVITATION_INPUT))
    lock["with"].update(changes.inputs)
    if changes.second_key:
        inputs = lock["with"] | {"key": changes.second_key}
        job["steps"].insert(2, {"uses": lock["uses"], "with": inputs})
    if changes.is_shallow:
        del checkout["with"]["fetch-depth"]
    if changes.regions:
        job["strategy"] = {"fail-fast": False, "matrix": {"region": changes.regions}}
        deploy["env"] = {"REGION": "${{ matrix.region }}"}
    if changes.command:
        deploy["run"] = changes.command
        deploy["env"] = {
            "TICKETLOCK_MEMBER": "${{ steps.lock.outputs.member }}",
            "TICKETLOCK_FENCING_TOKEN": "${{ steps.lock.outputs.fencing-token }}",
        }
    deploy.update(changes.step)
    job["steps"][-1:] = [*changes.earlier_steps, deploy, *changes.later_steps]
    job["steps"][1:1] = changes.unlocked_steps
    if changes.before:
        job["steps"].insert(1, {"run": changes.before})
    if changes.is_bare:
        job["steps"].remove(lock)
    checkout["with"]["fetch-depth"] = int(checkout["with"].get("fetch-depth", 1))
    workflow["on"]["workflow_dispatch"]["inputs"]["version"]["required"] = True
    return workflow


class GithubRun(Run):
    def __init__(self, project: ProjectTest, changes: Changes) -> None:
        super().__init__(project)
        self.passes_if_skipped = changes.is_guarded

    @property
    def summary(self) -> str:
        """`act` prints the summary to the log."""
        return self.log

    def is_skipped(self) -> bool:
        level = "warning" if self.passes_if_skipped else "error"
        annotation = f"::{level} title=Ticketlock::This job is skipped"
        return annotation in self.log and "Skipped by Ticketlock" in self.summary

    def cancel(self) -> None:
        self.process.send_signal(signal.SIGINT)


class ActRun(GithubRun):
    def __init__(
        self,
        project: ProjectTest,
        version: str,
        changes: Changes,
        example: str | None = None,
    ) -> None:
        super().__init__(project, changes)
        # `act` copies the whole repository of an action. These files are all that the action may need.
        action = self.folder / "ticketlock/pipelines/github"
        shutil.copytree(ACTION / "generated", action / "generated")
        for name in "action.yml", "package.json":
            shutil.copy(ACTION / name, action)
        (self.folder / "checkout").mkdir()
        (self.folder / "checkout/action.yml").write_text(CHECKOUT)
        workflow = self.folder / f"{changes.name}.yml"
        workflow.write_text(example or yaml.safe_dump(workflow_with(changes)))
        event = [
            "push",
            f"--env=PUSHED={version}",
            f"--env=SHA_REF={project.commit_of(version)}",
        ]
        if changes.is_manual:
            event = ["workflow_dispatch", f"--input=version={version}"]
        self.variables["ACT_DISABLE_VERSION_CHECK"] = "1"
        self.start(
            "act",
            *event,
            f"--workflows={workflow}",
            "--platform=ubuntu-latest=-self-hosted",
            "--no-cache-server",
            "--container-daemon-socket=-",
            "--concurrent-jobs=4",
            "--no-skip-checkout",
            f"--local-repository=actions/checkout@v5={self.folder}/checkout",
            f"--local-repository=YOUR-ORG/ticketlock@main={self.folder}/ticketlock",
            f"--secret=TICKETLOCK_INVITATION={project.invitation}",
            f"--var=TICKETLOCK_ENDPOINT={project.endpoint}",
            f"--var=TICKETLOCK_CA={project.ca.read_text()}",
            *(
                f"--env={name}={it}"
                for name, it in changes.variables.items()
                if changes.uses_id_token
            ),
            f"--env=ORIGIN={project.repository}",
            "--env=GITHUB_REF=refs/heads/main",
            "--env=GITHUB_REPOSITORY=shop/web",
            f"--env=GITHUB_RUN_ID={self.id}",
            f"--env=GITHUB_RUN_NUMBER={changes.number}",
            cwd=project.repository,
        )


class GithubModelRun(GithubRun):
    def __init__(
        self,
        project: ProjectTest,
        version: str,
        changes: Changes,
        prefix: tuple[str, ...] = (),
    ) -> None:
        super().__init__(project, changes)
        workspace = self.workspace
        output_of("git", "clone", "--branch", version, project.repository, workspace)
        job = {
            "action": str(ACTION),
            "env": changes.variables,
            # The clone replaces the first step.
            "steps": workflow_with(changes)["jobs"]["deploy"]["steps"][1:],
            "expressions": {
                "secrets.TICKETLOCK_INVITATION": project.invitation,
                "vars.TICKETLOCK_ENDPOINT": project.endpoint,
                "vars.TICKETLOCK_CA": project.ca.read_text(),
                "inputs.version && 'none' || 'commit'": "commit",
            },
        }
        (self.folder / "job.json").write_text(json.dumps(job))
        self.variables.update(
            PYTHONDONTWRITEBYTECODE="1",
            PYTHONPATH=str(ROOT / "tests/python"),
            GITHUB_SERVER_URL="https://github.example.com",
            GITHUB_REPOSITORY="shop/web",
            GITHUB_RUN_ID=self.id,
            GITHUB_SHA=project.commit_of(version),
            GITHUB_REF_NAME="main",
            GITHUB_JOB="deploy",
            GITHUB_WORKSPACE=str(workspace),
            GITHUB_STEP_SUMMARY=str(self.folder / "summary"),
        )
        (self.folder / "summary").touch()
        runner = Path(__file__).with_name("github_runner.py")
        self.start(*prefix, sys.executable, runner, self.folder, cwd=workspace)

    @property
    def summary(self) -> str:
        return (self.folder / "summary").read_text()

    def time_out(self) -> None:
        self.process.send_signal(signal.SIGALRM)
