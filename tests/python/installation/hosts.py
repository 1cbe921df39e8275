"""Boots hosts for the tests of the packages. Each is a minimal Debian system with systemd, in a network that only these hosts share."""

import os
import re
import shlex
import subprocess
import tempfile
import unittest
from pathlib import Path

from manual.examples import Terminal, check_output, shown_commands
from processes import Child
from support.commands import run
from support.paths import ROOT, TARGET

PACKAGES = TARGET / "package"
DEBIAN_PACKAGES = f"'{PACKAGES}'/*_amd64.deb"
# The languages of the blocks that `Account.follow` runs.
SHELL = "(?:sh|console)"


def shell(script: str, *prefix: str, folder: Path = ROOT) -> str:
    done = run(*prefix, "bash", "-ec", script, cwd=folder, timeout_seconds=300)
    return done.stdout + done.stderr


def invitations(output: str) -> list[str]:
    return re.findall(r"(?m)^tli1_\S+$", output)


def with_input(script: str, line: str) -> str:
    """Returns a script that gets this line on its standard input."""
    return f"{{\n{script}\n}} <<<{shlex.quote(line)}"


def without_ids(output: str) -> str:
    """Hides the ids of invitations, which are random, and which of two servers is active."""
    return re.sub(r"(?m)^[0-9a-f]{8}\b|\blocks[12]\b", "ID", output)


class Host:
    """A running system with the address 192.0.2.NUMBER. `system` is a folder that scripts/prepare.sh has created."""

    def __init__(self, test: HostsTest, number: int, system: str = "debian") -> None:
        self.root, network = (
            test.folder / f"host{number}",
            test.new_network(f"host{number}"),
        )
        shell(f"""cp -a '{TARGET}/tools/{system}' {self.root}
            ip -n {test.switch} link add port{number} type veth peer eth0 netns {network}
            ip -n {test.switch} link set port{number} master switch up
            ip -n {network} address add 192.0.2.{number}/24 dev eth0; ip -n {network} link set eth0 up; ip -n {network} link set lo up""")
        (self.root / "etc/hostname").write_text(f"host{number}\n")
        (self.root / "etc/hosts").write_text(f"127.0.0.1 localhost host{number}\n")
        options = [
            "--boot",
            "--register=no",
            "--keep-unit",
            "--resolv-conf=off",
            f"--network-namespace-path=/run/netns/{network}",
        ]
        # Each systemd needs its own control group. Depending on the machine, it uses one hierarchy or two.
        mounts = re.findall(
            r" (\S+) (?:cgroup2 |cgroup \S*name=systemd)",
            Path("/proc/mounts").read_text(),
        )
        groups = " ".join(f"{mount}/{network}" for mount in mounts)
        shell(f"mkdir {groups}")
        test.addCleanup(shell, f"find {groups} -type d -delete")
        script = f'for group in {groups}; do echo $$ >$group/cgroup.procs; done; exec systemd-nspawn "$@"'
        machine = test.enterContext(
            Child(
                "sh",
                "-ec",
                script,
                "sh",
                *options,
                "-D",
                self.root,
                stdin=subprocess.DEVNULL,
            )
        )
        machine.expect("Reached target.*Multi-User")
        init = shell(f"pgrep --parent {machine.process.pid}").strip()
        # The start of a command line that runs a program on this host.
        self.enter = [
            "nsenter",
            "--all",
            "--target",
            init,
            "env",
            "-i",
            "PATH=/usr/sbin:/usr/bin",
        ]
        self.run("systemctl stop cron")

    def run(self, script: str) -> str:
        return shell(f"cd /root\n{script}", *self.enter)


class Account:
    """A user of a host, who runs commands in the home directory."""

    def __init__(self, test: unittest.TestCase, host: Host, user: str) -> None:
        self.test = test
        ids = [f"--reuid={user}", f"--regid={user}", "--init-groups"]
        self.enter = [*host.enter, "setpriv", *ids, "--reset-env"]

    def type(self, script: str) -> str:
        """Runs commands that have to succeed."""
        return shell(f"set -o pipefail; cd\n{script}", *self.enter)

    def follow(self, block: str, pasted: str = "") -> str:
        """Runs a block of the manual with this input. If the block shows output, the commands have to print that."""
        commands = shown_commands(block)
        if not commands:
            return self.type(with_input(block, pasted))

        printed = ""
        for command, shown in commands:
            output = self.type(f"{with_input(command, pasted)} 2>&1")
            check_output(without_ids(shown), without_ids(output))
            printed += output
        return printed

    def fail(self, status: int, command: str) -> str:
        return self.type(f"status=0; {command} || status=$?; test $status = {status}")

    def start(self, script: str) -> Job:
        command = [*self.enter, "bash", "-ec", f"cd\n{script}"]
        job = self.test.enterContext(
            Job(*command, stdin=subprocess.PIPE, start_new_session=True)
        )
        assert job.process.stdin is not None
        self.test.addCleanup(job.process.stdin.close)
        return job


class Job(Terminal):
    """A script that runs in a further terminal."""

    def press_enter(self) -> None:
        print(file=self.process.stdin, flush=True)

    def expect_status(self, expected: int) -> str:
        """Waits for the end, and returns the output."""
        status, output = self.finish()
        assert status == expected, f"status {status} instead of {expected}\n{output}"
        return output


class HostsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.switch = self.new_network("switch")
        shell(f"ip -n {self.switch} link add switch up type bridge")

    def new_network(self, name: str) -> str:
        name = f"ticketlock-{os.getpid()}-{name}"
        shell(f"ip netns add {name}")
        self.addCleanup(shell, f"ip netns delete {name}")
        return name
