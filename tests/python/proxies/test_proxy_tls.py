"""The TLS configurations of docs/operate/proxies.md carry gRPC and HTTP, and verify the server's certificate."""

import contextlib
import os
import re
import tempfile
import unittest
from pathlib import Path

from agents.clients import COMMAND, HTTP
from manual.examples import blocks
from processes import Server, binary
from support.certificates import create_certificate
from support.commands import run

from proxies.reverse_proxies import PORTS, HaProxy, Nginx, ReverseProxy
from proxies.site import next_host

NAMES = ["locks1.example.com", "locks2.example.com"]
HAPROXY_DIFF, NGINX_DIFF = blocks("docs/operate/proxies.md", "diff", "TLS")


def tls_changes(diff: str, folder: Path) -> dict[str, str]:
    """Returns the old and the new text of each hunk, with the files in `folder`."""
    diff = re.sub(r"/etc/ssl(/private)?", str(folder), diff)

    def without(sign: str, hunk: str) -> str:
        lines = hunk.splitlines(keepends=True)
        return "".join(line[1:] for line in lines if not line.startswith(sign))

    return {without("+", hunk): without("-", hunk) for hunk in diff.split("@@\n")}


class TlsHaProxy(HaProxy):
    grpc_port = PORTS[HTTP]

    def _replacements(self, refusal: int | None) -> dict[str, str]:
        replacements = tls_changes(HAPROXY_DIFF, self.folder)
        replacements |= super()._replacements(refusal)
        return replacements | {"bind :8476": f"bind {self.host}:{PORTS[HTTP]}"}


class TlsNginx(Nginx):
    grpc_port = PORTS[COMMAND]

    def _replacements(self, refusal: int | None) -> dict[str, str]:
        replacements = tls_changes(NGINX_DIFF, self.folder)
        replacements |= super()._replacements(refusal)
        del replacements["listen 8476 http2;"], replacements["listen 8080;"]
        return replacements | {
            "listen 8476": f"listen {self.host}:{self.grpc_port}",
            "listen 8443": f"listen {self.host}:{PORTS[HTTP]}",
        }


class ProxyTlsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.host = next_host()
        self.ticketlock = binary("TICKETLOCK_BIN")
        self.setup = self.folder / "setup"
        run(self.ticketlock, "init", "--dir", self.setup, *NAMES)

        self.proxy_ca, key = self.folder / "proxy-ca.pem", self.folder / "proxy.key"
        create_certificate(self.proxy_ca, key, f"IP:{self.host}")
        (self.folder / "locks.pem").write_text(
            self.proxy_ca.read_text() + key.read_text()
        )

    def test_haproxy(self) -> None:
        self.check(TlsHaProxy, TlsHaProxy.grpc_port)

    def test_nginx(self) -> None:
        self.check(TlsNginx, TlsNginx.grpc_port)

    def check(self, proxy: type[ReverseProxy], grpc_port: int) -> None:
        invitation = run(
            *(self.ticketlock, "invite", "app", "--dir", self.setup),
            *("--prefix", "jobs/", "--ca", self.proxy_ca),
            *("--address", f"https://{self.host}:{grpc_port}"),
        ).stdout.strip()
        token = run(
            self.ticketlock, "new-token", "app", "--access", self.setup / "access.toml"
        ).stdout.strip()
        server = self.enterContext(Server(f"--config={self.setup}/ticketlock.toml"))
        # The first server of the configuration is down.
        servers = [
            (f"{self.host}:18476", f"{self.host}:18477"),
            (server.grpc, server.http),
        ]

        def lock(wait: str, status: int) -> None:
            run(
                *(self.ticketlock, "lock", "jobs/a", "--wait", wait, "--", "true"),
                env={**os.environ, "TICKETLOCK_INVITATION": invitation},
                status=status,
            )

        def http_status(*options: str) -> int:
            origin = f"https://{self.host}:{PORTS[HTTP]}"
            done = run(
                *("curl", "--silent", "--noproxy", "*", "--cacert", self.proxy_ca),
                *("--output", os.devnull, "--write-out", "%{http_code}"),
                *("--header", f"Origin: {origin}", *options),
                f"{origin}/locks/v1/locks/jobs/a",
            )
            return int(done.stdout)

        trusted = self.folder / "ticketlock-ca.pem"
        trusted.write_text((self.setup / "ca.pem").read_text())
        with contextlib.ExitStack() as stack:
            stack.callback(proxy(self.folder, self.host, servers).stop)
            lock("30s", status=0)
            self.assertEqual(http_status("--oauth2-bearer", token), 200)
            self.assertEqual(http_status(), 403)

        # This CA has not signed the server's certificate.
        trusted.write_text(self.proxy_ca.read_text())
        with contextlib.ExitStack() as stack:
            stack.callback(proxy(self.folder, self.host, servers).stop)
            lock("1s", status=69)
            self.assertIn(http_status("--oauth2-bearer", token), (502, 503))
