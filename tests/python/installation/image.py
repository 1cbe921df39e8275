"""Builds the Dockerfile with the defaults of Buildah, which are those of Podman, and takes a lock in the image.

It needs no engine and no registry of images: a minimal Debian system with this machine's toolchain stands in for Rust's image.
"""

import json
import shutil
import tempfile
import unittest
from pathlib import Path

from processes import Child
from support.commands import run
from support.containers import (
    HEALTH,
    PROGRAM,
    enter_new_network,
    instructions,
    with_mounts,
)
from support.paths import ROOT
from support.pauses import wait_for

from installation.release_files import contents, only_file

BUILD_SECONDS = 2 * 3600
AUTHORITIES = "etc/ssl/certs/ca-certificates.crt"
# The files below /usr/share that the licences require, each with a part of its text.
NOTICES = {
    "doc/ticketlock/LICENSE": "Apache License",
    "doc/ticketlock/NOTICES.txt": "tikv-jemalloc-sys jemalloc/COPYING",
    "doc/debian-packages.txt": "libc6",
    "doc/libc6/copyright": "GNU C Library",
    "doc/libgcc-s1/copyright": "GCC Runtime Library Exception",
    "doc/ca-certificates/copyright": "Mozilla",
    "common-licenses/LGPL-2.1": "LESSER GENERAL PUBLIC LICENSE",
}


class ImageTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def buildah(self, *arguments: str | Path) -> str:
        storage = [
            "--storage-driver=vfs",
            f"--root={self.folder}/storage",
            f"--runroot={self.folder}/run",
        ]
        done = run("buildah", *storage, *arguments, timeout_seconds=BUILD_SECONDS)
        return done.stdout.strip()

    def build_base(self, packages: str) -> None:
        container = self.buildah("from", "scratch")
        root = Path(self.buildah("mount", container))
        options = ["--variant=minbase", f"--include={packages}"]
        run("debootstrap", *options, "bookworm", root, timeout_seconds=BUILD_SECONDS)
        # The network may need further authorities, such as that of a proxy.
        shutil.copy(f"/{AUTHORITIES}", root / AUTHORITIES)

        path = "--env=PATH=/toolchain/bin:/usr/sbin:/usr/bin"
        self.buildah("config", path, "--env=CARGO_HOME=/usr/local/cargo", container)
        name = instructions("FROM")[0].removesuffix(" AS build")
        self.buildah("commit", "--rm", container, name)

    def build(self, context: Path, *options: str) -> Path:
        """Returns the image's root folder."""
        offline = ["--pull-never", "--isolation=chroot"]
        names = [f"--file={ROOT}/Dockerfile", "--tag=ticketlock"]
        self.buildah("build", *offline, *names, *options, context)
        container = self.buildah("from", "--pull-never", "ticketlock")
        return Path(self.buildah("mount", container))

    def check_files(self, root: Path) -> None:
        self.assertIn("BEGIN CERTIFICATE", (root / AUTHORITIES).read_text())
        for name, text in NOTICES.items():
            content = (root / "usr/share" / name).read_text(errors="replace")
            self.assertTrue(text in content, name)

    def check_serves_a_lock(self, root: Path) -> None:
        """Runs the image as its user, who can only write to its volume."""
        description = json.loads(self.buildah("inspect", "--type=image", "ticketlock"))
        config = description["OCIv1"]["config"]
        (volume,) = config["Volumes"]
        mounts = with_mounts(
            f"--bind {root}{volume} {root}{volume}",
            f"--rbind {root} {root}",
            f"-o remount,bind,ro {root}",
        )
        chroot = ["/usr/sbin/chroot", f"--userspec={config['User']}", root]
        environment = [*mounts, "env", "-i", *config["Env"]]
        program = [*chroot, *config["Entrypoint"]]
        command = [*environment, *program]

        enter_new_network()
        refusal = run(*command, *config["Cmd"], status=78).stderr
        self.assertIn("TICKETLOCK_INSECURE=true", refusal)

        server = self.enterContext(
            Child(*environment, "TICKETLOCK_INSECURE=true", *program, *config["Cmd"])
        )
        server.expect("listening grpc=")
        wait_for("health", lambda: run(*command, *HEALTH, status=None).returncode == 0)
        token = run(*command, "lock", "image/check", "--detach").stdout.strip()
        run(*command, "unlock", "image/check", "--token", token)
        self.assertEqual(server.stop(), 0)


class PackagedTest(ImageTest):
    def test_the_image_has_the_packaged_program_and_serves_a_lock(self) -> None:
        archive = only_file("*-x86_64.tar.gz")
        self.build_base("ca-certificates")
        root = self.build(archive.parent, f"--build-arg=ARCHIVE={archive.name}")

        program = Path(f"{root}{PROGRAM}").read_bytes()
        self.assertTrue(program == contents(archive)["./bin/ticketlock"])
        self.check_files(root)
        self.check_serves_a_lock(root)


class SourceTest(ImageTest):
    def test_the_image_of_a_clone_serves_a_lock(self) -> None:
        toolchain = run("rustc", "--print", "sysroot").stdout.strip()
        self.build_base("ca-certificates,gcc,libc6-dev,make")
        root = self.build(ROOT, f"--volume={toolchain}:/toolchain:ro")

        self.check_files(root)
        self.check_serves_a_lock(root)
