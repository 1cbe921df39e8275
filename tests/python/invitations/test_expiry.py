"""Goal: operators hear about an access token, a client certificate or a CA before it expires."""

import datetime
import json
import tempfile
import unittest
from pathlib import Path

from faults.probes import metric
from processes import Server, binary, free_port
from support.certificates import create_certificate
from support.clocks import Clock, with_wall_clock
from support.commands import run

from invitations.site import Site, User

DAY = 24 * 60 * 60
TOKEN_WARNING = 'ticketlock_warning{kind="access_token_expiring"}'


def date_in(days: int) -> str:
    today = datetime.datetime.now(datetime.UTC).date()
    return str(today + datetime.timedelta(days))


class AccessTokenTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.access = self.folder / "access.toml"
        self.address = f"127.0.0.1:{free_port()}"
        self.setup_command("init", self.address)
        self.clock = Clock(self.folder, 0, wall_only=True)

    def setup_command(self, *arguments: str) -> str:
        done = run(binary("TICKETLOCK_BIN"), *arguments, "--dir", self.folder)
        return done.stdout.strip()

    def invite(self, identity: str, days: int) -> str:
        expires = f"--expires={date_in(days)}"
        return self.setup_command("invite", identity, "--operator", expires)

    def serve(self) -> Server:
        config = f"--config={self.folder}/ticketlock.toml"
        server = Server(config, listen=self.address, prefix=self.clock.prefix)
        return self.enterContext(server)

    def warnings(self, invitation: str) -> list[dict[str, str]]:
        health = [binary("TICKETLOCK_BIN"), "health", "--output=json"]
        done = run(*health, env={"TICKETLOCK_INVITATION": invitation})
        return list(json.loads(done.stdout)["warnings"])

    def test_only_the_last_long_lived_token_raises_a_warning(self) -> None:
        operator = self.setup_command("invite", "operator", "--operator")
        for identity, days in [
            ("payments", 40),
            ("temporary", 30),
            ("renewed", 35),
            ("renewed", 400),
            ("operator", 35),
        ]:
            self.invite(identity, days)
        self.clock.set_offset(24 * DAY)
        server = self.serve()
        self.assertEqual(self.warnings(operator), [])

        self.clock.set_offset(28 * DAY)
        server.expect(f"access token expires soon.*payments.*{date_in(40)}")
        self.assertEqual(metric(server, TOKEN_WARNING), 1)
        (warning,) = self.warnings(operator)
        self.assertIn(f"expires at {date_in(40)}T00:00:00Z", warning["message"])
        self.assertNotIn("payments", warning["message"])

        self.invite("payments", 60)
        server.expect("warning ended.*access_token_expiring")
        self.clock.set_offset(50 * DAY)
        server.expect(f"access token expires soon.*payments.*{date_in(60)}")
        self.clock.set_offset(61 * DAY)
        server.expect("warning ended.*access_token_expiring")
        self.assertEqual(sum("expires soon" in line for line in server.seen), 2)

    def test_the_issue_date_is_a_comment_that_goes_with_its_token(self) -> None:
        self.invite("ann", 5)
        text = self.access.read_text()
        self.assertRegex(text, r"\[\[token\]\] # issued at \d{4}-\S+Z\n")
        self.setup_command("invite", "--remove", "ann")
        self.assertNotIn("issued at", self.access.read_text())

        # Earlier releases wrote no date, so the lifetime may be long.
        lines = [line.partition(" # issued")[0] for line in text.splitlines()]
        self.access.write_text("\n".join(lines))
        server = self.serve()
        server.expect("access token expires soon.*ann")

    def test_join_prints_the_date(self) -> None:
        site = Site(self, "localhost")
        user = User(self)
        self.assertNotIn("expires", user.run("join", stdin=site.invitation))

        invitation = site.run("invite", "jobs", f"--expires={date_in(40)}")
        done = run(*user.command, "join", env=user.environment, stdin=invitation)
        self.assertIn(f"expires at {date_in(40)}T00:00:00Z", done.stderr)
        self.assertNotIn("expires", done.stdout)


class HealthTest(unittest.TestCase):
    """The server's certificate outlives its CA, and the server does not send the CA."""

    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.ca = self.issue("ca", 200)
        self.issue("server", 900, self.ca)
        self.server = self.enterContext(
            Server(
                f"--tls-cert={self.folder}/server.pem",
                f"--tls-key={self.folder}/server.key",
            )
        )

    def issue(self, name: str, days: int, issuer: Path | None = None) -> Path:
        path = self.folder / f"{name}.pem"
        key = path.with_suffix(".key")
        create_certificate(path, key, days=days, issuer=issuer, is_authority=not issuer)
        return path

    def health(self, day: float, *options: str) -> str:
        command = [*with_wall_clock(f"+{day * DAY:.0f}"), binary("TICKETLOCK_BIN")]
        command += ["health", f"--endpoint=https://{self.server.grpc}", *options]
        return run(*command).stdout

    def kinds(self, day: float, *options: str) -> list[str]:
        report = json.loads(self.health(day, "--output=json", *options))
        return [warning["kind"] for warning in report["warnings"]]

    def test_every_ca_must_be_expiring(self) -> None:
        option = f"--ca={self.ca}"
        self.assertEqual(self.kinds(185, option), [])
        self.assertEqual(self.kinds(187, option), ["ca_expiring"])
        expected = "^SERVING .*\nWARNING The last CA certificate in .*ca.pem expired at"
        self.assertRegex(self.health(201, option), expected)

        self.ca.write_text(self.ca.read_text() + self.issue("new", 400).read_text())
        self.assertEqual(self.kinds(201, option), [])
        self.assertEqual(self.kinds(390, option), ["ca_expiring"])

    def test_the_system_roots_are_ignored(self) -> None:
        command = [*with_wall_clock("+201d"), f"SSL_CERT_FILE={self.ca}"]
        command += [binary("TICKETLOCK_BIN"), "health"]
        done = run(*command, f"--endpoint=https://{self.server.grpc}")
        self.assertNotIn("WARNING", done.stdout)

    def test_a_client_certificate_is_quiet_until_its_last_tenth(self) -> None:
        certificate = self.issue("client", 10, self.ca)
        key = certificate.with_suffix(".key")
        options = [f"--ca={self.ca}", f"--cert={certificate}", f"--cert-key={key}"]
        self.assertEqual(self.kinds(8.9, *options), [])
        self.assertEqual(self.kinds(9.1, *options), ["client_certificate_expiring"])
