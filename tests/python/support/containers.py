"""Runs the commands of our image without an engine: in a root folder with only the program, and with the Dockerfile's settings."""

import ctypes
import json
import re
from pathlib import Path

from processes import Child, binary

from support.commands import run
from support.paths import ROOT

CLONE_NEWNET = 0x4000_0000


def instructions(pattern: str, tree: Path = ROOT) -> list[str]:
    """Returns the rest of each line of the Dockerfile that begins with the pattern."""
    return re.findall(rf"(?m)^{pattern} (.*)", (tree / "Dockerfile").read_text())


VARIABLES = instructions("ENV")
(USER,) = instructions("USER")
DEFAULT_ARGUMENTS = json.loads(*instructions("CMD"))
# The variables with which the default command starts without TLS and authentication.
INSECURE = {"TICKETLOCK_INSECURE": "true"}
PROGRAM, *HEALTH = json.loads(*instructions("HEALTHCHECK .* CMD"))


def address_warnings(log: str) -> list[str]:
    """Returns the start of each warning about the image's listen addresses."""
    return re.findall(r"listening on loopback only|TICKETLOCK_\w+ is ignored", log)


def final_log(server: Child) -> str:
    """Stops a server and returns its log, whose lines can arrive after `listening`."""
    assert server.stop() == 0, server.seen
    server.expect("stopped")
    return "\n".join(server.seen)


def install_program(root: Path, release: Path | None = None) -> None:
    program = release / "ticketlock" if release else binary("TICKETLOCK_BIN")
    libraries = re.findall(r"/\S+", run("ldd", program).stdout)
    run("cp", "--parents", *libraries, root)
    # The loader needs its cache for a library outside of the standard directories.
    run("cp", "--parents", "/etc/ld.so.cache", root)
    run("install", "-D", program, f"{root}{PROGRAM}")


def enter_new_network() -> None:
    """Gives this thread and its later children a network of their own, in which the usual ports are free."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "this test needs root"
    run("ip", "link", "set", "lo", "up")


def with_mounts(*mounts: str) -> list[str]:
    """Returns the start of a command that alone sees these mounts. Each one has the arguments for `mount`."""
    script = "".join(f"mount {mount}; " for mount in mounts) + 'exec "$@"'
    return ["unshare", "--mount", "sh", "-ec", script, "sh"]


class Image:
    """Its containers are read-only, run as the image's user, and find each of `hosts` at the loopback address.

    With `release`, the image has the program and the Dockerfile of that tree.
    """

    def __init__(
        self, folder: Path, hosts: list[str], release: Path | None = None
    ) -> None:
        self.variables = instructions("ENV", release or ROOT)
        self.volumes = folder / "volumes"
        self.root = folder / "root"
        for name in "data", "dev", "etc", "proc":
            (self.root / name).mkdir(parents=True)
        install_program(self.root, release)
        (self.root / "dev/null").touch()
        (self.root / "etc/passwd").write_text(f"ticketlock:x:{USER}::/nonexistent:\n")
        self.hosts = self.root / "etc/hosts"
        self.set_hosts(hosts)

    def set_hosts(self, hosts: list[str]) -> None:
        self.hosts.write_text(f"127.0.0.1 localhost {' '.join(hosts)}\n")

    def command(self, volume: str, **variables: str) -> list[str]:
        """Returns the entry point of a container, to which the caller adds the arguments."""
        data = self.volumes / volume
        data.mkdir(mode=0o700, parents=True, exist_ok=True)
        run("chown", USER, data)

        mounts = with_mounts(
            f"--bind --read-only {self.root} {self.root}",
            f"--bind {data} {self.root}/data",
            f"--bind /dev/null {self.root}/dev/null",
            f"--types proc proc {self.root}/proc",
        )
        assignments = [f"{name}={value}" for name, value in variables.items()]
        environment = ["env", "-i", "HOME=/nonexistent", *self.variables, *assignments]
        chroot = ["/usr/sbin/chroot", f"--userspec={USER}", str(self.root)]
        return [*mounts, *environment, *chroot, PROGRAM]
