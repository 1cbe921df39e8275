"""In the image, the server warns about unintended listen addresses, but does not change them.

test_docker.py and chart/servers.py check that the Docker guide and the Helm chart cause no warning.
"""

import shlex
import tempfile
import unittest
from pathlib import Path

import yaml
from processes import Child
from support.commands import run
from support.containers import (
    DEFAULT_ARGUMENTS,
    INSECURE,
    Image,
    address_warnings,
    enter_new_network,
    final_log,
)
from support.paths import ROOT

CMD = shlex.join(DEFAULT_ARGUMENTS)
LOOPBACK = "listening on loopback only"
LISTEN_IGNORED = "TICKETLOCK_LISTEN is ignored"
HTTP_IGNORED = "TICKETLOCK_HTTP is ignored"


class AddressWarningsTest(unittest.TestCase):
    def setUp(self) -> None:
        enter_new_network()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.image = Image(folder, [])

    def log_of(self, command: str, **variables: str) -> str:
        container = self.image.command("locks", **INSECURE, **variables)
        with Child(*container, *shlex.split(command)) as server:
            server.expect("listening grpc=")
            return final_log(server)

    def check(self, command: str, expected: list[str], **variables: str) -> None:
        with self.subTest(command, **variables):
            container = self.image.command("locks", **(INSECURE | variables))
            done = run(*container, *shlex.split(command), "--check-config")
            self.assertEqual(address_warnings(done.stderr), expected)

    def test_custom_arguments_start_on_loopback_with_a_warning(self) -> None:
        log = self.log_of("serve --store memory")
        self.assertIn("listening grpc=127.0.0.1:8476", log)
        self.assertEqual(address_warnings(log), [LOOPBACK])
        self.assertIn("--listen 0.0.0.0:8476", log)

    def test_the_default_command_overrides_variables_with_a_warning(self) -> None:
        log = self.log_of(CMD, TICKETLOCK_LISTEN=":9476", TICKETLOCK_HTTP="off")
        self.assertIn("listening grpc=0.0.0.0:8476 http=0.0.0.0:8477", log)
        self.assertEqual(address_warnings(log), [LISTEN_IGNORED, HTTP_IGNORED])

    def test_a_flag_variable_or_file_can_choose_loopback(self) -> None:
        (self.image.root / "etc/locks.toml").write_text('listen = "127.0.0.1:8476"')
        self.check("serve --config /etc/locks.toml", [])
        self.check("serve", [], TICKETLOCK_CONFIG="/etc/locks.toml")
        self.check("serve --listen 127.0.0.1:8476", [])
        self.check(
            "serve", [], TICKETLOCK_LISTEN="127.0.0.1:8476", TICKETLOCK_HTTP="off"
        )

    def test_an_empty_variable_counts_as_unset(self) -> None:
        self.check(CMD, [], TICKETLOCK_LISTEN="", TICKETLOCK_HTTP=" ")
        self.check("serve", [LOOPBACK], TICKETLOCK_LISTEN="")

    def test_the_spelling_of_an_address_does_not_matter(self) -> None:
        for value in "0.0.0.0:8476", ":8476", " 0.0.0.0:8476,\n":
            self.check(CMD, [], TICKETLOCK_LISTEN=value, TICKETLOCK_HTTP=":8477")
        self.check(
            "serve --listen localhost:1 --listen [::1]:2 --http off",
            [],
            TICKETLOCK_LISTEN="[0::1]:2, LOCALHOST:1",
            TICKETLOCK_HTTP="off ",
        )

    def test_a_different_or_invalid_value_is_reported(self) -> None:
        for value in "127.0.0.1:8476", "[::]:8476", ":8476,:9476", "8476":
            self.check(CMD, [LISTEN_IGNORED], TICKETLOCK_LISTEN=value)
        self.check(CMD, [HTTP_IGNORED], TICKETLOCK_HTTP="127.0.0.1:8477")
        self.check(
            "serve --http off", [LOOPBACK, HTTP_IGNORED], TICKETLOCK_HTTP=":8477"
        )

    def test_a_rejected_address_is_not_reported_as_loopback(self) -> None:
        done = run(*self.image.command("locks"), "serve", "--listen=8476", status=78)
        self.assertEqual(address_warnings(done.stderr), [])

    def test_there_is_no_warning_outside_the_image(self) -> None:
        for path in "", "/run/ticketlock", "/data/", "/data/run":
            self.check("serve", [], RUNTIME_DIRECTORY=path)
            self.check(CMD, [], RUNTIME_DIRECTORY=path, TICKETLOCK_HTTP="off")

    def test_the_compose_files_cause_no_warning(self) -> None:
        for folder, name in [
            ("grafana", "ticketlock"),
            ("examples/cluster", "ticketlock1"),
            ("examples/cluster", "ticketlock2"),
        ]:
            compose = yaml.safe_load((ROOT / folder / "docker-compose.yml").read_text())
            service = compose["services"][name]
            self.check(
                service.get("command", CMD), [], **service.get("environment", {})
            )
