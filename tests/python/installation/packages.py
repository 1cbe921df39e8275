"""Tests the Debian packages and the static program that `make release` has built for x86-64."""

import os
import re
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor

from manual.examples import blocks
from processes import Child
from support.certificates import create_certificate
from support.paths import ROOT
from support.pauses import wait_for

from installation.guides import Guides
from installation.hosts import (
    DEBIAN_PACKAGES,
    PACKAGES,
    SHELL,
    Account,
    Host,
    HostsTest,
    invitations,
    shell,
    with_input,
)

NIGHTS = 20
START_ALONE = "ticketlock create-store --config /etc/ticketlock.toml; systemctl enable --now ticketlock"
*ON_SERVER, ON_OTHERS, JOIN, CHECK, WITH_CARGO = blocks("docs/start/server.md", SHELL)
(CRON_JOB,) = blocks("docs/guides/scheduled-jobs.md", "sh", "With cron")


def set_up_server(server: Account) -> str:
    """Returns the invitation."""
    (invitation,) = invitations("".join(map(server.follow, ON_SERVER)))
    server.type("systemctl is-enabled ticketlock; systemctl is-active ticketlock")
    return invitation


def service_state(host: Host) -> tuple[str, str]:
    """Returns whether the service starts at boot, and whether it runs, in the words of systemd."""
    show = "systemctl show ticketlock --value --property"
    at_boot, now = host.run(f"{show} UnitFileState; {show} ActiveState").split()
    return at_boot, now


class JobHost(Host):
    """Has the packages, and records its mails and the runs of its nightly job."""

    def __init__(self, test: HostsTest, number: int) -> None:
        super().__init__(test, number, "debian-offline")
        shell(f"cp {DEBIAN_PACKAGES} {self.root}/root")
        for program, script in [
            ("usr/sbin/sendmail", "cat >>/root/mail"),
            ("usr/local/bin/nightly", "echo >>/root/runs"),
        ]:
            (self.root / program).write_text(f"#!/bin/sh\n{script}\n")
            (self.root / program).chmod(0o755)
        self.run("echo 192.0.2.1 locks.example.com >>/etc/hosts; touch mail runs")

    def read(self, name: str) -> str:
        return (self.root / "root" / name).read_text()

    def night(self, second: int) -> None:
        """Runs cron with a clock that shows this second before three o'clock, until its job has ended."""
        count = "journalctl -q -t CRON | grep -c 'session closed' || true"
        before = self.run(count)
        self.run(
            f"systemd-run --collect --unit=night faketime '02:59:{second}' cron -f"
        )
        wait_for("the end of the job", lambda: self.run(count) != before, 0.5)
        self.run("systemctl stop night")


