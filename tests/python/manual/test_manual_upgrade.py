"""Follows the upgrade guide while one client holds a lock and another waits for it.

The old package contains the binary in `RELEASE_BIN`, which tests/released/mixed_versions.py sets. Without it, both packages contain the
current binary. These sites have no systemd, so the tests replace `apt install` with its effect: a new binary and a restart.
installation/packages.py tests that the package has this effect.
"""

import gzip
import os
import re
from pathlib import Path

from processes import Child, binary
from support.commands import run
from support.paths import ROOT
from support.pauses import wait_for

from manual.examples import (
    LocalTest,
    ManualTest,
    blocks,
    check_output,
    shown_commands,
)
from manual.sites import BY_ROLE, TeamSite
from manual.standby_site import ACTIVE, STANDBY, StandbySite

PAGE = "docs/operate/updates.md"
KEY = "jobs/nightly"
NEW = Path(binary("TICKETLOCK_BIN"))
OLD = Path(os.environ.get("RELEASE_BIN", NEW))
ENDPOINTS = {"locks1": ACTIVE, "locks2": STANDBY}

(CHECK_HEALTH,) = blocks(PAGE, "console", "1. Check health")
(TAKE_BACKUP,) = blocks(PAGE, "console", "2. Take a backup")
UPGRADE, *UPGRADE_PAIR = blocks(PAGE, "sh", "3. Upgrade the servers")
CHECK_PAIR, *VERIFY_PAIR = blocks(PAGE, "console", "3. Upgrade the servers")
VERIFY_SERVER, VERIFY_CLIENT = blocks(PAGE, "console", "4. Verify the upgrade")
(DOWNGRADE,) = blocks(PAGE, "sh", "Downgrade")


def installed_by(block: str) -> Path:
    """Returns the binary in the package that a block installs."""
    (directory,) = re.findall(r"apt install .*\./(\w+)/ticketlock_\*\.deb\n", block)
    return {"old": OLD, "new": NEW}[directory]


def version_of(program: Path) -> str:
    return run(program, "--version").stdout.split()[1]


class UpgradeSteps(ManualTest):
    site: TeamSite

    def install(self, program: Path) -> None:
        """Makes `ticketlock` run this binary. Running processes keep theirs."""
        self.site.program = program
        self.site.add_command("ticketlock", BY_ROLE)

    def start_jobs(self) -> None:
        os.mkfifo(self.folder / "wake")
        script = self.folder / "nightly.sh"
        script.write_text("#!/bin/sh\necho started\nread -r line <wake\n")
        script.chmod(0o755)
        self.holder = self.start(f"ticketlock lock {KEY} -- ./nightly.sh")
        self.holder.expect("started")
        self.waiter = self.start(f"ticketlock lock {KEY} -- echo 'my turn'")
        self.assertTrue(self.wait_for_ticket(KEY, self.waiter))
        self.tickets = self.current_tickets()

    def current_tickets(self) -> list[list[str]]:
        """Returns the fencing tokens of the holders and the tickets of the waiters."""
        lock = self.show(KEY)
        return [
            [holder["fencing_token"] for holder in lock["holders"]],
            [waiter["ticket"] for waiter in lock["waiters"]],
        ]

    def finish_jobs(self) -> None:
        """Checks that neither job has lost its lock or its queue position."""
        self.assertEqual(self.current_tickets(), self.tickets)
        self.output_of("echo >wake")
        for job in self.holder, self.waiter:
            status, output = job.finish()
            self.assertEqual(status, 0, output)
        self.assertIn("my turn", self.waiter.seen)


class SingleServerTest(UpgradeSteps):
    def restart_with(self, program: Path) -> None:
        self.install(program)
        self.assertEqual(self.site.server.stop(), 0)
        self.site.start_server()
        self.assertIn(f" {version_of(program)} ", self.output_of("ticketlock health"))

    def check_on_server(self, block: str) -> None:
        for command, shown in shown_commands(block):
            arguments = command.removeprefix("sudo ticketlock ")
            script = self.site.on_server(f"{arguments} --config ../locks/client.toml")
            check_output(shown, self.output_of(script))

    def test_jobs_survive_an_upgrade_and_a_downgrade(self) -> None:
        self.restart_with(OLD)
        self.start_jobs()
        self.check_on_server(CHECK_HEALTH)
        self.check_on_server(TAKE_BACKUP)

        self.restart_with(installed_by(UPGRADE))
        self.check_on_server(VERIFY_SERVER)
        self.check_console(VERIFY_CLIENT)
        self.output_of("ticketlock restore before-upgrade.backup file:restored")

        self.restart_with(installed_by(DOWNGRADE))
        # This block has the commands of the verification, and accepts the old version.
        self.check_on_server(CHECK_HEALTH)
        self.finish_jobs()


class PairSite(StandbySite):
    """Keeps the process of each server in `servers`, by endpoint."""

    def set_up_server(self) -> None:
        self.servers: dict[str, Child] = {}
        super().set_up_server()

    def start_at(self, endpoint: str) -> None:
        super().start_at(endpoint)
        self.servers[endpoint] = self.server


class PairTest(UpgradeSteps):
    site_type = PairSite
    site: PairSite

    def health(self, command: str = "ticketlock health") -> str:
        """Returns the output with the guide's hostnames. On this site, the servers differ only in their ports."""
        _, output = self.start(command).finish()
        for host, endpoint in ENDPOINTS.items():
            output = output.replace(endpoint, f"https://{host}.example.com:8476")
        return output

    def restart_with(self, program: Path, host: str) -> None:
        self.install(program)
        self.assertEqual(self.site.servers[ENDPOINTS[host]].stop(), 0)
        # Without this wait, the restarted server could become active again before the standby does.
        wait_for("an active server", lambda: "SERVING" in self.health())
        self.site.start_at(ENDPOINTS[host])
        standby = f"STANDBY https://{host}.example.com:8476 {version_of(program)} "
        wait_for("the restarted standby", lambda: standby in self.health())

    def check_health(self, block: str) -> None:
        ((command, shown),) = shown_commands(block)
        check_output(shown, self.health(command))

    def test_jobs_survive_a_rolling_upgrade_and_a_rolling_downgrade(self) -> None:
        # This order leaves locks1 active, as in the guide.
        for host in "locks1", "locks2":
            self.restart_with(OLD, host)
        self.start_jobs()
        self.check_health(CHECK_PAIR)

        for install, verify in zip(UPGRADE_PAIR, VERIFY_PAIR, strict=True):
            (host,) = re.findall(r"# On (\w+)", install)
            self.restart_with(installed_by(install), host)
            self.check_health(verify)

        for host in "locks1", "locks2":
            self.restart_with(installed_by(DOWNGRADE), host)
        self.finish_jobs()


class ConversionTest(LocalTest):
    def test_a_store_and_a_backup_of_the_first_release_are_converted(self) -> None:
        samples = ROOT / "tests/released/0.1"
        self.site.server.stop()
        self.output_of("mkdir ticketlock-data")
        run(
            "tar",
            "-xf",
            samples / "stopped.tar.gz",
            "-C",
            self.folder / "ticketlock-data",
        )
        backup = gzip.decompress((samples / "locks.backup.gz").read_bytes())
        (self.folder / "old.backup").write_bytes(backup)

        self.check_console(*blocks("docs/operate/older-data.md", "console"))
        self.site.serve("ticketlock serve --store file:ticketlock-data")
        self.assertIn("detached", self.output_of("ticketlock ls"))
        self.output_of("ticketlock restore new.backup file:restored")
