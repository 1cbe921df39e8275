"""`ticketlock join` saves only an invitation that works, replaces nothing unasked, and shows its secret to nobody."""

import os
import stat
import termios
import textwrap
import unittest
from pathlib import Path

from processes import BOUND_SECONDS, Child, Server, binary, free_port
from proxies.site import is_ready
from support.commands import run
from support.etcd import running_etcd
from support.pauses import wait_for

from invitations.site import Site, User, check_no_secret


class JoinTest(unittest.TestCase):
    def setUp(self) -> None:
        self.site = Site(self, "localhost")
        self.user = User(self)

    def paste(self, text: str, status: int) -> None:
        """Answers the prompt, and checks that the terminal is left as it was, and without unread input."""
        keyboard, terminal = os.openpty()
        self.addCleanup(os.close, keyboard)
        self.addCleanup(os.close, terminal)
        modes = termios.tcgetattr(terminal)
        with Child(
            *self.user.command, "join", stdin=terminal, env=self.user.environment
        ) as join:
            wait_for("the prompt", lambda: termios.tcgetattr(terminal) != modes)
            os.write(keyboard, text.encode())
            self.assertEqual(join.process.wait(BOUND_SECONDS), status)

        self.assertEqual(termios.tcgetattr(terminal), modes)
        for side in keyboard, terminal:
            os.set_blocking(side, False)
            self.assertRaises(BlockingIOError, os.read, side, 1)

    def test_the_prompt_hides_a_wrapped_line(self) -> None:
        self.paste("\x03", 1)
        self.paste("\r\n> ".join(textwrap.wrap(self.site.invitation)) + "\r\n", 0)
        self.user.run("lock", "jobs/a", "true")

    def test_unusable_invitations_write_nothing(self) -> None:
        line = self.site.invitation
        self.assertIn("no argument", self.user.run("join", line, status=64))
        self.user.run("join", f"--replace={line}", status=64)
        for text, problem in (line[:-20], "truncated"), ("", "empty"):
            self.assertIn(problem, self.user.run("join", stdin=text, status=64))
        self.assertIn("64 KiB", self.user.run("join", stdin=line * 100, status=1))

        impostor = Site(self, "localhost")
        misled = self.site.run("invite", "jobs", "--address", *impostor.urls)
        refusal = self.user.run("join", stdin=misled, status=69)
        self.assertIn("certificate", refusal)
        self.assertNotRegex(refusal, "--ca|TICKETLOCK_CA")

        self.site.run("invite", "--remove", "jobs")
        self.site.server.stop()
        self.enterContext(Child(*self.site.server.command)).expect("listening grpc=")
        self.assertIn(
            "may have been revoked", self.user.run("join", stdin=line, status=69)
        )
        self.assertFalse(self.user.folder.exists())

    def test_variables_that_were_saved_on_windows(self) -> None:
        self.user.run("join", stdin=self.site.invitation)
        file = self.user.folder / "client.env"
        file.write_text(file.read_text(), "utf-8-sig", newline="\r\n")

        script = 'ticketlock() { echo "has run" >&2; }; . "$0"'
        self.assertNotIn(
            "has run", run("sh", "-c", script, file, merge_stderr=True).stdout
        )
        node = run(
            "node", f"--env-file={file}", "-p", "process.env.TICKETLOCK_ENDPOINT"
        )
        self.assertEqual(node.stdout.split(), self.site.urls)
        self.user.run("join", stdin=self.site.invitation)

    def test_a_refusal_at_two_addresses_is_explained_once(self) -> None:
        site = Site(self, "localhost", "127.0.0.1")
        self.user.run("join", stdin=site.invitation)
        (self.user.folder / "client.token").write_text("unknown")

        refusal = self.user.run("lock", "jobs/a", "true", status=69)
        self.assertEqual(refusal.count("the access token is unknown"), 1, refusal)
        for url in site.urls:
            self.assertIn(url, refusal)

    def test_other_settings_are_only_replaced_on_request(self) -> None:
        self.assertIn(
            '"jobs/": acquire, inspect',
            self.user.run("join", stdin=self.site.invitation),
        )
        settings = self.user.folder / "client.toml"
        own = '# Ours.\nowner = "web1"\n'
        settings.write_text(own + settings.read_text())

        # The server has not read these invitations yet.
        operator = self.site.run("invite", "ann", "--operator")
        self.user.run("join", stdin=self.site.run("invite", "jobs"))
        token = self.user.token()
        other = Site(self, "localhost")
        for line in operator, other.invitation:
            self.assertIn("--replace", self.user.run("join", stdin=line, status=1))
        self.assertEqual(self.user.token(), token)

        self.user.run("join", "--replace", stdin=other.invitation)
        self.assertIn(other.urls[0], self.user.run("health"))
        self.assertIn(own, settings.read_text())

    def test_two_servers_with_different_stores_are_named(self) -> None:
        port = free_port()
        settings = f"--config={self.site.folder}/ticketlock.toml"
        urls = f"{self.site.urls[0]},https://localhost:{port}"
        line = self.site.run("invite", "jobs", "--address", urls)
        with Server(settings, listen=f"127.0.0.1:{port}"):
            self.site.server.expect("the new tokens and rules apply")
            output = self.user.run("join", stdin=line, status=64)
            self.assertIn("use different stores", output)
            self.assertFalse((self.user.folder / "client.token").exists())
        self.user.run("join", stdin=line)
        self.assertNotIn("WARNING", self.user.run("health"))

    def test_standbys_and_partitions_have_no_different_stores(self) -> None:
        database = self.enterContext(running_etcd(self.site.folder / "etcd"))

        def serve(parameters: str, *, is_standby: bool = False) -> str:
            server = self.enterContext(Server(store=f"{database}?{parameters}"))
            if not is_standby:
                wait_for("an active server", lambda: is_ready(server))
            return f"http://{server.grpc}"

        urls = serve("partition=default")
        self.assertRegex(self.user.run("health", f"--endpoint={urls}"), "^SERVING")
        urls += "," + serve("partition=default", is_standby=True)
        urls += "," + serve("partition=orders")
        self.assertNotIn("different", self.user.run("health", f"--endpoint={urls}"))
        urls += "," + serve("partition=default&prefix=other/")
        health = ["health", f"--endpoint={urls}"]
        table = self.user.run(*health, status=69)
        self.assertRegex(table, "WARNING .* different stores")
        as_json = self.user.run(*health, "-o", "json", status=69)
        self.assertIn('"different_stores"', as_json)

    def test_the_files_of_root_get_advice(self) -> None:
        self.user.run("join", stdin=self.site.invitation)
        os.chown(self.user.folder / "client.token", 0, 0)
        self.assertIn(
            "use sudo, or configure this user with `ticketlock join`",
            self.user.run("ls", status=64),
        )
        refusal = self.user.run(
            "invite", "--list", f"--dir={self.site.folder}", status=1
        )
        self.assertIn("with sudo", refusal)

    def test_settings_from_elsewhere_are_named(self) -> None:
        line = self.site.invitation
        refusal = self.user.run("join", "--config=/dev/null", stdin=line, status=1)
        self.assertIn("always writes", refusal)

        self.user.environment["TICKETLOCK_ENDPOINT"] = self.site.urls[0]
        self.assertNotIn("is set", self.user.run("join", stdin=line))
        del self.user.environment["TICKETLOCK_ENDPOINT"]

        self.user.environment["TICKETLOCK_INVITATION"] = line
        self.user.environment["TICKETLOCK_CONFIG"] = "/dev/null"
        output = self.user.run("join", stdin=line)
        self.assertIn("TICKETLOCK_INVITATION is set", output)
        self.assertIn("TICKETLOCK_CONFIG is set", output)

    def test_a_variable_names_another_server_than_the_packaged_one(self) -> None:
        script = (
            'mount -t tmpfs none /etc; touch /etc/ticketlock.toml; "$0" invite --list'
        )
        variables = os.environ | {
            "TICKETLOCK_CONFIG": f"{self.site.folder}/ticketlock.toml"
        }
        listed = run(
            "unshare",
            "--mount",
            "sh",
            "-ec",
            script,
            binary("TICKETLOCK_BIN"),
            env=variables,
        )
        self.assertIn("jobs/", listed.stdout)

    def test_no_secret_is_visible_to_others(self) -> None:
        self.addCleanup(os.umask, os.umask(0))
        self.user.run("join", stdin=self.site.invitation)
        for file in [*self.site.folder.rglob("*"), *self.user.folder.iterdir()]:
            if file.is_file() and file.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
                check_no_secret(file.read_text(errors="replace"))

        variables = self.user.environment | {
            "TICKETLOCK_INVITATION": self.site.invitation
        }
        script = "echo supervisor $PPID; exec sleep 600"
        with Child(
            *self.user.command, "lock", "jobs/a", "-c", script, env=variables
        ) as job:
            for pid in job.expect(r"supervisor (\d+)")[1], job.process.pid:
                check_no_secret(
                    Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8")
                )
            self.user.run("show", "jobs/a")

        self.site.server.stop()
        self.site.server.expect("received a shutdown signal")
        check_no_secret("\n".join(self.site.server.seen))
