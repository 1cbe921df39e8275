"""Tests the HTTP API and its OpenAPI description. test_manual.py runs the examples of docs/reference/http.md."""

import json
import pathlib
import subprocess
import sys
import tempfile
import unittest
import urllib.error
import urllib.request

from processes import BOUND_SECONDS, Server
from support.pauses import wait_for

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"


class HttpTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = Server()
        cls.addClassCleanup(cls.server.stop)
        cls.url = f"http://{cls.server.grpc}"

    def post(self, path, **fields):
        request = urllib.request.Request(self.url + path, json.dumps(fields).encode(), method="POST")
        with urllib.request.urlopen(request, timeout=BOUND_SECONDS) as response:
            return json.load(response)

    def test_the_short_calls_work(self):
        locked = self.post("/lock", key="layer", owner="node-1")
        self.assertEqual((locked["acquired"], locked["skip"], locked["error"]), (True, False, ""))
        refused = self.post("/lock", key="layer", owner="node-2", wait_timeout="0.01s")
        self.assertEqual((refused["acquired"], refused["error"]), (False, "REFUSED_REASON_WAIT_TIMEOUT"))
        self.assertTrue(self.post("/unlock", key="layer", fencing_token=locked["fencing_token"])["released"])

    def conflict(self, path, **fields):
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.post(path, **fields)
        self.assertEqual(caught.exception.code, 409)
        return json.load(caught.exception)

    def take(self, key, **fields):
        return {"key": key, "fencing_token": self.post("/v1/lock", key=key, owner="ann", **fields)["granted"]["fencing_token"]}

    def test_renewing_or_unlocking_a_lost_lock_fails(self):
        lost = self.take("lost", ttl="0.1s")
        held = self.take("lost", ttl="600s")
        results = self.conflict("/v1/renew", items=[held, lost])["results"]
        self.assertEqual([result["status"] for result in results], ["RENEW_STATUS_RENEWED", "RENEW_STATUS_NOT_HELD"])
        self.assertEqual(self.conflict("/v1/unlock", **lost)["ended_by"], "LOST_REASON_EXPIRED")
        self.assertFalse(self.post("/unlock", **lost)["released"])

        # After 60 s, the server no longer knows that the lock was lost.
        is_forgotten = lambda: self.conflict("/v1/unlock", **lost)["ended_by"] == "LOST_REASON_UNSPECIFIED"
        wait_for("the loss to be forgotten", is_forgotten, timeout_seconds=60 + BOUND_SECONDS)

    def test_only_a_retry_of_an_unlock_succeeds_again(self):
        lock = self.take("retried")
        for _ in range(2):
            self.assertEqual(self.post("/v1/unlock", **lock, unlock_id="A" * 22 + "==")["result"], "UNLOCK_RESULT_RELEASED")
        self.assertEqual(self.conflict("/v1/unlock", **lock)["result"], "UNLOCK_RESULT_ALREADY_RELEASED")

    def test_the_result_of_a_wait_names_the_store(self):
        held = self.post("/v1/lock", key="awaited", owner="node-1")
        with self.assertRaises(urllib.error.HTTPError) as caught:
            self.post("/v1/lock", key="awaited", owner="node-2", wait_timeout="0.1s")
        self.assertTrue(held["store_id"])
        self.assertEqual(json.load(caught.exception)["store_id"], held["store_id"])

    def test_errors_name_the_field_or_the_right_port(self):
        for method, path, body, parts in [
            ("POST", "/v1/lock", {"key": "k", "owner": "o", "ttl": "1m"}, ["400", "ttl: must be a duration in seconds", '"field":"ttl"']),
            ("POST", "/v1/lock", {"key": "k", "owner": "o", "mode": "SHARED"}, ["400", "mode: must be ", "LOCK_MODE_SHARED"]),
            ("POST", "/v1/renew", {"items": [{"key": "k", "fencing_token": "null"}]}, ["400", "items.fencing_token: "]),
            ("GET", "/v1/lock", None, ["405", "/v1/lock only supports POST"]),
            ("POST", "/ticketlock.v1.LockService/TryLock", {"key": "k", "owner": "o"}, ["415", "/v1/"]),
            ("GET", "/grpc.health.v1.Health/Check", None, ["415", "application/grpc"]),
            ("GET", "/metrics", None, ["404", "8477"]),
        ]:
            with self.subTest(path=path), self.assertRaises(urllib.error.HTTPError) as caught:
                data = body and json.dumps(body).encode()
                urllib.request.urlopen(urllib.request.Request(self.url + path, data, method=method), timeout=BOUND_SECONDS)
            text = f"{caught.exception.code} {caught.exception.read().decode()}"
            for part in parts:
                self.assertIn(part, text)

    def test_pages_of_other_sites_cannot_use_the_server(self):
        for path in ["/lock", "/ticketlock.v1.LockService/TryLock"]:
            other = urllib.request.Request(self.url + path, b'{"key": "site", "owner": "x"}', {"Origin": "http://example.com"})
            with self.assertRaises(urllib.error.HTTPError):
                urllib.request.urlopen(other, timeout=BOUND_SECONDS)
        own = urllib.request.Request(self.url + "/lock", b'{"key": "site", "owner": "x"}', {"Origin": self.url})
        with urllib.request.urlopen(own, timeout=BOUND_SECONDS) as response:
            self.assertTrue(json.load(response)["acquired"])

    def test_the_examples_of_the_description_work_and_need_their_required_fields(self):
        with urllib.request.urlopen(self.url + "/openapi.json", timeout=BOUND_SECONDS) as response:
            description = json.load(response)

        def status(path, body):
            try:
                with urllib.request.urlopen(self.url + path, json.dumps(body).encode(), timeout=BOUND_SECONDS) as response:
                    return response.status
            except urllib.error.HTTPError as error:
                return error.code

        for path in ["/v1/lock", "/v1/try-lock", "/v1/renew", "/v1/unlock", "/v1/check-token"]:
            content = description["paths"][path]["post"]["requestBody"]["content"]["application/json"]
            required = description["components"]["schemas"][content["schema"]["$ref"].split("/")[-1]]["required"]
            example = content["example"] | ({"key": path} if "key" in required else {})
            # The fencing token of the examples belongs to no lock.
            expected = 409 if path in ("/v1/renew", "/v1/unlock") else 200
            self.assertEqual((status(path, example), bool(required)), (expected, True), path)
            for name in required:
                self.assertEqual(status(path, {key: value for key, value in example.items() if key != name}), 400, (path, name))

    def test_a_client_that_accepts_all_listed_types_gets_its_lock_as_json(self):
        with urllib.request.urlopen(self.url + "/openapi.json", timeout=BOUND_SECONDS) as response:
            types = json.load(response)["paths"]["/v1/lock"]["post"]["responses"]["200"]["content"]
        request = urllib.request.Request(self.url + "/v1/lock", b'{"key": "generated", "owner": "x"}', {"Accept": ", ".join(types)})
        with urllib.request.urlopen(request, timeout=BOUND_SECONDS) as response:
            self.assertEqual(response.headers.get_content_type(), "application/json")
            self.assertIn("granted", json.load(response))

    def test_responses_match_the_description(self):
        schemathesis = pathlib.Path(sys.executable).with_name("schemathesis")
        # Generated requests repeat their keys, and then wait for the lease of an earlier one.
        server = Server(*"--ttl-default=100ms --ttl-max=100ms --grace-default=0s --grace-max=0s --lock-delay-max=0s".split())
        self.addCleanup(server.stop)
        url = f"http://{server.grpc}"
        run = [schemathesis, "run", f"{url}/openapi.json", "--url", url, "--exclude-path", "/v1/watch", "--checks", CHECKS]
        run += ["--max-examples", "20", "--generation-deterministic", "--no-color"]
        with tempfile.TemporaryDirectory() as folder:
            done = subprocess.run(run, cwd=folder, capture_output=True, text=True, timeout=900)
        self.assertEqual(done.returncode, 0, done.stdout[-5000:])
