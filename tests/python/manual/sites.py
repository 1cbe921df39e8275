"""The two servers of the manual: the local one of the first steps, and the one that a team sets up with `init`.

Each has a network and an /etc of its own, so the examples keep their ports, host names and paths. Only the service account needs root.
"""

import os
import re
import shlex
import socket
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from processes import Child, binary
from support.commands import run
from support.paths import ROOT, TARGET

HOST = "locks.example.com"
SERVICE_ACCOUNT = "www-data"
OPERATORS = ["ann", "bob"]
USERS = f"""root:x:0:0::/root:/bin/sh
{SERVICE_ACCOUNT}:x:33:33::/nonexistent:/usr/sbin/nologin
postgres:x:1000:1000::/nonexistent:/bin/sh
ann:x:1001:1001::/home/ann:/bin/sh
bob:x:1002:1002::/home/bob:/bin/sh
"""
AS_OPERATOR = """#!/bin/sh
name=${{OPERATOR:-ann}}
unset TICKETLOCK_INVITATION TICKETLOCK_ENDPOINT TICKETLOCK_CA TICKETLOCK_TOKEN_FILE
HOME={homes}/$name USER=$name exec unshare --map-user="$name" {program} "$@"
"""
# The guides tell their readers to run these subcommands as an operator.
BY_ROLE = """#!/bin/sh
case $1 in
  cancel | extend | force-unlock | forget | freeze | freezes | hold | pool | promote | release | revoke | thaw) exec as-operator "$@" ;;
  *) exec {program} "$@" ;;
esac
"""


class LocalSite:
    """`ticketlock serve` without settings. It runs until `cleanup` is closed."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.files = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.files.chmod(0o755)
        self.folder = self.files / "work"
        self.folder.mkdir()
        self.program = Path(binary("TICKETLOCK_BIN"))
        path = [
            self.files / "bin",
            self.program.parent,
            Path(sys.executable).parent,
            TARGET / "tools/bin",
            os.environ["PATH"],
        ]
        self.variables = {
            "PATH": os.pathsep.join(map(str, path)),
            "HOME": str(self.folder),
            "PYTHONDONTWRITEBYTECODE": "1",
        }

        self.create_namespaces()
        self.replace_etc()
        self.set_up_server()

    def shell(self, script: str) -> list[str]:
        """Returns the command that runs a script on this site, in `folder`. It needs `variables`."""
        return [
            "nsenter",
            f"--target={self.keeper.process.pid}",
            *"--user --net --mount --preserve-credentials".split(),
            *["env", f"--chdir={self.folder}"],
            *["bash", "-c", script],
        ]

    def run(self, script: str, stdin: str | None = None) -> str:
        """Returns the standard output of a script that has to succeed."""
        return run(*self.shell(script), env=self.variables, stdin=stdin).stdout

    def serve(self, command: str) -> None:
        server = Child(*self.shell(f"exec {command}"), env=self.variables)
        self.server = self.cleanup.enter_context(server)
        self.server.expect("listening")

    def start_server(self) -> None:
        self.serve("ticketlock serve")

    def set_up_server(self) -> None:
        self.start_server()

    def create_namespaces(self) -> None:
        """A process of their own keeps them while no server runs."""
        unshare = "unshare --user --net --mount".split()
        keeper = Child(*unshare, "sh", "-c", "echo created; exec sleep infinity")
        self.keeper = self.cleanup.enter_context(keeper)
        self.keeper.expect("created")

        # Only root may map other users than itself.
        count = 65536 if os.geteuid() == 0 else 1
        process = Path(f"/proc/{self.keeper.process.pid}")
        (process / "setgroups").write_text("allow" if count > 1 else "deny")
        (process / "uid_map").write_text(f"0 {os.geteuid()} {count}")
        (process / "gid_map").write_text(f"0 {os.getegid()} {count}")
        self.run("ip link set lo up")

    def replace_etc(self) -> None:
        """The new folder has links to the machine's files, except for its hosts, its users, and its settings of Ticketlock."""
        own = self.files / "etc"
        original = self.files / "original-etc"
        own.mkdir()
        original.mkdir()
        names = f"localhost {HOST} {socket.gethostname()}"
        (own / "hosts").write_text(f"127.0.0.1 {names}\n")
        (own / "passwd").write_text(USERS)
        for name in os.listdir("/etc"):
            if not name.startswith("ticketlock") and not (own / name).exists():
                (own / name).symlink_to(original / name)
        # Some links in /etc are relative.
        (self.files / "usr").symlink_to("/usr")
        self.run("mount --rbind /etc ../original-etc && mount --bind ../etc /etc")


