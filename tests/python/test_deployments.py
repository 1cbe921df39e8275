"""The pipelines of docs/deployments.md deploy in order, and release their lock after a failure. Their steps run as in a CI system."""

from collections.abc import Iterator
from typing import Any

import yaml
from manual import ManualTest, blocks


def steps_of(pipeline: dict[str, Any]) -> Iterator[tuple[str, bool, bool]]:
    """Returns each script, whether it only runs after a failure, and whether it only runs with a lock token."""
    for step in pipeline.get("steps", []):
        condition = step.get("if", "")
        yield step["run"], "!success()" in condition, "env.LOCK_TOKEN" in condition
    for job in pipeline.values():
        if "script" in job:
            yield "\n".join(job["script"]), job.get("when") == "on_failure", False


class DeploymentsTest(ManualTest):
    def deploys(self, pipeline: dict[str, Any], number: int, status: int) -> bool:
        """Runs a pipeline whose deployment ends with this status. Returns true if that has started."""
        for name, script in [
            ("migrate.sh", "true"),
            ("deploy.sh", f"echo deploying; exit {status}"),
        ]:
            (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.folder / name).chmod(0o755)
        (self.folder / "lock.env").write_text("")
        variables = {
            "GITHUB_ENV": "lock.env",
            "GITHUB_RUN_NUMBER": str(number),
            "CI_PIPELINE_IID": str(number),
        }
        has_failed, outputs = False, ""
        for script, is_for_failures, needs_token in steps_of(pipeline):
            has_token = bool(
                (self.folder / "lock.env")
                .read_text()
                .strip()
                .removeprefix("LOCK_TOKEN=")
            )
            if is_for_failures == has_failed and (has_token or not needs_token):
                code, output = self.start(
                    f"set -e; . ./lock.env\n{script}", **variables
                ).finish()
                has_failed, outputs = has_failed or code != 0, outputs + output
        is_github = "steps" in pipeline
        self.assertEqual(
            has_failed,
            status != 0 if "deploying" in outputs else not is_github,
            outputs,
        )
        self.output_of("ticketlock lock deploy/web --no-wait true")
        return "deploying" in outputs

    def test_an_older_pipeline_only_runs_after_a_failure(self) -> None:
        pipelines = blocks("docs/deployments.md", "yaml")
        self.assertEqual(len(pipelines), 4)
        for index, text in enumerate(pipelines):
            with self.subTest(text):
                runs = [
                    self.deploys(yaml.safe_load(text), 10 * index + number, status)
                    for number, status in [(5, 1), (4, 0), (3, 0)]
                ]
                self.assertEqual(runs, [True, True, False])
