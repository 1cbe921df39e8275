"""Goal: a server works with the TLS and authentication setups of existing etcd clusters, and its errors name the cause."""

import shutil
import signal
import tempfile
import unittest
from pathlib import Path

from processes import Child, Server, binary, free_port
from support.certificates import create_certificate
from support.commands import run
from support.containers import final_log
from support.etcd import ETCDCTL, running_etcd
from support.pauses import wait_for
from support.postgres import ENVIRONMENT

from faults.etcd_scene import ACCOUNTS, HAPROXY, HAPROXY_ENVIRONMENT
from faults.probes import post

MISSING = "requested a client certificate.*cert_file and key_file"
REJECTED = "after it received the client certificate"


class CertificateScene(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.address = f"127.0.0.1:{free_port()}"
        self.ca = self.folder / "ca.crt"
        create_certificate(self.ca, self.folder / "ca.key", "", is_authority=True)
        for name in "etcd", "root", "app":
            self.issue(name, issuer=self.ca)

    def issue(self, name, **options):
        files = [self.folder / f"{name}.{ending}" for ending in ("crt", "key")]
        create_certificate(*files, **options)

    def running_etcd(self, *options):
        return running_etcd(
            self.folder / "data",
            "--bcrypt-cost=4",
            f"--cert-file={self.folder}/etcd.crt",
            f"--key-file={self.folder}/etcd.key",
            *options,
            url=f"https://{self.address}",
        )

    def start_etcd(self, *options):
        """Starts an etcd that requires a client certificate."""
        self.enterContext(self.running_etcd(f"--trusted-ca-file={self.ca}", *options))

    def etcdctl(self, *commands, stdin=None):
        for command in commands:
            run(
                ETCDCTL,
                f"--endpoints=https://{self.address}",
                f"--cacert={self.ca}",
                f"--cert={self.folder}/root.crt",
                f"--key={self.folder}/root.key",
                *command.split(),
                env=ENVIRONMENT,
                stdin=stdin,
            )

    def url(self, name=None, login=""):
        """Returns a store URL with the client certificate of this name."""
        url = f"etcd://{login}{self.address}?ca_file={self.ca}"
        if name:
            url += f"&cert_file={self.folder}/{name}.crt"
            url += f"&key_file={self.folder}/{name}.key"
        return url

    def expect_grant(self, server):
        def is_granted():
            request = {"key": f"key{free_port()}", "owner": "test", "ttl": "60s"}
            return "granted" in post(server, "try-lock", request)

        wait_for("a grant", is_granted)

    def check_works(self, url, prefix=()):
        with Server("--wait-for-store=20s", store=url, prefix=prefix) as server:
            self.expect_grant(server)

    def start_error(self, url):
        options = ["--store", url, "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
        done = run(binary("TICKETLOCK_BIN"), "serve", *options, status=None)
        self.assertNotEqual(done.returncode, 0)
        return done.stderr


class ClientCertificateTest(CertificateScene):
    def test_the_common_name_is_the_user_with_client_cert_auth(self):
        self.start_etcd("--client-cert-auth")
        self.etcdctl(*ACCOUNTS)
        self.issue("stranger", issuer=self.ca)

        self.check_works(self.url("app"))
        self.assertIn("permission denied", self.start_error(self.url("stranger")))
        self.check_works(self.url("stranger", "app:secret@"))

    def test_changes_to_other_users_do_not_disturb_a_common_name(self):
        """etcd rejects a request that overlaps such a change, and expects a retry."""
        self.start_etcd("--client-cert-auth")
        self.etcdctl(*ACCOUNTS)
        server = self.enterContext(Server(store=self.url("app") + "&compact=off"))
        self.expect_grant(server)

        load = ["bench", "pairs", "--workers=4", "--duration=10m"]
        endpoint = f"--endpoint=http://{server.grpc}"
        with Child(binary("TICKETLOCK_BIN"), *load, endpoint) as bench:
            for number in range(40):
                self.etcdctl(f"user add other{number} --no-password")
            is_loaded = bench.process.poll() is None
        self.assertNotRegex(final_log(server), "stepped down.* is old")
        self.assertTrue(is_loaded)

    def test_a_trusted_ca_alone_still_needs_a_password(self):
        self.start_etcd()
        self.check_works(self.url("app"))

        self.etcdctl(*ACCOUNTS)
        self.assertIn("user name is empty", self.start_error(self.url("app")))
        self.check_works(self.url("app", "app:secret@"))

    def test_a_missing_or_rejected_certificate_is_named(self):
        self.start_etcd("--client-cert-auth")
        self.issue("foreign")
        # The underlying error depends on a race between our first write and etcd's alert.
        for _ in range(5):
            self.assertRegex(self.start_error(self.url()), MISSING)
            self.assertRegex(self.start_error(self.url("foreign")), REJECTED)

    def test_each_file_needs_the_other_and_implies_tls(self):
        cert = f"cert_file={self.folder}/app.crt"
        key = f"key_file={self.folder}/app.key"
        for parameters, expected in [
            (cert, "cert_file requires key_file"),
            (key, "key_file requires cert_file"),
            (f"{cert}&key_file={self.folder}/root.key", "does not match"),
        ]:
            error = self.start_error(f"etcd://{self.address}?{parameters}")
            self.assertIn(expected, error)

        self.start_etcd()
        system_roots = ["env", f"SSL_CERT_FILE={self.ca}"]
        self.check_works(f"etcd://{self.address}?{cert}&{key}", system_roots)

    def test_the_certificate_can_be_rotated(self):
        with self.running_etcd(f"--trusted-ca-file={self.ca}"):
            server = Server("--wait-for-store=20s", store=self.url("app"))
            self.enterContext(server)
            self.issue("new")
            shutil.copy(self.folder / "new.crt", self.folder / "app.crt")
            server.expect("does not match the private key")
            self.expect_grant(server)

            # This etcd does not trust the new certificate, which the test login reveals.
            shutil.copy(self.folder / "new.key", self.folder / "app.key")
            server.process.send_signal(signal.SIGHUP)
            server.expect(REJECTED)
            self.expect_grant(server)

        with self.running_etcd(f"--trusted-ca-file={self.folder}/new.crt"):
            self.expect_grant(server)

    def test_a_proxy_can_ask_for_an_optional_certificate(self):
        """Neither the request itself nor a later timeout is blamed on the certificate."""
        plain = self.enterContext(running_etcd(self.folder / "data"))
        pem = self.folder / "proxy.pem"
        parts = [self.folder / "etcd.crt", self.folder / "etcd.key"]
        pem.write_text("".join(part.read_text() for part in parts))
        hung = f"127.0.0.1:{free_port()}"
        tls = f"ssl crt {pem} alpn h2 ca-file {self.ca} verify optional"
        config = self.folder / "haproxy.cfg"
        config.write_text(f"""
            defaults
                mode tcp
                timeout connect 5s
                timeout client 1h
                timeout server 1h
            listen etcd
                bind {self.address} {tls}
                server one {plain.removeprefix("etcd://")}
            listen hung
                bind {hung} {tls}
                tcp-request inspect-delay 1h
                tcp-request content accept if WAIT_END
        \n""")
        self.enterContext(Child(HAPROXY, "-db", "-f", config, env=HAPROXY_ENVIRONMENT))
        self.check_works(self.url())

        error = self.start_error(f"etcd://{hung}?ca_file={self.ca}")
        self.assertIn("no response within", error)
        self.assertNotIn("certificate", error)

    def test_the_etcd_of_kubernetes_is_not_compacted(self):
        self.start_etcd("--client-cert-auth")
        self.etcdctl("put compact_rev_key 1")
        self.assertRegex(self.start_error(self.url("app")), "Kubernetes.*compact=off")
        self.check_works(self.url("app") + "&compact=off")

        # This user may not read the key.
        self.etcdctl(*ACCOUNTS)
        self.check_works(self.url("app"))


class ServerCertificateTest(CertificateScene):
    def test_a_configured_self_signed_certificate_is_accepted(self):
        """`openssl req -x509` marks the certificate as a CA."""
        self.issue("etcd", is_authority=True)
        self.enterContext(self.running_etcd())
        self.assertIn("invalid peer certificate", self.start_error(self.url()))

        corrupt = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
        self.ca.write_text(corrupt + (self.folder / "etcd.crt").read_text())
        self.check_works(self.url())
        other_name = self.url().replace("127.0.0.1", "localhost")
        self.assertIn("not valid for name", self.start_error(other_name))


class HintTest(CertificateScene):
    def test_tls_is_missing_from_the_url(self):
        self.enterContext(self.running_etcd())
        for _ in range(5):
            error = self.start_error(f"etcd://{self.address}")
            self.assertIn("if it requires TLS", error)

    def test_the_ca_is_unknown(self):
        self.enterContext(self.running_etcd())
        error = self.start_error(f"etcd://{self.address}?tls=on")
        self.assertRegex(error, "UnknownIssuer.*set ca_file")

        # A CA with the same name, from another cluster.
        self.issue("ca", hosts="", is_authority=True)
        self.assertRegex(self.start_error(self.url()), "BadSignature.*set ca_file")

    def test_a_self_signed_certificate_is_not_configured(self):
        self.issue("etcd", is_authority=True)
        self.enterContext(self.running_etcd())
        self.assertIn("if it is self-signed", self.start_error(self.url()))

    def test_auto_tls_is_not_supported(self):
        data, url = self.folder / "data", f"https://{self.address}"
        self.enterContext(running_etcd(data, "--auto-tls", url=url))
        store = f"etcd://{self.address}?ca_file={data}/fixtures/client/cert.pem"
        self.assertRegex(self.start_error(store), "--auto-tls.*P-521")

    def test_the_user_or_the_password_is_missing(self):
        self.start_etcd()
        password = self.folder / "password"
        password.write_text("\n")
        with_file = self.url("app", "app@") + f"&password_file={password}"
        # Without authentication, etcd needs no password.
        self.check_works(with_file)

        self.etcdctl(*ACCOUNTS)
        error = self.start_error(self.url("app"))
        self.assertRegex(error, "user name is empty.*a user and a password")
        error = self.start_error(with_file)
        self.assertRegex(error, "authentication failed.*the password is empty")
        password.write_text("wrong")
        self.assertNotIn("empty", self.start_error(with_file))

    def test_a_user_without_a_password_hides_the_common_name(self):
        self.start_etcd("--client-cert-auth")
        self.etcdctl(*ACCOUNTS)
        error = self.start_error(self.url("app", "app@"))
        self.assertRegex(error, "authentication failed.*remove the user from the URL")
        error = self.start_error(self.url("app", "app:wrong@"))
        self.assertNotIn("remove the user", error)
