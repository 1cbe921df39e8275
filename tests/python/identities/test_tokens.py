"""Goal: only a valid JWT that matches an entry is admitted, and each refusal says why without showing the token."""

import base64
import hashlib
import hmac
import json
import queue
import time
from urllib.request import Request, urlopen

import grpc
from processes import binary
from stubs import lock_pb2, session_pb2
from support.commands import run

from identities.provider import AUDIENCE, Provider
from identities.site import OK, RULES, IssuerTest, bearer


def encoded(part: bytes | dict) -> str:
    content = part if isinstance(part, bytes) else json.dumps(part).encode()
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


class TokensTest(IssuerTest):
    def test_bad_tokens_are_refused(self) -> None:
        """The file has rules for `*` and `anonymous`, and trusts a second issuer that uses the same key ID."""
        other = self.enterContext(Provider(self.folder))
        stranger = self.enterContext(Provider(self.folder))
        self.access.write_text(
            RULES + self.provider.entry() + other.entry().replace("456789", "2")
        )
        self.start_with_keys()
        self.wait_for_outcome(other.token(repository_id="2"), OK)

        token, now, url = self.provider.token, int(time.time()), self.provider.url
        header, claims, signature = token().split(".")
        (public_key,) = self.provider.send("public_keys")
        (strangers_key,) = stranger.send("public_keys")
        signed = f"{encoded({'alg': 'HS256', 'kid': 'first'})}.{claims}"
        modulus = base64.urlsafe_b64decode(public_key["n"] + "==")
        mac = hmac.digest(modulus, signed.encode(), hashlib.sha256)
        _, changed_claims, _ = token(repository_id="1").split(".")
        unmatched = "matches no .* add one"

        cases = {
            "alg none": (
                f"{encoded({'alg': 'none', 'kid': 'first'})}.{claims}.",
                "unsigned",
            ),
            "empty signature": (f"{header}.{claims}.", "signature is invalid"),
            "two parts": (f"{header}.{claims}", "malformed"),
            "truncated": (token()[:-8], "signature is invalid"),
            "changed claims": (
                f"{header}.{changed_claims}.{signature}",
                "signature is invalid",
            ),
            "HMAC with the public key": (f"{signed}.{encoded(mac)}", "RS256 or ES256"),
            "other algorithm than the key's": (
                f"{encoded({'alg': 'ES256', 'kid': 'first'})}.{claims}.{signature}",
                "signature is invalid",
            ),
            "another issuer's key": (other.token(iss=url), "signature is invalid"),
            "another issuer's entry": (other.token(), unmatched),
            "unknown issuer": (stranger.token(), r"issuer \(iss\)"),
            "issuer with a suffix": (token(iss=f"{url}/"), r"issuer \(iss\)"),
            "list of issuers": (token(iss=[url]), r"issuer \(iss\)"),
            "embedded key": (
                stranger.token(iss=url, header={"jwk": strangers_key}),
                "must not contain a key",
            ),
            "embedded certificate": (
                token(header={"x5c": ["MAA="]}),
                "must not contain a key",
            ),
            "key URL": (
                stranger.token(iss=url, header={"jku": f"{stranger.url}/jwks"}),
                "must not contain a key",
            ),
            "certificate URL": (
                token(header={"x5u": f"{stranger.url}/jwks"}),
                "must not contain a key",
            ),
            "no key ID": (token(header={"kid": None}), "no key ID"),
            "oversized": (token(padding="x" * 7000), "larger than 8 KiB"),
            "expired": (token(exp=now - 1), "has expired"),
            "no expiry": (token(exp=None), "no expiry"),
            "expiry as text": (token(exp=str(now + 600)), "no expiry"),
            "not yet valid": (token(nbf=now + 300), "not valid yet"),
            "start as text": (token(nbf="0"), "not valid yet"),
            "no audience": (token(aud=None), r"audience \(aud\)"),
            "empty audiences": (token(aud=[]), r"audience \(aud\)"),
            "longer audience": (token(aud=f"{AUDIENCE}.evil"), r"audience \(aud\)"),
            "longer ID": (token(repository_id="4567890"), unmatched),
            "shorter ID": (token(repository_id="45678"), unmatched),
            "ID as a number": (token(repository_id=456789), unmatched),
            "ID in a list": (token(repository_id=["456789"]), unmatched),
            "longer branch": (token(ref="refs/heads/main2"), "does not list its ref"),
            "other case": (token(ref="refs/heads/Main"), "does not list its ref"),
            "missing claim": (token(ref=None), "does not list its ref"),
            "pull_request_target": (
                token(event_name="pull_request_target"),
                "event_name, pull_request_target",
            ),
        }
        for name, (bad, problem) in cases.items():
            with self.subTest(name):
                refusal = self.outcome(bad)
                self.assertRegex(refusal, f"^UNAUTHENTICATED: the JWT.*{problem}")
                self.assertNotIn("eyJ", refusal)
                if "signature" in problem:
                    self.assertNotIn("repo:shop", refusal)

        self.assertEqual(stranger.count("key_requests"), 0)
        self.assertNotIn("eyJ", self.stop_and_read_log())

    def test_valid_variants_are_admitted(self) -> None:
        self.provider.send("add_key", kid="curve", algorithm="ES256")
        events = 'event_name = ["push", "pull_request_target"], ref ='
        self.access.write_text(self.access.read_text().replace("ref =", events))
        self.start_with_keys()
        token = self.provider.token
        for good in (
            token(kid="curve"),
            token(aud=["other", AUDIENCE]),
            token(nbf=int(time.time()) + 30),
            token(nbf=None, exp=time.time() + 60.5),
            token(event_name="pull_request_target"),
        ):
            self.assertEqual(self.outcome(good), OK)

    def test_the_log_the_error_and_the_audit_log_name_the_workload(self) -> None:
        self.start_with_keys()
        refused = self.provider.token(ref="refs/heads/fix", sub="a\nb")
        error = self.command("ls", token=refused, status=69)
        self.assertIn("does not list its ref", error)
        self.assertNotIn("ticketlock invite", error)
        (line,) = self.server.expect(
            r"(request refused.*does not list its ref.*)"
        ).groups()
        self.assertRegex(
            line, rf"iss \S*{self.provider.url}\S*, sub \S*a\\+nb\S*, aud \S*{AUDIENCE}"
        )

        # On this host, the CLI would use the admin socket instead of the token.
        freeze = {"prefix": "jobs/", "duration": "60s", "reason": "test", "by": "ann"}
        headers = dict(bearer(self.provider.token())) | {
            "content-type": "application/json"
        }
        request = Request(
            f"{self.endpoint}/v1/freeze", json.dumps(freeze).encode(), headers
        )
        urlopen(request).close()
        record = json.loads((self.folder / "audit.log").read_text().splitlines()[0])
        self.assertEqual(record["identity"], "web")
        self.assertEqual(
            record["jwt"],
            {"iss": self.provider.url, "sub": "repo:shop/web:ref:refs/heads/main"},
        )

    def test_an_expired_session_only_keeps_what_it_has(self) -> None:
        self.start_with_keys()
        token = self.provider.token(seconds=4)
        outbox: queue.SimpleQueue = queue.SimpleQueue()
        responses = self.locks.Session(
            iter(outbox.get, None), metadata=bearer(token), timeout=60
        )
        self.addCleanup(outbox.put, None)
        outbox.put(session_pb2.SessionRequest(number=1, hello={"owner": "ann"}))
        numbers = iter(range(2, 100))

        def call(**request: dict):
            number = next(numbers)
            outbox.put(
                session_pb2.SessionRequest(
                    number=number, calls=[{"id": number, **request}]
                )
            )
            return next(
                event
                for response in responses
                for event in response.events
                if event.id == number
            )

        def lock(key: str) -> dict:
            return {"key": key, "request_id": key.encode() * 16, "ttl": {"seconds": 60}}

        held = {"key": "a", "fencing_token": call(lock=lock("a")).granted.fencing_token}
        other = self.locks.TryLock(
            lock_pb2.TryLockRequest(key="c", owner="ann", ttl={"seconds": 60}),
            metadata=bearer(self.provider.token()),
        )
        foreign = {"key": "c", "fencing_token": other.granted.fencing_token}
        watch = self.locks.WatchLocks(
            lock_pb2.WatchLocksRequest(), metadata=bearer(token), timeout=60
        )
        with self.assertRaisesRegex(
            grpc.RpcError, "(?s)UNAVAILABLE.*its JWT has expired"
        ):
            list(watch)

        for request in (
            {"lock": lock("b")},
            {"get": {"key": "a"}},
            {"list": {}},
            {"renew": foreign},
            {"unlock": foreign},
        ):
            self.assertEqual(call(**request).error.reason, "UNAUTHENTICATED")
        self.assertEqual(call(renew=held).renew.status, lock_pb2.RENEW_STATUS_RENEWED)
        self.assertEqual(
            call(unlock=held).unlock.result, lock_pb2.UNLOCK_RESULT_RELEASED
        )
        with self.assertRaisesRegex(grpc.RpcError, "the JWT has expired"):
            call(renew=held)

    def test_a_waiter_still_sees_the_holder_after_its_token_expires(self) -> None:
        self.start_with_keys()
        self.locks.TryLock(
            lock_pb2.TryLockRequest(key="a", owner="ann", ttl={"seconds": 60}),
            metadata=bearer(self.provider.token()),
        )
        request = lock_pb2.LockRequest(
            key="a", owner="bob", wait_timeout={"seconds": 5}
        )
        token = self.provider.token(seconds=4)
        *_, last = self.locks.Lock(request, metadata=bearer(token), timeout=60)
        self.assertIn('owner: "web/ann"', str(last.refused))

    def test_a_stream_ends_if_its_entry_gives_another_identity(self) -> None:
        self.start_with_keys()
        request = lock_pb2.LockRequest(key="a", owner="ann")
        stream = self.locks.Lock(
            request, metadata=bearer(self.provider.token()), timeout=60
        )
        self.assertTrue(next(stream).HasField("granted"))
        self.reload(RULES + self.provider.entry().replace('"web"', '"other"'))
        with self.assertRaisesRegex(grpc.RpcError, "entry was removed"):
            list(stream)

    def test_invite_leaves_the_rules_of_a_workload_alone(self) -> None:
        """This is how a repository moves from an invitation to its own token."""
        setup = self.folder / "locks"
        access = setup / "access.toml"
        run(binary("TICKETLOCK_BIN"), "init", "--dir", setup, self.listen)
        invite = [binary("TICKETLOCK_BIN"), "invite", "--dir", setup]
        run(*invite, "web", "--prefix=deploy/")
        access.write_text(access.read_text() + self.provider.entry())
        removal = run(*invite, "--remove", "web")
        self.assertIn('[[issuer.workload]] still admits "web"', removal.stderr)
        migrated = access.read_text()
        self.assertNotIn("sha256 =", migrated)
        self.assertIn('prefix = "deploy/"', migrated)
        self.assertIn(self.provider.entry(), migrated)

        widened = run(*invite, "web", "--prefix=jobs/", status=64)
        self.assertIn("belongs to an [[issuer.workload]]", widened.stderr)
        self.assertEqual(access.read_text(), migrated)