class PackagesTest(HostsTest):
    def check_exclusion(self, first: Account, second: Account, url: str) -> None:
        holder = first.start(
            "ticketlock lock jobs/test --verbose -- sh -c 'read -r line'"
        )
        holder.expect(f"acquired .*from {url}")
        second.fail(75, "ticketlock lock jobs/test --no-wait -- true")
        waiter = second.start("ticketlock lock jobs/test --verbose -- true")
        waiter.expect("waiting for jobs/test")

        holder.press_enter()
        holder.expect_status(0)
        self.assertRegex(waiter.expect_status(0), f"acquired after .* from {url}")
        second.fail(77, "ticketlock lock other -- true")

    def test_a_new_installation_grants_no_locks_until_it_is_set_up(self) -> None:
        host = JobHost(self, 1)
        root = Account(self, host, "root")
        printed = host.run("apt install -y ./ticketlock_*.deb")
        self.assertEqual(service_state(host), ("disabled", "inactive"))
        root.fail(69, "ticketlock lock jobs/nightly --no-wait -- touch ran")
        self.assertFalse((host.root / "root/ran").exists())

        root.fail(1, "systemctl start ticketlock")
        host.run("systemctl stop ticketlock; systemctl reset-failed")
        self.assertEqual(host.run("ls -A /var/lib/ticketlock"), "")

        host.run("ticketlock init --dir locks locks.example.com")
        self.assertEqual(service_state(host), ("disabled", "inactive"))

        (for_one_host,) = re.findall(r"'(sudo ticketlock create-store .*)'", printed)
        host.run(f"{for_one_host}; ticketlock lock jobs/nightly --quiet -- true")
        self.assertEqual(service_state(host), ("enabled", "active"))

    def test_a_reinstallation_only_starts_an_enabled_service(self) -> None:
        host = JobHost(self, 1)
        install = "dpkg --install ticketlock_*.deb"
        host.run(f"{install}; dpkg --remove ticketlock; {install}")
        self.assertEqual(service_state(host), ("disabled", "inactive"))

        host.run(f"""{START_ALONE}; token=$(ticketlock lock demo --detach --ttl 10m)
            dpkg --remove ticketlock; {install}; ticketlock unlock demo --token "$token" """)
        host.run(f"dpkg --purge ticketlock; {install}")
        self.assertEqual(service_state(host), ("disabled", "inactive"))

    def test_three_commands_let_two_machines_exclude_each_other(self) -> None:
        hosts = [JobHost(self, number) for number in (1, 2)]
        server, other = (Account(self, host, "root") for host in hosts)
        invitation = set_up_server(server)
        other.type(ON_OTHERS)
        for account in other, server:
            account.follow(JOIN, invitation)
        other.follow(CHECK)
        self.check_exclusion(server, other, "https://locks.example.com:8476")
        Guides(self, server, other).follow()

    def test_the_guide_works_without_a_package(self) -> None:
        """The package's program stands in for the one that `cargo install` would compile."""
        host = JobHost(self, 1)
        shell(f"cp -r packaging {host.root}/root")
        host.run("""dpkg-deb --extract ticketlock-cli_*.deb cli
            install -D cli/usr/bin/ticketlock .cargo/bin/ticketlock""")
        server = Account(self, host, "root")
        _compile, install = WITH_CARGO.split("\n", 1)
        server.type(install)

        (invitation,) = invitations("".join(map(server.follow, ON_SERVER[1:])))
        server.follow(JOIN, invitation)
        server.type("ticketlock lock jobs/test -- true")
        self.assertEqual(service_state(host), ("enabled", "active"))

    def test_the_guides_for_access_and_backups_work_on_one_server(self) -> None:
        server = Account(self, JobHost(self, 1), "root")
        set_up_server(server)
        for block in blocks("docs/operate/access.md", "console"):
            server.follow(block)

        backups = "docs/operate/backups.md"
        (hourly,) = blocks(backups, "sh", "Schedule hourly backups")
        self.assertRegex(server.follow(hourly), r"(?m)^\d\S+\.backup$")
        server.type("ticketlock freeze other/ --for 1h --reason holiday")
        for block in blocks(backups, "console"):
            server.follow(block)
        self.assertIn("holiday", server.type("ticketlock freezes"))

    def test_the_package_renews_an_old_certificate(self) -> None:
        JobHost(self, 1).run("""apt install -y ./ticketlock_*.deb
            faketime -f -800d ticketlock init locks.example.com; cp /etc/ticketlock/server.pem earlier.pem
            systemctl restart ticketlock; systemctl is-active ticketlock-renew.timer
            systemctl start ticketlock-renew.service; ticketlock health
            ! cmp earlier.pem /etc/ticketlock/server.pem""")

    def test_three_commands_work_without_root(self) -> None:
        hosts = [JobHost(self, number) for number in (1, 2)]
        for host in hosts:
            host.run(ON_OTHERS + "useradd --create-home ann")
        server, other = (Account(self, host, "ann") for host in hosts)

        printed = server.type("ticketlock init 192.0.2.1 --dir locks")
        (serve,) = re.findall(r"(?m)^ +(ticketlock serve .*)", printed)
        server.start(serve).expect("listening")
        (invitation,) = invitations(
            server.type("ticketlock invite jobs --prefix jobs/ --dir locks")
        )
        for account in other, server:
            account.type(with_input("ticketlock join", invitation))
        self.check_exclusion(server, other, "https://192.0.2.1:8476")

    def test_a_nightly_job_runs_once(self) -> None:
        server, *others = hosts = [JobHost(self, number) for number in (1, 2, 3)]
        invitation = set_up_server(Account(self, server, "root"))
        others[0].run(f"apt install -y ./ticketlock_*.deb; {START_ALONE}")
        self.assertIn(
            "no endpoint is set",
            others[0].run(
                "ticketlock lock jobs/nightly --quiet --no-wait --min-hold 1m true"
            ),
        )
        for host in others:
            host.run(
                ON_OTHERS
                + "test -s /usr/share/doc/ticketlock/docs/start/server.md; ! pgrep -x ticketlock"
            )
        for host in hosts:
            Account(self, host, "root").follow(JOIN, invitation)
            host.run(CRON_JOB)
        with ThreadPoolExecutor() as threads:
            for night in range(NIGHTS):
                seconds = [
                    54 + (night + number) % 3 if night % 2 else 56
                    for number in range(3)
                ]
                list(threads.map(JobHost.night, hosts, seconds))
                self.assertEqual(
                    sum(len(host.read("runs")) for host in hosts), night + 1
                )
                self.assertEqual([host.read("mail") for host in hosts], [""] * 3)
                # Only cron has the false clock, so the next night needs another key.
                for host in hosts:
                    host.run("sed -i 's,jobs/nightly,&.,' /etc/cron.d/nightly")
            server.run("systemctl stop ticketlock")
            list(threads.map(JobHost.night, hosts, [56] * 3))
        for host in hosts:
            self.assertIn("locks.example.com", host.read("mail"))

    def test_an_update_keeps_the_service_its_settings_and_its_locks(self) -> None:
        """EARLIER_PACKAGE can name the package of a release."""
        host = JobHost(self, 1)
        shutil.copy(
            os.environ.get("EARLIER_PACKAGE")
            or next(PACKAGES.glob("ticketlock_*_amd64.deb")),
            host.root / "root/earlier.deb",
        )
        host.run("""dpkg --install earlier.deb; systemd-analyze verify --man=no ticketlock.service
            if ticketlock help create-store; then ticketlock create-store --config /etc/ticketlock.toml; fi
            systemctl enable --now ticketlock
            token=$(ticketlock lock demo --detach --ttl 10m); echo '# mine' >>/etc/ticketlock.toml
            dpkg --install ticketlock_*.deb; systemctl is-enabled ticketlock; grep mine /etc/ticketlock.toml
            systemctl is-active ticketlock-renew.timer
            ticketlock unlock demo --token "$token"; ticketlock lock demo --quiet true""")

    def test_the_static_program_locks_over_tls_without_any_library(self) -> None:
        root = self.folder / "root"
        for name in "etc", "proc", "dev":
            (root / name).mkdir(parents=True)
        program = shutil.copy(
            next(PACKAGES.glob("*-x86_64-static")), root / "ticketlock"
        )
        key = self.folder / "server.key"
        create_certificate(root / "ca.pem", key, "DNS:locks.example.com")
        network = ["ip", "netns", "exec", self.new_network("static")]
        shell("ip link set lo up", *network)
        serve = [program, "serve", "--tls-cert=root/ca.pem", "--tls-key=server.key"]
        self.enterContext(Child(*network, *serve, cwd=self.folder)).expect("listening")

        def check_lock() -> None:
            # Each container has these mounts. `ip netns exec` gives them a namespace of their own.
            script = """mount -t proc proc root/proc
                for device in /dev/null /dev/random /dev/urandom; do touch root$device; mount --bind $device root$device; done
                env -i "$(command -v chroot)" root /ticketlock lock deploy/web --verbose --ca /ca.pem \
                --endpoint https://locks.example.com:8476 -- /ticketlock lock --help"""
            output = shell(script, *network, folder=self.folder)
            self.assertIn("acquired from https://locks.example.com:8476", output)
            self.assertIn("Usage: ticketlock lock", output)

        (root / "etc/hosts").write_text("127.0.0.1 locks.example.com\n")
        check_lock()

        (root / "etc/hosts").unlink()
        (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        name_server = Child(
            *network, sys.executable, ROOT / "tests/python/installation/name_server.py"
        )
        self.enterContext(name_server).expect("listening")
        check_lock()

        # These services are libraries of the host, which the program must not load.
        (root / "etc/nsswitch.conf").write_text("hosts: mdns4 myhostname\n")
        check_lock()
