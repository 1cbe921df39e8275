"""A server with an access file, its clients, and Chromium, for the tests of the web page."""

import contextlib
import hashlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import unittest
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Any

from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright
from processes import BOUND_SECONDS, Child, Server, binary
from support.paths import ROOT, TARGET

AXE = ROOT / "tests/python/node_modules/axe-core/axe.min.js"
# The token of each identity is its name with `-token`.
ACTIONS = ["revoke", "cancel", "hold", "freeze", "pool", "promote", "forget"]
PERMISSIONS = {
    "anonymous": ["inspect"],
    "ops": ["inspect", *ACTIONS],
    "team": ["acquire", "inspect", "check"],
}
PERMISSIONS |= {
    f"no-{missing}": ["inspect", *(it for it in ACTIONS if it != missing)]
    for missing in ACTIONS
}
expect.set_options(timeout=BOUND_SECONDS * 1000)


class PageTest(unittest.TestCase):
    """Each test has its own server and page. It fails if a script throws, breaks the security policy, or calls another host."""

    browser: Browser

    @classmethod
    def setUpClass(cls) -> None:
        playwright = sync_playwright().start()
        cls.addClassCleanup(playwright.stop)
        flags = [
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        ]
        cls.browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=flags
        )

    def setUp(self) -> None:
        self.stack = contextlib.ExitStack()
        self.addCleanup(self.stack.close)
        self.folder = pathlib.Path(
            self.stack.enter_context(tempfile.TemporaryDirectory())
        )
        self.write_access()
        (self.folder / "audit.log").touch()
        self.start(
            "--name=production",
            "--access",
            str(self.folder / "access.toml"),
            "--audit-log",
            str(self.folder / "audit.log"),
        )
        self.faults: list[str] = []
        self.page = self.new_page()

    def tearDown(self) -> None:
        self.assertEqual(self.faults, [])

    def write_access(
        self,
        expires: str = "2999-01-01",
        permissions: dict[str, list[str]] = PERMISSIONS,
        text: str = "",
    ) -> None:
        for identity, allowed in permissions.items():
            text += (
                f'[[rule]]\nidentity = "{identity}"\nallow = {json.dumps(allowed)}\n'
            )
            if identity != "anonymous":
                digest = hashlib.sha256(f"{identity}-token".encode()).hexdigest()
                text += f'[[token]]\nidentity = "{identity}"\nsha256 = "{digest}"\nexpires = {expires}\n'
        (self.folder / "access.new").write_text(text)
        (self.folder / "access.new").replace(self.folder / "access.toml")

    def start(
        self,
        *flags: str,
        listen: str = "127.0.0.1:0",
        store: str = "memory:",
        prefix: Sequence[str] = (),
    ) -> None:
        self.server = self.stack.enter_context(
            Server(*flags, listen=listen, store=store, prefix=prefix)
        )
        self.url = f"http://{self.server.grpc}"
        self.environment = {
            **os.environ,
            "TICKETLOCK_ENDPOINT": self.url,
            "TICKETLOCK_TOKEN": "team-token",
        }

    def new_page(self, width: int = 1200, height: int = 760, **options: Any) -> Page:
        context = self.browser.new_context(
            viewport={"width": width, "height": height}, locale="en-GB", **options
        )
        self.stack.callback(context.close)
        page = context.new_page()
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on(
            "console",
            lambda message: (
                self.faults.append(message.text) if "Policy" in message.text else None
            ),
        )
        page.on(
            "request",
            lambda request: (
                None
                if request.url.startswith(self.url)
                else self.faults.append(request.url)
            ),
        )
        return page

    def post(self, path: str, token: str = "team-token", **fields: object) -> Any:
        headers = {"Authorization": f"Bearer {token}"}
        request = urllib.request.Request(
            f"{self.url}/v1/{path}", json.dumps(fields).encode(), headers
        )
        with urllib.request.urlopen(request, timeout=BOUND_SECONDS) as response:
            return json.load(response)

    def operate(self, path: str, token: str = "ops-token", **fields: object) -> Any:
        """Performs an operator's action over HTTP, as a colleague of the page's user."""
        return self.post(path, token, **{"reason": "a colleague", **fields})

    def lock(
        self,
        key: str,
        owner: str,
        *flags: str,
        command: tuple[str, ...] = ("cat",),
        waits: bool = False,
    ) -> Child:
        """Runs `ticketlock lock`, and returns when it holds the lock or waits. `cat` runs until the test ends."""
        arguments = [
            binary("TICKETLOCK_BIN"),
            "lock",
            "-v",
            "--owner",
            owner,
            *flags,
            key,
            "--",
            *command,
        ]
        child: Child = self.stack.enter_context(
            Child(
                *arguments, env=self.environment, stdin=subprocess.PIPE, cwd=self.folder
            )
        )
        assert child.process.stdin
        self.stack.callback(child.process.stdin.close)
        child.expect("waiting" if waits else "acquired")
        return child

    def request_lock(self, key: str, owner: str, **fields: object) -> Any:
        """Sends a request over HTTP that stays open until the test ends, and returns its first event."""
        return next(self.lock_events(key, owner, **fields))

    def lock_events(self, key: str, owner: str, **fields: object) -> Iterator[Any]:
        headers = {"Authorization": "Bearer team-token", "Accept": "text/event-stream"}
        body = {"key": key, "owner": owner, "ttl": "300s", **fields}
        request = urllib.request.Request(
            f"{self.url}/v1/lock", json.dumps(body).encode(), headers
        )
        events = self.stack.enter_context(
            urllib.request.urlopen(request, timeout=BOUND_SECONDS)
        )
        return (
            json.loads(line.removeprefix(b"data:"))
            for line in events
            if line.startswith(b"data:")
        )

    def run_shell(self, command: str) -> subprocess.CompletedProcess[str]:
        """Runs a command that the page or the CLI has offered, as an operator."""
        path = f"{os.path.dirname(binary('TICKETLOCK_BIN'))}:{os.environ['PATH']}"
        return subprocess.run(
            ["sh", "-c", command],
            env={**self.environment, "PATH": path, "TICKETLOCK_TOKEN": "ops-token"},
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=BOUND_SECONDS,
        )

    def output_of(self, command: str) -> str:
        done = self.run_shell(command)
        self.assertEqual(done.returncode, 0, f"{command}: {done.stderr}")
        return done.stdout

    def offered_command(self, label: str, **inputs: str) -> str:
        """Returns the command that a dialog offers to a user who may not perform its action."""
        self.open_action(label)
        for name, value in inputs.items():
            self.page.locator(f"#{name}").fill(value)
        command = self.page.locator("#command").inner_text()
        self.page.keyboard.press("Escape")
        return command

    def read(self, path: str, **query: str) -> Any:
        response = self.page.request.get(f"{self.url}/v1/{path}", params={**query})
        self.assertTrue(response.ok, response.text())
        return response.json()

    def show_key(self, key: str) -> None:
        self.page.goto(f"{self.url}/#{urllib.parse.urlencode({'key': key})}")
        expect(self.page.locator("#verdict")).to_be_visible()

    def audit_records(self) -> list[dict[str, Any]]:
        return [
            json.loads(line)
            for line in (self.folder / "audit.log").read_text().splitlines()
        ]

    def screenshot(self, name: str) -> None:
        """Saves a picture in target/screenshots, and checks the view with axe-core."""
        self.page.screenshot(
            path=TARGET / "screenshots" / f"{name}.png", full_page=True
        )
        self.assertTrue(
            self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"),
            "the page is too wide",
        )
        self.page.evaluate(AXE.read_text() + "; 0")
        violations = self.page.evaluate(
            "axe.run({ preload: false }).then(result => result.violations)"
        )
        found = [
            (it["id"], it["nodes"][0]["html"])
            for it in violations
            if it["impact"] in ("serious", "critical")
        ]
        self.assertEqual(found, [], name)

    def sign_in(self, identity: str) -> None:
        self.page.locator("#account").click()
        self.page.get_by_label("Invitation or access token").fill(f"{identity}-token")
        self.page.keyboard.press("Enter")
        expect(self.page.locator("#account")).to_have_text(f"Sign out ({identity})")

    def open_action(self, label: str, reason: str = "because") -> None:
        name = re.compile("^" + re.escape(label).replace("/", "\\/") + "(:|$)")
        self.page.locator("#view").get_by_role("button", name=name).first.click()
        self.page.get_by_label("Reason").fill(reason)

    def act(self, label: str, reason: str, result: str, **inputs: str) -> None:
        self.open_action(label, reason)
        for name, value in inputs.items():
            self.page.locator(f"#{name}").fill(value)
        self.page.locator("#confirm").click()
        expect(self.page.locator("#result")).to_contain_text(result)

    def confirm(self) -> None:
        self.page.locator("#confirm").click()

    def expect_text(self, element: str, text: str) -> None:
        expect(self.page.locator(f"#{element}")).to_contain_text(text)

    def follow(self, *links: str) -> None:
        for name in links:
            self.page.get_by_role("link", name=name, exact=True).first.click()

    def region(self, name: str) -> Locator:
        return self.page.get_by_role("region", name=name, exact=True)

    def rows(self, title: str) -> Locator:
        return self.page.get_by_role("table", name=title, exact=True).locator(
            "tbody tr"
        )
