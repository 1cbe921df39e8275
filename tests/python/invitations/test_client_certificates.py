"""All clients accept the certificates of `ticketlock init`, also after a renewal, and refuse those of another server."""

import os
import shutil
import socket
import ssl
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

import grpc
from agents.clients import COMMAND, Agent, Commands
from playwright.sync_api import Error, sync_playwright
from processes import BOUND_SECONDS, binary
from support.commands import run
from support.paths import ROOT, TARGET
from support.pauses import wait_for

from invitations.site import Site, User

HOSTS = ["localhost", "127.0.0.1"]
LIBRARIES = ["Rust", "Python", "TypeScript", "Java", "Go"]


def strictly_checked_certificate(site: Site, host: str) -> bytes | None:
    context = ssl.create_default_context(cafile=site.ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    with (
        socket.create_connection(("127.0.0.1", site.port)) as plain,
        context.wrap_socket(plain, server_hostname=host) as encrypted,
    ):
        return encrypted.getpeercert(binary_form=True)


def grpcurl(ca: Path, url: str, status: int) -> str:
    # Reflection would need an access token.
    return run(
        TARGET / "tools/bin/grpcurl",
        f"-cacert={ca}",
        f"-protoset={ROOT}/proto/generated/descriptors.bin",
        url.removeprefix("https://"),
        "ticketlock.v1.LockService/GetServerInfo",
        status=status,
        merge_stderr=True,
    ).stdout


def call_with_c_library(ca: Path, url: str) -> None:
    credentials = grpc.ssl_channel_credentials(ca.read_bytes())
    with grpc.secure_channel(
        url.removeprefix("https://"), credentials, [("grpc.enable_http_proxy", 0)]
    ) as channel:
        channel.unary_unary("/ticketlock.v1.LockService/GetServerInfo")(
            b"", timeout=BOUND_SECONDS
        )


class CertificateTest(unittest.TestCase):
    def setUp(self) -> None:
        # The authority has other constraints for names, for addresses, and for both.
        self.site = Site(self, *HOSTS)
        self.sites = [self.site, *(Site(self, host) for host in HOSTS)]
        self.impostor = Site(self, *HOSTS)

    def joined(self, site: Site) -> User:
        user = User(self)
        user.run("join", stdin=site.invitation)
        return user

    def test_curl_grpcurl_and_strict_python(self) -> None:
        for site in self.sites:
            for url in site.urls:
                address = url.removeprefix("https://")
                strictly_checked_certificate(site, address.partition(":")[0])
                run(
                    "curl",
                    "--fail",
                    "--noproxy",
                    "*",
                    "--cacert",
                    site.ca,
                    f"{url}/v1/server",
                )
                self.assertIn("version", grpcurl(site.ca, url, status=0))

        url = self.impostor.urls[1]
        run("curl", "--noproxy", "*", "--cacert", self.site.ca, url, status=60)
        self.assertIn("unknown authority", grpcurl(self.site.ca, url, status=1))

    def test_wget_and_the_c_library_of_grpc(self) -> None:
        for site in self.sites:
            for url in site.urls:
                call_with_c_library(site.ca, url)
                run(
                    "wget",
                    "--no-proxy",
                    f"--ca-certificate={site.ca}",
                    "--output-document=-",
                    f"{url}/v1/server",
                )

    def test_a_limit_on_addresses_is_only_lifted_on_request(self) -> None:
        site = self.site
        # Version 0.5.0 has created such authorities.
        extensions = site.folder / "extensions"
        extensions.write_text(
            "nameConstraints = critical, permitted;DNS:localhost, permitted;IP:127.0.0.1/255.255.255.255"
        )
        limited = run(
            "openssl",
            "x509",
            f"-in={site.ca}",
            f"-key={site.folder}/ca.key",
            f"-extfile={extensions}",
        ).stdout
        site.ca.write_text(limited)
        user = User(self)
        user.run("join", stdin=site.run("invite", "jobs"))
        self.assertRaises(grpc.RpcError, call_with_c_library, site.ca, site.urls[1])

        repeated = run(binary("TICKETLOCK_BIN"), "init", "--dir", site.folder, *HOSTS)
        self.assertIn("move ca.pem and server.pem elsewhere", repeated.stderr)
        self.assertEqual(site.ca.read_text(), limited)

        site.ca.unlink()
        (site.folder / "server.pem").unlink()
        site.run("init", *HOSTS)
        site.server.expect("reloaded the TLS certificate")
        call_with_c_library(site.ca, site.urls[1])
        user.run("lock", "jobs/a", "true")

    def test_chromium(self) -> None:
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (home / ".pki/nssdb").mkdir(parents=True)
        certutil = ["certutil", "-d", f"sql:{home}/.pki/nssdb"]
        run(*certutil, "-N", "--empty-password")
        for site in self.sites:
            run(*certutil, "-A", "-t", "C,,", "-n", str(site.port), "-i", site.ca)

        browser = self.enterContext(sync_playwright()).chromium.launch(
            executable_path=shutil.which("chromium"),
            args=[
                "--no-proxy-server",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            ],
            env={"HOME": str(home), "PATH": os.environ["PATH"]},
        )
        page = browser.new_page()
        for site in self.sites:
            for url in site.urls:
                page.goto(url)
        with self.assertRaisesRegex(Error, "ERR_CERT_AUTHORITY_INVALID"):
            page.goto(self.impostor.urls[0])

    def test_holders_outlast_a_renewal_but_not_their_invitation(self) -> None:
        url = self.site.urls[0]
        with patch.dict(os.environ, self.joined(self.site).variables()):
            libraries = [Agent(library, url) for library in LIBRARIES]
            holders = [*libraries, Commands(COMMAND, url)]
        for holder in holders:
            self.addCleanup(holder.close)
            holder.lock("held", f"jobs/{holder.client}", 30)
            holder.expect("held", "granted")

        earlier = strictly_checked_certificate(self.site, "localhost")
        self.site.run("init", "--renew")
        wait_for(
            "the new certificate",
            lambda: strictly_checked_certificate(self.site, "localhost") != earlier,
        )
        self.check_new_connections(libraries)
        for holder in holders:
            self.assertTrue(holder.is_held("held"), holder.output)
            holder.unlock("held")

        self.site.run("invite", "--remove", "jobs")
        self.site.server.expect("the new tokens and rules apply")
        self.check_refused(libraries, "removed", url, "unknown or has expired")

    def check_new_connections(self, libraries: list[Agent]) -> None:
        for site in self.sites:
            user = self.joined(site)
            for number, url in enumerate(site.urls):
                user.run("lock", "--endpoint", url, "jobs/a", "true")
                for library in libraries:
                    key = f"jobs/{site.port}-{number}"
                    library.probe(key, url, ca=str(site.ca), token=user.token())
                    library.expect(key, "unlocked")
        self.check_refused(libraries, "impostor", self.impostor.urls[1], "(?i)certif")

    def check_refused(
        self, libraries: list[Agent], name: str, url: str, pattern: str
    ) -> None:
        for library in libraries:
            library.probe(f"jobs/{name}", url)
        for library in libraries:
            self.assertRegex(
                library.expect(f"jobs/{name}", "failed"), pattern, library.client
            )
