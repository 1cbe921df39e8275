"""Root's commands on a machine with the package: the renewal of the certificate, and `join` for a service account."""

import re
import shutil
import signal
import tempfile
import unittest
from pathlib import Path

from processes import Child, binary, free_port
from support.clocks import Clock
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

DAY_SECONDS = 24 * 60 * 60
ACCOUNTS = {"root": 0, "www-data": 33, "ticketlock": 900}
UNIT = (ROOT / "packaging/ticketlock-renew.service").read_text()
(RENEW,) = re.findall(r"ExecStart=/usr/bin/ticketlock (.*)", UNIT)


class MachineTest(unittest.TestCase):
    """The commands see a folder of the test as `/etc`, and share a wall clock that the test sets."""

    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root.chmod(0o755)
        self.program = shutil.copy(binary("TICKETLOCK_BIN"), self.root)
        self.clock = Clock(self.root, 0, wall_only=True)
        self.folder = self.root / "etc/ticketlock"
        self.folder.mkdir(parents=True)
        entries = [
            f"{name}:x:{number}:{number}::{self.root}/home:/bin/false\n"
            for name, number in ACCOUNTS.items()
        ]
        (self.root / "etc/passwd").write_text("".join(entries))

        # The machine's own `systemctl` would reach its real service manager.
        self.systemctl = self.root / "bin/systemctl"
        self.systemctl.parent.mkdir()
        self.systemctl.write_text('#!/bin/sh\necho "$@" >>"$0.calls"\n')
        self.systemctl.chmod(0o755)

        address = f"127.0.0.1:{free_port()}"
        self.run_as("root", f"init {address}")
        self.jobs = self.run_as("root", "invite jobs --prefix jobs/")
        self.web = self.run_as("root", "invite web --prefix web/")
        serve = f"serve --config /etc/ticketlock.toml --listen {address} --http off --store memory:"
        self.server = self.enterContext(Child(*self.command("ticketlock", serve)))
        self.server.expect("listening grpc=")
        self.run_as("root", "join", stdin=self.jobs)

    def command(self, account: str, line: str) -> list[str]:
        script = 'mount --bind "$0/etc" /etc; umask 077; unset HOME; PATH=$0/bin:$PATH; exec "$@"'
        on_machine = ["unshare", "--mount", "sh", "-ec", script, str(self.root)]
        number = ACCOUNTS[account]
        as_account = [
            "setpriv",
            f"--reuid={number}",
            f"--regid={number}",
            "--clear-groups",
        ]
        return [
            *on_machine,
            *as_account,
            *self.clock.prefix,
            str(self.program),
            *line.split(),
        ]

    def run_as(self, account: str, line: str, stdin: str = "", status: int = 0) -> str:
        return run(
            *self.command(account, line), stdin=stdin, status=status, merge_stderr=True
        ).stdout

    def contents(self) -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in self.folder.glob("*.*")}

    def owners_and_modes(self) -> str:
        return run(
            "stat", "--format=%n %u %g %a", self.folder, *sorted(self.folder.iterdir())
        ).stdout

    def wait_for_warning(self, text: str) -> None:
        wait_for(text, lambda: text in self.run_as("root", "health"))

    def wait_for_no_warning(self) -> None:
        wait_for("no warning", lambda: "WARNING" not in self.run_as("root", "health"))

    def test_only_setting_up_the_service_enables_it(self) -> None:
        self.run_as("root", "init --renew")
        self.run_as("root", f"init --dir {self.root}/own localhost")
        calls = self.systemctl.with_suffix(".calls").read_text()
        self.assertEqual(calls, "enable ticketlock.service\n")

        self.systemctl.write_text("#!/bin/sh\necho no such unit >&2; exit 1\n")
        output = self.run_as("root", "init 127.0.0.1")
        self.assertRegex(output, "no such unit.*sudo systemctl enable ticketlock")

    def test_the_new_store_belongs_to_the_owner_of_the_directory(self) -> None:
        folder = self.root / "person"
        folder.mkdir()
        shutil.chown(folder, 1234, 1234)
        self.run_as("root", f"init --dir {folder} localhost")
        store = folder / "store"
        owners = {path.stat().st_uid for path in (store, *store.iterdir())}
        self.assertEqual(owners, {1234})

    def test_a_holder_keeps_its_lock_through_the_renewal(self) -> None:
        for name, mode in (".", 0o750), ("access.toml", 0o600), ("server.pem", 0o400):
            shutil.chown(
                self.folder / name, ACCOUNTS["ticketlock"], ACCOUNTS["www-data"]
            )
            (self.folder / name).chmod(mode)
        contents = self.contents()
        owners_and_modes = self.owners_and_modes()
        self.clock.set_offset(700 * DAY_SECONDS)
        self.run_as("root", RENEW)
        self.assertEqual(self.contents(), contents)

        self.clock.set_offset(815 * DAY_SECONDS)
        self.wait_for_warning("init --renew")
        end = self.root / "end"
        job = f"echo started; until test -e {end}; do sleep 0.1; done"
        holder = self.enterContext(Child(*self.command("root", "lock jobs/a -c"), job))
        holder.expect("started")
        self.run_as("root", RENEW)
        self.wait_for_no_warning()
        self.assertEqual(self.owners_and_modes(), owners_and_modes)

        self.clock.set_offset(900 * DAY_SECONDS)
        self.run_as("root", "lock jobs/a --no-wait true", status=75)
        end.touch()
        wait_for("the end of the job", lambda: holder.process.poll() is not None)
        self.assertEqual(holder.stop(), 0)

    def test_errors_name_the_clock_or_the_renewal(self) -> None:
        self.clock.set_offset(-3 * DAY_SECONDS)
        self.assertIn("clock", self.run_as("root", "join", self.jobs, status=69))

        self.clock.set_offset(900 * DAY_SECONDS)
        for line, status in ("join", 69), ("health", 69), ("invite jobs", 1):
            self.assertIn("init --renew", self.run_as("root", line, self.jobs, status))

        (self.root / "etc/ticketlock.toml").write_text("tls-cert = '/etc/own.pem'")
        self.assertIn("nothing was changed", self.run_as("root", RENEW))

    def test_health_warns_of_files_that_were_not_reloaded(self) -> None:
        files = [self.folder / "access.toml", self.folder / "server.key"]
        for file in files:
            file.chmod(0o600)
        self.wait_for_warning("failed to reload its access file and its certificate")
        self.server.process.send_signal(signal.SIGHUP)
        self.wait_for_warning("and its configuration")

        for file in files:
            file.chmod(0o640)
        self.server.process.send_signal(signal.SIGHUP)
        self.wait_for_no_warning()

    def test_root_joins_for_an_account_without_a_home(self) -> None:
        self.assertIn(
            "join --user www-data", self.run_as("www-data", "ls web/", status=64)
        )
        self.assertIn(
            "join --user", self.run_as("www-data", "join", self.web, status=1)
        )

        contents = self.contents()
        self.run_as("root", "join --user www-data", self.web)
        self.assertEqual(self.contents(), contents)
        self.run_as("www-data", "lock web/a true")
        self.run_as("www-data", "lock jobs/a true", status=77)
        self.run_as("root", "lock jobs/a true")
        token = "--token-file /etc/ticketlock/users/www-data/client.token"
        self.run_as("ticketlock", f"lock web/a {token} true", status=64)

        self.assertIn(
            "--replace",
            self.run_as("root", "join --user www-data", self.jobs, status=1),
        )
        self.run_as("root", "join --user www-data --replace", self.jobs)
        self.run_as("www-data", "lock jobs/a true")

    def test_a_join_that_would_have_no_effect_fails(self) -> None:
        join = "join --user www-data"
        self.assertIn(
            "does not exist on this host",
            self.run_as("root", "join --user ../x", status=64),
        )
        self.assertIn("use sudo", self.run_as("ticketlock", join, status=1))
        self.folder.chmod(0o750)
        self.assertIn("cannot access directory", self.run_as("root", join, status=1))

        run(
            "install",
            "-D",
            "/dev/null",
            self.root / "home/.config/ticketlock/client.toml",
        )
        self.assertIn("would take precedence", self.run_as("root", join, status=1))
        self.assertFalse((self.folder / "users").exists())
