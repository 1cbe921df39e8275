"""Nothing that happens to nginx or HAProxy takes a lock or a place in the queue away from a living client.

The table has a row for each proxy and event, and a column for each client. In each cell, the client holds one lock, and waits
twice for another. `TICKETLOCK_ROWS` selects rows with a regular expression, for example "nginx: (reload|cut)".
"""

import contextlib
import json
import os
import re
import signal
import sys
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from agents.clients import CLIENTS, COMMAND, HTTP, Agent
from processes import BOUND_SECONDS
from support.commands import run
from support.pauses import pause, wait_for

from proxies.events import (
    LEASE_SECONDS,
    Cut,
    Event,
    Kill,
    Refusal,
    Reload,
    Reset,
    Restart,
    Silence,
    TakeOver,
    Timeout,
)
from proxies.reverse_proxies import PORTS, UNIMPLEMENTED, HaProxy, Nginx, ReverseProxy
from proxies.site import Site, call

PROXIES: list[type[ReverseProxy]] = [Nginx, HaProxy]
# The lease of the lock with which a client dies.
LAST_LEASE_SECONDS = 6
# A renewal that a client has sent before its death can be on its way for this time.
DELAY_SECONDS = 4


class Cell:
    """One client during one event. Its requests are named after their roles."""

    def __init__(self, site: Site, event: Event, agent: Agent) -> None:
        self.site, self.event, self.agent = site, event, agent
        self.failure = ""
        prefix = f"{event.name}-{agent.client}".replace(" ", "-")
        self.holder, self.first, self.second = (
            f"{prefix}-{role}" for role in ("holder", "first", "second")
        )
        self.held_key, self.awaited_key = f"{prefix}-held", f"{prefix}-awaited"

    def run(self, step: Callable[[Cell], None]) -> None:
        """Records a failure, so that the other cells can continue."""
        try:
            if not self.failure:
                step(self)
        except (AssertionError, OSError) as error:
            self.failure = "\n    ".join(
                [f"{step.__name__}: {error}", *self.agent.output[-8:]]
            )
            self.agent.close()

    def queue(self) -> None:
        self.blocking_token = self._try_lock(self.awaited_key)
        self.agent.lock(self.first, self.awaited_key, LEASE_SECONDS)
        wait_for("the first waiter", self._tickets, 0.3)
        self.agent.lock(self.second, self.awaited_key, LAST_LEASE_SECONDS)
        wait_for("the second waiter", lambda: len(self._tickets()) == 2, 0.3)
        self.tickets = self._tickets()

    def hold(self) -> None:
        self.agent.lock(self.holder, self.held_key, LEASE_SECONDS)
        self.token = self.agent.expect(self.holder, "granted")

    def survive(self) -> None:
        """Observes for longer than a lease, so that only renewals after the event can keep the lock."""
        end, is_over = time.monotonic() + LEASE_SECONDS + 0.5, False
        while not is_over:
            pause(max(0, min(2, end - time.monotonic())))
            is_over = time.monotonic() >= end
            assert [
                holder["fencing_token"]
                for holder in self._list(self.held_key, "holders")
            ] == [self.token], "the lock is lost"
            assert self.agent.is_held(self.holder) and not self.agent.events(
                self.holder, "lost"
            ), "the client has given up its lock"
            assert self._tickets() == self.tickets, "a place in the queue is lost"
        assert not self._try_lock(self.held_key), "two holders"
        self.event.confirm(self.site, self.agent.client)

    def hand_over(self) -> None:
        self.agent.unlock(self.holder)
        assert self._try_lock(self.held_key), "the lock was not released"
        assert not self.agent.events(self.first, "granted"), "two holders"
        self.site.ask("unlock", key=self.awaited_key, fencing_token=self.blocking_token)
        self._expect_grant(self.first, self.tickets[0])
        assert not self.agent.events(self.second, "granted"), "two holders"
        self.agent.unlock(self.first)
        self._expect_grant(self.second, self.tickets[1])

    def freeze(self) -> None:
        self._lose_lock(signal.SIGSTOP)
        self.agent.signal(signal.SIGCONT)
        assert not self.agent.is_held(self.second), (
            "two holders after the client has continued"
        )

    def kill(self) -> None:
        self._lose_lock(signal.SIGKILL)

    def _lose_lock(self, signal_number: int) -> None:
        self.agent.signal(signal_number)
        latest_end = time.monotonic() + DELAY_SECONDS + LAST_LEASE_SECONDS

        def is_free() -> bool:
            # Order: the time is read before the server answers, so a slow test cannot make the lease look longer.
            now, holders = time.monotonic(), self._list(self.awaited_key, "holders")
            for holder in holders:
                assert (
                    now + float(holder.get("lease_left", "0s").removesuffix("s"))
                    <= latest_end
                ), "the lock outlasts the last lease"
            return not holders

        wait_for("the end of the lease", is_free, 0.5)
        assert self._try_lock(self.awaited_key), "the lock is not free"
        assert self.agent.client != COMMAND or not self.agent.is_held(self.second), (
            "the command runs without its lock"
        )

    def _expect_grant(self, name: str, ticket: str) -> None:
        token = self.agent.expect(name, "granted")
        holders = [
            (holder["ticket"], holder["fencing_token"])
            for holder in self._list(self.awaited_key, "holders")
        ]
        assert holders == [(ticket, token)], (
            f"expected ticket {ticket} with token {token}, found {holders}"
        )

    def _try_lock(self, key: str) -> str:
        return (
            self.site.ask("try-lock", key=key, owner="test", ttl="600s")
            .get("granted", {})
            .get("fencing_token", "")
        )

    def _tickets(self) -> list[str]:
        return [waiter["ticket"] for waiter in self._list(self.awaited_key, "waiters")]

    def _list(self, key: str, role: str) -> list[dict]:
        return self.site.ask(f"locks/{key}").get("lock", {}).get(role, [])


