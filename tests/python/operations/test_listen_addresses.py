"""Goal: `--listen` and `--http` serve every usable address of a name, and never share a name with another server."""

import signal
import socket
import tempfile
import unittest
from pathlib import Path

from faults.probes import fetch
from processes import Child, binary
from support.commands import run
from support.containers import final_log
from support.dns import enter_network_with_own_names

HOSTS = [
    "127.0.0.1 dual",
    "::1 dual only-ipv6",
    "127.0.0.2 pair",
    "127.0.0.3 pair",
    "127.0.0.2 twice",
    "127.0.0.3 twice",
    "127.0.0.2 twice",
    # These addresses belong to no interface.
    "127.0.0.1 foreign-ipv4 foreign-ipv6",
    "192.0.2.1 foreign-ipv4",
    "2001:db8::1 foreign-ipv6",
]
SKIPPED = "because IPv6 is disabled"


def command(listen: str, http: str) -> list[str]:
    options = ["--store=memory:", "--insecure", f"--listen={listen}", f"--http={http}"]
    return [binary("TICKETLOCK_BIN"), "serve", *options]


def resolve(name: str) -> list[str]:
    found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    return [str(address[0]) for *_, address in found]


def disable_ipv6() -> None:
    Path("/proc/sys/net/ipv6/conf/all/disable_ipv6").write_text("1")


class ListenAddressTest(unittest.TestCase):
    def setUp(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        enter_network_with_own_names(folder, HOSTS)
        self.addCleanup(run, "umount", "/etc/hosts", "/etc/resolv.conf")

    def serve(self, listen: str, http: str) -> tuple[Child, str]:
        """Returns the server and its `listening` line."""
        server = self.enterContext(Child(*command(listen, http)))
        return server, server.expect("^listening .*")[0]

    def check_fails(self, address: str, error: str) -> None:
        for option, listen, http in [
            ("--listen", address, "off"),
            ("--http", "127.0.0.1:0", address),
        ]:
            with self.subTest(option, address=address):
                done = run(*command(listen, http), status=78)
                self.assertIn(f"{option} {error}", done.stderr)

    def test_http_serves_all_addresses_and_shows_the_last(self) -> None:
        _, line = self.serve("127.0.0.1:8476", "pair:8477")
        last = resolve("pair")[-1]
        self.assertEqual(line, f"listening grpc=127.0.0.1:8476 http={last}:8477")
        self.serve("127.0.0.1:9476", "dual:9477")
        for address in (
            "127.0.0.2:8477",
            "127.0.0.3:8477",
            "127.0.0.1:9477",
            "[::1]:9477",
        ):
            self.assertEqual(fetch(address, "/healthz"), "ok\n")

    def test_a_repeated_address_is_used_once(self) -> None:
        self.assertEqual(len(resolve("twice")), 3)
        first, last = dict.fromkeys(resolve("twice"))
        _, line = self.serve("twice:8476", "twice:8477")
        expected = f"listening grpc={first}:8476,{last}:8476 http={last}:8477"
        self.assertEqual(line, expected)

    def test_without_ipv6_a_name_is_served_on_ipv4(self) -> None:
        disable_ipv6()
        server, line = self.serve("dual:8476", "dual:8477")
        self.assertEqual(line, "listening grpc=127.0.0.1:8476 http=127.0.0.1:8477")
        self.assertEqual(fetch("127.0.0.1:8477", "/healthz"), "ok\n")
        log = final_log(server)
        self.assertEqual(log.count(SKIPPED), 2, log)
        self.assertRegex(log, rf"WARN.*{SKIPPED}.*--listen.*\[::1\]:8476")

    def test_without_ipv6_other_errors_stay_fatal(self) -> None:
        disable_ipv6()
        self.check_fails("only-ipv6:8476", "[::1]:8476: Cannot assign")
        self.check_fails("foreign-ipv4:8476", "192.0.2.1:8476: Cannot assign")
        done = run(*command("127.0.0.1:8476,[::1]:8476", "off"), status=78)
        self.assertIn("[::1]:8476: Cannot assign", done.stderr)

    def test_with_ipv6_no_address_is_skipped(self) -> None:
        self.check_fails("foreign-ipv6:8476", "[2001:db8::1]:8476: Cannot assign")
        self.serve("[::1]:8476", "off")
        self.check_fails("dual:8476", "[::1]:8476: Address already in use")

    def test_an_ipv6_address_is_served_although_loopback_has_none(self) -> None:
        run("ip", "address", "del", "::1/128", "dev", "lo")
        run("ip", "address", "add", "2001:db8::1/128", "dev", "lo", "nodad")
        _, line = self.serve("foreign-ipv6:8476", "off")
        self.assertIn("[2001:db8::1]:8476", line)

    def test_all_addresses_include_ipv4_despite_bindv6only(self) -> None:
        Path("/proc/sys/net/ipv6/bindv6only").write_text("1")
        self.serve(":8476", ":8477")
        for host in "127.0.0.1", "[::1]":
            self.assertIn("store_id", fetch(f"{host}:8476", "/v1/info"))
            self.assertEqual(fetch(f"{host}:8477", "/healthz"), "ok\n")

        self.serve("[::]:9476", "off")
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", 9476))
        self.serve(":9477,0.0.0.0:9477", "off")

    def test_a_burst_of_connections_waits_for_a_busy_server(self) -> None:
        server, _ = self.serve(":8476", "off")
        server.process.send_signal(signal.SIGSTOP)
        self.addCleanup(server.process.send_signal, signal.SIGCONT)
        for _ in range(800):
            self.enterContext(socket.create_connection(("127.0.0.1", 8476), 5))

    def test_a_restart_does_not_wait_for_old_connections(self) -> None:
        for _ in range(2):
            server, _ = self.serve(":8476", "off")
            for host in "127.0.0.1", "::1":
                client = self.enterContext(socket.create_connection((host, 8476)))
                client.sendall(b"GET /v1/info HTTP/1.1\r\nHost: localhost\r\n\r\n")
                self.assertIn(b"200 OK", client.recv(1024))
            server.process.kill()
            server.process.wait()

    def test_both_wildcards_get_a_hint(self) -> None:
        for listen in "0.0.0.0:8476,[::]:8476", "[::]:8476,0.0.0.0:8476":
            error = run(*command(listen, "off"), status=78).stderr
            self.assertRegex(error, "Address already in use.*use only --listen :8476")

        self.serve(":8476", "off")
        self.assertNotIn("use only", run(*command(":8476", "off"), status=78).stderr)

    def test_a_list_of_http_addresses_gets_a_hint(self) -> None:
        for http in "127.0.0.1:8477,127.0.0.2:8477", "[::1]:8477,pair:8477":
            error = run(*command("127.0.0.1:0", http), status=78).stderr
            self.assertIn("--http: takes one address, not a list; use :PORT", error)
