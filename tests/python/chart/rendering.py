"""Renders the Helm chart for its tests."""

import json
import os
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

import yaml
from manual.examples import shown_commands
from processes import binary
from support.commands import run
from support.paths import ROOT

CHART = ROOT / "packaging" / "helm" / "ticketlock"
NOTES = 'kind: Notes\ntext: {{ include "ticketlock/templates/NOTES.txt" . | toJson }}\n'
POD_NAME_LABEL = "statefulset.kubernetes.io/pod-name"
Tree = dict[str, Any]

IMAGE: Tree = {"image": {"repository": "registry.example/ticketlock"}}
SECURE: Tree = {**IMAGE, "tls": {"secret": "server"}, "access": {"secret": "access"}}
MONITORING: Tree = {
    name: {"enabled": True}
    for name in ("serviceMonitor", "prometheusRule", "dashboard")
}


def example(marker: str) -> str:
    """Returns the only block of code in the chart's manual that contains `marker`."""
    pages = (ROOT / "docs/operate").glob("kubernetes*.md")
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    blocks: list[str] = re.findall(r"```\w+\n(.*?)```", text, re.DOTALL)
    (block,) = (it for it in blocks if marker in it)
    return block


def create_files(folder: Path) -> str:
    """Runs the first commands of the guide in a folder, and returns their messages."""
    commands = [it.command for it in shown_commands(example("$ ticketlock init"))]
    path = f"{Path(binary('TICKETLOCK_BIN')).parent}:{os.environ['PATH']}"
    script = "\n".join(commands)
    return run("sh", "-ec", script, cwd=folder, env={"PATH": path}).stderr


def helm(*arguments: str | Path, values: Tree, status: int = 0) -> str:
    """Returns the output, or the errors if Helm is expected to fail."""
    done = run(
        binary("HELM_BIN"),
        *arguments,
        "--values=-",
        stdin=json.dumps(values),
        status=status,
    )
    return done.stderr if status else done.stdout


class Release:
    """The rendered chart. `objects` contains the objects by their kind, except those in `pod_services`."""

    def __init__(
        self,
        values: Tree,
        name: str = "locks",
        namespace: str = "apps",
        chart: Path = CHART,
        version: str = "1.37",
    ) -> None:
        # Only `helm install` prints the notes, but in Helm 3 even its dry run contacts a cluster. So a copy renders them as an object.
        with tempfile.TemporaryDirectory(prefix="ticketlock-chart-") as folder:
            copy = Path(shutil.copytree(chart, Path(folder, "ticketlock")))
            (copy / "templates/notes.yaml").write_text(NOTES, encoding="utf-8")
            output = helm(
                "template",
                name,
                copy,
                f"--namespace={namespace}",
                f"--kube-version={version}.0",
                values=values,
            )
        self.objects: dict[str, Tree] = {}
        # By the name of the pod that each one selects.
        self.pod_services: dict[str, Tree] = {}
        for found in filter(None, yaml.safe_load_all(output)):
            if pod := found.get("spec", {}).get("selector", {}).get(POD_NAME_LABEL):
                self.pod_services[pod] = found
            else:
                self.objects[found["kind"]] = found
        self.notes: str = self.objects.pop("Notes")["text"]
        self.stateful_set: Tree = self.objects["StatefulSet"]["spec"]
        self.pod: Tree = self.stateful_set["template"]["spec"]
        self.container: Tree = self.pod["containers"][0]
