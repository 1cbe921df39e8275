"""Goal: the server follows an issuer's keys with few requests, and an outage of the issuer costs no lock."""

import re
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from stubs import lock_pb2
from support.pauses import wait_for

from identities.provider import Provider
from identities.site import OK, RULES, IssuerTest, bearer
from identities.test_tokens import encoded

PENDING = "SIGNING_KEY_UNKNOWN"
FETCH_INTERVAL_SECONDS = 5


class Tunnel(socketserver.StreamRequestHandler):
    """An HTTP proxy that connects every `CONNECT` request to the port `server.target` on loopback."""

    def handle(self) -> None:
        self.server.requests.append(
            b"".join(iter(self.rfile.readline, b"\r\n")).decode()
        )
        with socket.create_connection(("127.0.0.1", self.server.target)) as target:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            threading.Thread(
                target=self.copy, args=[self.connection, target], daemon=True
            ).start()
            self.copy(target, self.connection)

    def copy(self, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(65536):
                target.sendall(data)
        except OSError:
            return


class KeysTest(IssuerTest):
    def wait_for_warning(self, reason: str) -> None:
        self.server.expect(f"signing keys failed.*{reason}")
        self.assertIn('ticketlock_warning{kind="maintenance_failed"} 1', self.metrics())

    def test_a_new_key_is_fetched_and_a_withdrawn_one_ends_its_streams(self) -> None:
        self.start_with_keys()
        old = self.provider.token()
        stream = self.locks.Lock(
            lock_pb2.LockRequest(key="a", owner="ann"), metadata=bearer(old), timeout=60
        )
        self.assertTrue(next(stream).HasField("granted"))

        self.provider.send("add_key", kid="second", algorithm="ES256")
        self.provider.send("remove_key", kid="first")
        new = self.provider.token(kid="second")
        wait_for("the new key", lambda: not self.outcome(new).startswith(PENDING))
        self.assertEqual(self.outcome(new), OK)
        with self.assertRaisesRegex(
            grpc.RpcError, "signing key or its .* entry was removed"
        ):
            list(stream)
        self.wait_for_outcome(
            old, "UNAUTHENTICATED: the JWT's signing key (kid) is not among"
        )

    def test_a_key_that_was_missing_earlier_is_retryable_again(self) -> None:
        self.start_with_keys()
        _, claims, signature = self.provider.token().split(".")
        token = f"{encoded({'alg': 'RS256', 'kid': 'later'})}.{claims}.{signature}"
        fetches = self.provider.count("key_requests")
        self.assertRegex(self.outcome(token), f"^{PENDING}")
        wait_for("a fetch", lambda: self.provider.count("key_requests") > fetches)
        # Polling with the token would cause fetches, each of which renews the verdict.
        self.wait_for_expiry(self.provider.token(seconds=14))
        self.assertRegex(self.outcome(token), f"^{PENDING}")

    def test_a_flood_of_unknown_keys_causes_few_fetches_and_no_delay(self) -> None:
        self.start_with_keys()
        good = self.provider.token()
        _, claims, signature = good.split(".")
        started = time.monotonic()
        is_over = threading.Event()

        def flood(thread: int) -> int:
            sent = 0
            while not is_over.is_set():
                header = encoded({"alg": "RS256", "kid": f"{thread}-{sent}"})
                self.assertRegex(
                    self.outcome(f"{header}.{claims}.{signature}"), f"^{PENDING}"
                )
                sent += 1
            return sent

        with ThreadPoolExecutor() as pool:
            floods = [pool.submit(flood, thread) for thread in range(3)]
            try:
                self.provider.send("add_key", kid="second", algorithm="ES256")
                self.wait_for_outcome(self.provider.token(kid="second"), OK)

                # A request that waited for a fetch would now take its timeout of 10 s.
                self.provider.send("configure", outage="hang")
                hanging_since = time.monotonic()
                slowest = 0.0
                while (
                    sent_at := time.monotonic()
                ) < hanging_since + 2 * FETCH_INTERVAL_SECONDS:
                    self.assertEqual(
                        self.outcome(self.provider.token(jti=str(sent_at))), OK
                    )
                    slowest = max(slowest, time.monotonic() - sent_at)
            finally:
                is_over.set()

        sent, fetches = (
            sum(it.result() for it in floods),
            self.provider.count("key_requests"),
        )
        print(
            f"{sent} unknown key IDs, {fetches} fetches, slowest valid call {slowest:.3f} s"
        )
        self.assertGreater(sent, 500)
        self.assertLessEqual(
            fetches, 2 + (hanging_since - started) // FETCH_INTERVAL_SECONDS + 1
        )
        self.assertLess(slowest, 2)

    def test_stored_keys_outlast_a_restart_until_their_issuer_is_removed(self) -> None:
        self.start_with_keys()
        token = self.provider.token()

        def is_stored() -> bool:
            files = filter(Path.is_file, (self.folder / "data").iterdir())
            return any(b'"fetched"' in file.read_bytes() for file in files)

        wait_for("the keys in the store", is_stored)
        self.server.process.kill()
        self.server.stop()
        self.provider.send("configure", outage="error")
        self.start()
        self.assertEqual(self.outcome(token), OK)
        self.assertRegex(
            self.metrics(),
            rf'issuer_keys_age_seconds{{issuer="{self.provider.url}"}} \d\d?\n',
        )
        self.wait_for_warning("HTTP status 503")
        self.assertEqual(self.outcome(token), OK)

        self.reload(RULES)
        self.wait_for_outcome(token, "UNAUTHENTICATED: the JWT's issuer")
        wait_for(
            "the end of the metric",
            lambda: "issuer_keys_age_seconds{" not in self.metrics(),
        )
        self.reload(RULES + self.provider.entry())
        self.wait_for_outcome(token, PENDING)
        self.provider.send("configure", outage="")
        self.wait_for_outcome(token, OK)
        wait_for(
            "the end of the warning",
            lambda: 'kind="maintenance_failed"} 0' in self.metrics(),
        )

    def test_a_bad_response_gives_no_keys_and_a_warning(self) -> None:
        reasons = {
            "hang": "no response within",
            "redirect": "HTTP status 302",
            "empty": "no RS256 or ES256 signing key",
            "huge": "length limit exceeded",
            "plaintext": "jwks_uri .* is not an https",
            "other issuer": "describes another issuer",
        }
        for outage, reason in reasons.items():
            with self.subTest(outage):
                self.provider.send("configure", outage=outage)
                self.start()
                self.assertIn("SERVING", self.command("health"))
                self.wait_for_warning(reason)
                self.assertRegex(self.outcome(self.provider.token()), f"^{PENDING}")
            self.server.stop()

    def test_the_issuers_certificate_is_verified(self) -> None:
        other = self.enterContext(Provider(self.folder))
        trusting = self.access.read_text()
        for line in "", f'ca_file = "{other.ca}"':
            self.access.write_text(re.sub("ca_file.*", line, trusting))
            self.start()
            self.wait_for_warning("invalid peer certificate")
            self.server.stop()
        self.assertEqual(self.provider.count("key_requests"), 0)

    def test_only_an_http_proxy_is_used(self) -> None:
        for scheme in "https", "socks5":
            url = f"{scheme}://ann:secret@127.0.0.1:{self.provider.port}"
            self.start("env", "-i", f"HTTPS_PROXY={url}")
            self.wait_for_warning("must have an http:// URL")
            self.server.stop()

    def test_keys_are_fetched_through_the_proxy_and_only_for_an_issuer(self) -> None:
        proxy = self.enterContext(
            socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel)
        )
        proxy.daemon_threads = True
        proxy.target, proxy.requests = self.provider.port, []
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        self.addCleanup(proxy.shutdown)

        self.access.write_text(RULES)
        url = f"http://ann:secret@127.0.0.1:{proxy.server_address[1]}"
        self.start("env", "-i", f"HTTPS_PROXY={url}")
        token = self.provider.token()
        self.assertRegex(self.outcome(token), "^UNAUTHENTICATED")
        self.assertEqual(proxy.requests, [])

        self.reload(RULES + self.provider.entry())
        self.wait_for_outcome(token, OK)
        self.assertRegex(
            proxy.requests[0],
            f"(?s)^CONNECT localhost:{self.provider.port} .*Basic YW5uOnNlY3JldA==",
        )
