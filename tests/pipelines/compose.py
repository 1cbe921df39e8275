"""Docker Compose accepts our files, and can start the demo without its load. Reading them needs no engine."""

import json
import tempfile
import unittest
from pathlib import Path

from manual.examples import blocks
from support.commands import run
from support.paths import ROOT


def services(folder: str, *selected: str) -> set[str]:
    """Returns the services that `docker compose up` starts with these arguments."""
    done = run(
        "docker-compose", "config", "--format=json", *selected, cwd=ROOT / folder
    )
    assert not done.stderr, done.stderr
    return set(json.loads(done.stdout)["services"])


class ComposeTest(unittest.TestCase):
    def test_the_load_of_the_demo_can_be_left_out(self) -> None:
        servers = {"ticketlock", "prometheus", "grafana"}
        self.assertEqual(services("grafana"), servers | {"busy", "calm", "job"})
        self.assertEqual(services("grafana", "grafana"), servers)

    def test_the_cluster_example_is_valid(self) -> None:
        self.assertIn("ticketlock2", services("examples/cluster"))

    def test_the_example_of_the_docker_guide_is_valid(self) -> None:
        (example,) = blocks("docs/start/docker.md", "yaml")
        folder = self.enterContext(tempfile.TemporaryDirectory())
        Path(folder, "compose.yaml").write_text(example)
        self.assertEqual(services(folder, "worker"), {"locks", "worker"})
