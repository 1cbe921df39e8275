"""Runs the pipelines of the manual with `gitlab-ci-local`, or a job of them as GitLab's runner does."""

import os
import signal
from typing import Any

import yaml
from cases import GITLAB_PAGE, SEVERAL_JOBS_PAGE, Changes
from gitlab_runner import Shell, Su, script_of
from manual.examples import blocks
from project import ProjectTest, Run, output_of
from support.pauses import wait_for

(ONE_JOB,) = blocks(GITLAB_PAGE, "yaml")
(SEVERAL_JOBS,) = blocks(SEVERAL_JOBS_PAGE, "yaml", "On GitLab")


def pipeline_with(changes: Changes, example: str) -> dict[str, Any]:
    pipeline = yaml.safe_load(example)
    job = pipeline.pop("deploy")
    pipeline[changes.name] = job
    if job["extends"] == ".ticketlock-id-token" and not changes.uses_id_token:
        job["extends"] = ".ticketlock"
        del job["variables"]["LOCK_AUDIENCE"]
    for name, value in changes.inputs.items():
        job["variables"]["LOCK_" + name.upper().replace("-", "_")] = value
    if changes.is_shallow:
        job["variables"]["GIT_DEPTH"] = "1"
    if changes.regions:
        job["parallel"] = {"matrix": [{"REGION": changes.regions}]}
    if changes.command is not None:
        job["variables"]["LOCK_COMMAND"]["value"] = changes.command
    if changes.is_bare:
        job["script"] = [changes.command]
    if changes.before:
        job["before_script"] = [changes.before]
    return pipeline


class GitlabRun(Run):
    """Prepares the clone and the variables."""

    def __init__(
        self, project: ProjectTest, version: str, changes: Changes, example: str
    ) -> None:
        super().__init__(project)
        self.pipeline = pipeline_with(changes, example)
        template = yaml.safe_load((project.repository / "ticketlock.yml").read_text())
        base = template[".ticketlock"]
        own = self.pipeline[changes.name]
        self.job = base | own | {"variables": base["variables"] | own["variables"]}
        # By default, the clone is shallow.
        depth = self.job["variables"].get("GIT_DEPTH", "1")
        options = ["--branch", version] + ([] if depth == "0" else ["--depth", depth])
        origin = f"file://{project.repository}"
        output_of("git", "clone", *options, origin, self.workspace)
        self.settings = project.client_variables()
        self.variables["PATH"] = self.settings.pop("PATH")
        self.settings.update(
            CI_PROJECT_PATH="shop/web",
            CI_DEFAULT_BRANCH="main",
            CI_COMMIT_BRANCH="main",
            CI_COMMIT_REF_NAME="main",
            CI_COMMIT_SHA=project.commit_of(version),
            CI_PIPELINE_SOURCE="push",
            CI_PIPELINE_ID=self.id,
            CI_PIPELINE_IID=str(changes.number),
            CI_JOB_URL=f"https://gitlab.example.com/shop/web/-/jobs/{self.id}1",
        )
        if changes.is_manual:
            self.settings.update(
                CI_COMMIT_BRANCH="",
                CI_COMMIT_TAG=version,
                CI_COMMIT_REF_NAME=version,
                CI_PIPELINE_SOURCE="web",
            )
        if changes.uses_id_token:
            del self.settings["TICKETLOCK_INVITATION"]
            self.settings.update(
                TICKETLOCK_ENDPOINT=project.endpoint, TICKETLOCK_CA=str(project.ca)
            )
        self.settings.update(changes.variables)

    def cancel(self) -> None:
        """The shell executor signals the process group of the job."""
        os.killpg(self.process.pid, signal.SIGTERM)


class GitlabCiLocalRun(GitlabRun):
    def __init__(
        self,
        project: ProjectTest,
        version: str,
        changes: Changes,
        example: str = ONE_JOB,
        options: tuple[str, ...] = (),
    ) -> None:
        super().__init__(project, version, changes, example)
        (self.workspace / ".gitlab-ci.yml").write_text(yaml.safe_dump(self.pipeline))
        variables = [f"--variable={name}={it}" for name, it in self.settings.items()]
        self.variables["GCL_IGNORE_PREDEFINED_VARS"] = ",".join(self.settings)
        self.start("gitlab-ci-local", *options, *variables, cwd=self.workspace)

    def is_green(self) -> bool:
        # If a job has `allow_failure: exit_codes`, the emulator exits with 0 even after it has reported that job as failed.
        return super().is_green() and "\n FAIL " not in self.log

    def is_skipped(self) -> bool:
        return "\n WARN " in self.log and "Ticketlock: this job is skipped" in self.log


class GitlabModelRun(GitlabRun):
    def __init__(
        self, project: ProjectTest, version: str, changes: Changes, executor: Shell
    ) -> None:
        super().__init__(project, version, changes, ONE_JOB)
        self.executor = executor
        variables = self.job["variables"] | self.settings
        variables.update(
            CI_JOB_ID=f"{self.id}1",
            PATH=self.variables["PATH"],
            TMPDIR=str(self.folder),
        )
        lines = self.job.get("before_script", []) + self.job["script"]

        self.script = self.folder / "script"
        self.script.write_text(script_of(variables, lines, executor))
        with self.script.open() as script:
            self.start(*executor.command(self.script), cwd=self.workspace, stdin=script)

    def cancel(self) -> None:
        self.executor.cancel(self.process, self.script)

    def is_green(self) -> bool:
        is_green = super().is_green() or self.is_skipped()
        if isinstance(self.executor, Su):
            wait_for(
                "the end of the processes that outlive su", lambda: not self.leftovers()
            )
        return is_green

    def is_skipped(self) -> bool:
        return self.process.returncode == self.job["allow_failure"]["exit_codes"]