def start_sites(stack: contextlib.ExitStack) -> Iterator[tuple[Site, list[Event]]]:
    """Several events share a site, because starting clients takes most of the processor time."""
    for proxy in PROXIES:
        groups: list[list[Event]] = [
            [Restart(), Reload(), Silence()],
            [Cut(), Reset(), Timeout()],
            [Refusal(403), Kill(), Refusal(404)],
            [Refusal(500), Refusal(UNIMPLEMENTED)],
            [TakeOver()],
        ]
        for group in groups:
            if events := [
                event
                for event in group
                if re.search(
                    os.environ.get("TICKETLOCK_ROWS", ""), f"{proxy.name}: {event.name}"
                )
            ]:
                kinds = set(map(type, group))
                flags = Silence.SERVER_FLAGS if Silence in kinds else ()
                if Refusal in kinds:
                    flags += Refusal.SERVER_FLAGS
                yield (
                    Site(
                        stack,
                        proxy,
                        *flags,
                        standby=TakeOver in kinds,
                        relays=Cut in kinds,
                    ),
                    events,
                )


def run_step(cells: list[Cell], *steps: Callable[[Cell], None]) -> None:
    with ThreadPoolExecutor(len(cells)) as pool:
        list(pool.map(lambda cell: [cell.run(step) for step in steps], cells))


def run_rows(site: Site, events: list[Event]) -> list[list[Cell]]:
    rows = [[Cell(site, event, agent) for agent in site.agents] for event in events]
    for event, cells in zip(events, rows, strict=True):
        if event.timeout_seconds != Event.timeout_seconds:
            site.proxy.stop()
            site.proxy.start(event.timeout_seconds)
        run_step(cells, Cell.queue)
        run_step(cells, Cell.hold)
        event.happen(site)
        # A frozen client is the harder case, because its connections stay open. It can also be used again.
        run_step(
            cells,
            Cell.survive,
            Cell.hand_over,
            Cell.kill if event is events[-1] and len(events) > 1 else Cell.freeze,
        )
    return rows


class ProxiesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.stack = self.enterContext(contextlib.ExitStack())

    def test_no_event_takes_a_lock_away(self) -> None:
        sites = []
        for site, events in start_sites(self.stack):
            # Order: all programs have started before any lease matters.
            libraries = [
                agent for agent in site.agents if agent.client not in (COMMAND, HTTP)
            ]
            for number, agent in enumerate(libraries):
                agent.lock("start", f"start-{number}", 60)
            for agent in libraries:
                agent.expect("start", "granted")
                agent.unlock("start")
            sites.append((site, events))
        with ThreadPoolExecutor(len(sites)) as pool:
            runs = []
            for site, events in sites:
                runs.append(pool.submit(run_rows, site, events))
                # Spreads the load: otherwise, all clients would reconnect at the same time.
                pause(1)
        rows = [row for future in runs for row in future.result()]
        table, failures = (
            ["", " " * 27 + "".join(f"{client:12}" for client in CLIENTS)],
            [],
        )
        for cells in rows:
            title = f"{cells[0].site.proxy.name}: {cells[0].event.name}"
            table.append(
                f"{title:27}"
                + "".join(f"{'FAILED' if cell.failure else 'ok':12}" for cell in cells)
            )
            failures += [
                f"{title}, {cell.agent.client}, {cell.failure}"
                for cell in cells
                if cell.failure
            ]
        print("\n".join(table), file=sys.stderr)
        if failures:
            self.fail("\n".join(failures))

    def test_page_and_api_work_below_a_prefix_with_another_host_name(self) -> None:
        for proxy in PROXIES:
            with (
                self.subTest(proxy.name),
                tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
            ):
                host = f"tools.test:{PORTS[HTTP]}"
                site = Site(self.stack, proxy, f"--advertise=http://{host}")
                url = site.endpoint(HTTP)
                request = {
                    "key": "jobs//a b?",
                    "owner": "ann",
                    "ttl": "600s",
                    "metadata": {"command": "./deploy.sh"},
                }
                self.assertEqual(
                    call(
                        f"{url}/v1/try-lock",
                        request,
                        {"Host": host, "Origin": "http://other.test"},
                    )[0],
                    403,
                )
                self.assertEqual(
                    call(
                        f"{url}/v1/try-lock",
                        request,
                        {"Host": host, "Origin": f"http://{host}"},
                    )[0],
                    200,
                )
                self.assertTrue(
                    json.loads(call(f"{url}/v1/locks/jobs//a%20b%3F")[1])["held"]
                )
                browser = [
                    "chromium",
                    "--headless",
                    "--disable-gpu",
                    "--no-proxy-server",
                    f"--user-data-dir={profile}",
                ]
                browser += [
                    f"--host-resolver-rules=MAP tools.test {site.host}, MAP * ~NOTFOUND",
                    "--virtual-time-budget=2000",
                ]
                browser += ["--no-sandbox"] if os.geteuid() == 0 else []
                browser += ["--dump-dom", f"http://{host}/locks#view=locks&client=ann"]
                page = run(*browser, timeout_seconds=4 * BOUND_SECONDS)
                self.assertIn(">./deploy.sh<", page.stdout)
                # HAProxy also forwards paths without the prefix, so the page would work with absolute URLs.
                if proxy is HaProxy:
                    self.assertIn(
                        (200, "/locks/v1/browse"), site.proxy.ended_requests(HTTP)
                    )
