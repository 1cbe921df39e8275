"""Each Docker can build the image, and a container on a folder of another user names the remedy."""

import re
import tempfile
import unittest
from pathlib import Path

from manual.examples import blocks
from processes import Child
from support.commands import run
from support.containers import (
    DEFAULT_ARGUMENTS,
    INSECURE,
    USER,
    Image,
    enter_new_network,
)
from support.paths import ROOT

# The classic builder only knows the options --from and --chown, and neither here-documents nor another syntax.
NEEDS_BUILDKIT = (
    r"(?mi)^#\s*syntax\s*=.*"
    r"|^(?:RUN|COPY|ADD)\b(?:\s+--(?:from|chown)=\S+)*\s+--(?!from=|chown=).*"
    r"|<<-?['\"]?\w.*"
)
REMEDY = f"sudo chown -R {USER} ./data"


class BuilderTest(unittest.TestCase):
    def test_no_instruction_needs_buildkit(self) -> None:
        texts = blocks("docs/reference/packages.md", "dockerfile")
        for file in "Dockerfile", ".devcontainer/Dockerfile":
            texts.append((ROOT / file).read_text())
        for text in texts:
            self.assertEqual(re.findall(NEEDS_BUILDKIT, text), [])

    def test_no_instruction_needs_bash(self) -> None:
        """By default, Podman ignores SHELL, and sh does not expand braces."""
        self.assertNotRegex(
            (ROOT / "Dockerfile").read_text(), r"(?m)^SHELL|\{\S*,\S*\}"
        )


class VolumeTest(unittest.TestCase):
    def setUp(self) -> None:
        enter_new_network()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        image = Image(folder, [])
        self.container = image.command("data", **INSECURE)
        self.volume = image.volumes / "data"

    def test_a_folder_of_another_user_names_the_command_that_helps(self) -> None:
        """Docker creates a missing folder for root. A user's own folder is refused even if everybody may write there."""
        for owner, mode in (0, 0o755), (1000, 0o700), (1000, 0o777):
            run("chown", str(owner), self.volume)
            self.volume.chmod(mode)
            message = run(*self.container, *DEFAULT_ARGUMENTS, status=78).stderr
            self.assertIn(f"is owned by UID {owner} but", message)
            self.assertIn(REMEDY, message)

        run(*REMEDY.removeprefix("sudo ").split(), cwd=self.volume.parent)
        with Child(*self.container, *DEFAULT_ARGUMENTS) as server:
            server.expect("listening grpc=")

    def test_init_names_it_too(self) -> None:
        run("chown", "0", self.volume)
        self.volume.chmod(0o755)
        init = ["init", "--dir=/data/setup", "locks.example.com"]
        self.assertIn(REMEDY, run(*self.container, *init, status=1).stderr)

    def test_a_usable_volume_is_not_blamed_for_another_error(self) -> None:
        """Kubernetes leaves a volume to root, and lets the pod's group write there."""
        wrong = [*DEFAULT_ARGUMENTS, "--access=/missing.toml"]
        self.assertNotIn("chown", run(*self.container, *wrong, status=78).stderr)

        run("chown", "0", self.volume)
        self.volume.chmod(0o770)
        self.assertNotIn("chown", run(*self.container, *wrong, status=78).stderr)