class TeamSite(LocalSite):
    """The server of docs/start/server.md, with TLS, and a machine on which root has joined with that page's invitation.

    Scripts have the variables of `join`. Two operators have joined, too: `as-operator` is the `ticketlock` of ann, or that of bob with
    `OPERATOR=bob`. Plain `ticketlock` hands the operators' subcommands over to it.
    """

    def set_up_server(self) -> None:
        for name in "bin", "locks", "server", *OPERATORS:
            (self.files / name).mkdir()
        self.add_command("as-operator", AS_OPERATOR)
        self.add_command("ticketlock", BY_ROLE)

        guide = (ROOT / "docs/start/server.md").read_text()
        init, invite = re.findall(r"\$ sudo ticketlock ((?:init|invite) .*)", guide)
        self.administer(init)
        self.invitation = self.administer(invite)
        invitations = {
            name: self.administer(f"invite {name} --operator") for name in OPERATORS
        }
        self.start_server()

        for name, invitation in invitations.items():
            self.run(f"OPERATOR={name} as-operator join", stdin=invitation)
        self.run("ticketlock join", stdin=self.invitation)
        loaded = self.run("set -a; . /etc/ticketlock/client.env; env")
        self.variables.update(re.findall(r"(?m)^(TICKETLOCK_\w+)=(.*)", loaded))

    def add_command(self, name: str, template: str) -> None:
        script = template.format(
            program=shlex.quote(str(self.program)), homes=shlex.quote(str(self.files))
        )
        # A file that this process writes could still be open in a child of another thread, and would then not be executable.
        self.run(f"cat >../bin/{name} && chmod +x ../bin/{name}", stdin=script)

    def on_server(self, arguments: str) -> str:
        """Only these commands see the server's folder. Its socket would let all others act without an access token."""
        script = f"mount --bind ../server ../locks; exec ticketlock {arguments}"
        return f'env -i PATH="$PATH" unshare --mount sh -ec {shlex.quote(script)}'

    def administer(self, arguments: str) -> str:
        """Runs `init` or `invite`."""
        return self.run(self.on_server(f"{arguments} --dir ../locks"))

    def start_server(self) -> None:
        self.serve(self.on_server("serve --config ../locks/ticketlock.toml"))

    def become_runner(self, invite: str) -> None:
        """Replaces the files and variables of `join` by a new invitation in a variable, as in CI."""
        self.run("rm /etc/ticketlock/client*")
        for name in "ENDPOINT", "CA", "TOKEN_FILE":
            del self.variables[f"TICKETLOCK_{name}"]

        # A running server would take some seconds to notice the invitation.
        self.server.stop()
        self.variables["TICKETLOCK_INVITATION"] = self.administer(invite).strip()
        self.start_server()

    def join_for_service_account(self) -> None:
        self.run(f"ticketlock join --user {SERVICE_ACCOUNT}", stdin=self.invitation)


def as_service_account(command: str) -> str:
    """Returns a script that starts a program as a systemd unit with `User` and `EnvironmentFile` does."""
    account = f"setpriv --reuid={SERVICE_ACCOUNT} --regid=33 --clear-groups"
    # The clone and the tools can be in a folder that only root may enter. So only the first step has the account's own rights.
    reads_all = "--securebits=+no_setuid_fixup --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    return f"""set -ae; unset HOME "${{!TICKETLOCK_@}}"
        . /etc/ticketlock/users/{SERVICE_ACCOUNT}/client.env
        {account} cat "$TICKETLOCK_CA" "$TICKETLOCK_TOKEN_FILE" >/dev/null
        exec {account} {reads_all} env {command}"""
