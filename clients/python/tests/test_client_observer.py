"""Goal: errors name the holder, and the observer sees each request's events in its caller's context without affecting the lock."""

import asyncio
import contextlib
import pickle
import sys
import threading
import unittest
from collections.abc import Callable

from processes import BOUND_SECONDS, Server
from support.paths import ROOT
from support.pauses import pause

sys.path.insert(0, str(ROOT / "clients/python/src"))

import ticketlock  # noqa: E402
from ticketlock import LockLost, NotAcquired, Observation  # noqa: E402

SECRET = {"trace": "abc", "note": "a\nb", "command": "deploy secret"}
HELD = (
    r"held by other for [\d.]+m?s with fencing token \d+ \(note=a\\u000ab, trace=abc\)"
)


def cycle(key: str, end: str = "released SUCCESS") -> list[str]:
    return [f"{key} waiting", f"{key} granted", f"{key} {end}"]


def nothing(*_: object) -> None:
    pass


class Scene(unittest.TestCase):
    def start(self, *flags: str) -> None:
        self.url = self.enterContext(Server(*flags)).grpc
        self.other = self.enterContext(ticketlock.Client(self.url, owner="other"))
        self.events: list[Observation] = []
        # The threads or tasks in which the observer has run.
        self.callers: set[object] = set()
        self.act: Callable[[Observation], object] = nothing

    def observe(self, event: Observation) -> object:
        self.events.append(event)
        try:
            self.callers.add(asyncio.current_task())
        except RuntimeError:
            self.callers.add(threading.current_thread())
        return self.act(event)

    def told(self) -> list[str]:
        """Returns the events since the last call, each as its key, kind, result and blocker."""
        events, self.events = self.events, []
        words = [
            (it.key, it.kind, it.result, it.blocker and it.blocker.owner)
            for it in events
        ]
        return [" ".join(filter(None, line)) for line in words]

    def on(self, kind: str, action: Callable[[], object]) -> None:
        self.act = lambda event: event.kind == kind and action()


class BlockingTest(Scene):
    def setUp(self) -> None:
        self.start()

    def start(self, *flags: str) -> None:
        super().start(*flags)
        self.client = self.enterContext(
            ticketlock.Client(self.url, observer=self.observe)
        )

    def test_a_refusal_names_the_holder_but_not_its_command(self) -> None:
        self.other.lock("k", metadata=SECRET)
        for options, ending in [
            ({"wait_timeout": 0}, "$"),
            ({"wait_timeout": 0.05}, "$"),
            ({"timeout": 1}, " when the request was queued or last updated$"),
        ]:
            with self.assertRaisesRegex(
                NotAcquired, f": lock k .*: {HELD}{ending}"
            ) as caught:
                self.client.run("k", self.fail, **options)
            error = pickle.loads(pickle.dumps(caught.exception))
            self.assertEqual(error.holder.metadata, SECRET)
            self.assertEqual(
                self.told(), ["k waiting", f"k refused {error.reason} other"]
            )

    def test_each_way_to_acquire_reports_in_the_calling_thread(self) -> None:
        client = self.client

        def unlock_twice(lock: ticketlock.Lock, *_: object) -> None:
            lock.unlock()
            lock.release(success=False)

        def reenter(*_: object) -> None:
            client.run("k", nothing, reentrant=True)
            client.lock("k", reentrant=True).unlock()

        for form in [
            lambda: unlock_twice(client.lock("k")),
            lambda: unlock_twice(client.try_lock("k")),
            client.locked("k")(nothing),
            lambda: client.run("k", nothing),
            lambda: client.run("k", unlock_twice),
            lambda: client.run("k", reenter, reentrant=True),
            lambda: client.run_many(["k"], nothing),
            lambda: client.lead("k", nothing),
        ]:
            form()
            self.assertEqual(self.told(), cycle("k"))
        self.assertEqual(self.callers, {threading.current_thread()})

    def test_the_last_event_says_how_the_hold_ended(self) -> None:
        with contextlib.suppress(KeyError), self.client.lock("k"):
            raise KeyError
        self.assertEqual(self.told(), cycle("k", "released FAILURE"))

        self.client.lock("k", record_run=True).unlock()
        self.assertEqual(self.told(), cycle("k", "released UNSPECIFIED"))

        with self.client.lock("k") as lock:
            self.client.unlock_token("k", lock.detach())
        self.assertEqual(self.told(), ["k waiting", "k granted"])

        outer, inner = self.client.lock("k"), self.client.lock("k", reentrant=True)
        outer.unlock()
        self.assertEqual(self.told(), ["k waiting", "k granted"])
        inner.unlock()
        self.assertEqual(self.told(), ["k released SUCCESS"])

        lock = self.client.lock("k")
        with self.assertLogs("ticketlock"):
            self.other.unlock_token("k", lock.fencing_token)
            lock.lost()
        self.assertEqual(self.told(), ["k waiting", "k granted"])
        self.assertFalse(lock.release())
        self.assertEqual(self.told(), ["k lost UNLOCKED"])

    def test_a_grant_has_its_blocker_token_and_durations(self) -> None:
        first = self.other.lock("k", metadata={"trace": "abc"})

        def on_queued(_: int) -> None:
            pause(0.1)
            first.release()

        with self.client.lock("k", on_queued=on_queued) as lock:
            pause(0.1)
        _, granted, released = self.events
        self.assertEqual(granted.blocker.metadata, {"trace": "abc"})
        self.assertEqual(
            {granted.fencing_token, released.fencing_token}, {lock.fencing_token}
        )
        self.assertEqual(released.waited, granted.waited)
        self.assertGreaterEqual(min(granted.waited, released.held), 0.1)

    def test_each_failed_wait_is_one_refusal(self) -> None:
        self.other.lock("k")
        self.assertIsNone(self.client.try_lock("k"))
        self.assertEqual(self.told(), ["k waiting", "k refused WOULD_WAIT other"])

        cancel = threading.Event()
        with self.assertRaises(NotAcquired):
            self.client.lock("k", cancel=cancel, on_queued=lambda _: cancel.set())
        self.assertEqual(self.told(), ["k waiting", "k refused CANCELLED other"])

        with self.assertRaises(RuntimeError):
            self.client.lock("k", on_queued=lambda _: self.client.close())
        self.assertEqual(self.told(), ["k waiting", "k refused CLOSED other"])

    def test_a_multi_key_call_blames_only_the_key_that_blocked_it(self) -> None:
        a, b = self.other.lock("a"), self.other.lock("b")
        cancel = threading.Event()
        with self.assertRaises(NotAcquired):
            self.client.run_many(
                "a b c".split(),
                self.fail,
                cancel=cancel,
                on_queued=lambda _: a.unlock() if a.is_held else cancel.set(),
            )
        self.assertEqual(
            self.told(),
            ["a waiting", "b waiting", "c waiting"]
            + [
                "a refused CANCELLED",
                "b refused CANCELLED other",
                "c refused CANCELLED",
            ],
        )

        b.unlock()
        self.client.run_many(["a", "b"], nothing)
        self.assertEqual(
            self.told(),
            [
                event
                for pair in zip(cycle("a"), cycle("b"), strict=True)
                for event in pair
            ],
        )

    def test_each_term_of_a_leader_has_its_own_events(self) -> None:
        def work(lock: ticketlock.Lock, stop: threading.Event) -> None:
            if len(self.events) == 2:
                self.other.unlock_token("k", lock.fencing_token)
                self.assertTrue(stop.wait(BOUND_SECONDS))

        with self.assertLogs("ticketlock"):
            self.client.lead("k", work)
        self.assertEqual(self.told(), cycle("k", "lost UNLOCKED") + cycle("k"))

    def test_the_observers_metadata_never_fails_a_request(self) -> None:
        def stored(locks: dict[str, ticketlock.Lock], _: object) -> list[object]:
            return [self.other.get(key).holders[0].metadata for key in locks]

        own = {"a": "own"}
        for limit in (1024, 100):
            self.start("--metadata-bytes-max", str(limit))
            fitting = "é" * ((limit - 6) // 2)
            for added, expected in [
                ({"a": "observer", "bb": fitting}, {"a": "own", "bb": fitting}),
                ({"bb": fitting, "c": ""}, own),
                ({"b": "text", "c": 1}, own),
                ({"b": "\ud800"}, own),
            ]:
                self.act = lambda event, added=added: event.metadata.update(added)
                seen = self.client.run_many(["k"], stored, metadata=own)
                self.assertEqual((seen, self.told()), ([expected], cycle("k")))
                seen = self.client.run_many(["k", "l"], stored, metadata=own)
                self.assertEqual((seen, len(self.told())), ([expected] * 2, 6))
        self.assertEqual(own, {"a": "own"})

    def test_a_failing_observer_only_causes_one_warning(self) -> None:
        self.act = lambda _: 1 / 0
        with self.assertLogs("ticketlock") as logs:
            self.assertEqual(self.client.run("k", lambda *_: "done"), "done")
        self.assertEqual((self.told(), len(logs.output)), (cycle("k"), 1))
        self.assertIn("ZeroDivisionError", logs.output[0])

    def test_an_exit_in_the_observer_leaks_no_lock(self) -> None:
        for form in (
            lambda: self.client.run("k", nothing),
            self.client.locked("k")(nothing),
        ):
            for kind, expected in [
                ("waiting", ["k waiting", "k refused CANCELLED"]),
                ("granted", cycle("k", "released UNSPECIFIED")),
                ("released", cycle("k")),
            ]:
                self.on(kind, sys.exit)
                self.assertRaises(SystemExit, form)
                self.assertEqual(self.told(), expected)
                self.other.lock("k", wait_timeout=5).unlock()

    def test_a_blocked_observer_does_not_stop_renewals(self) -> None:
        self.on("granted", lambda: pause(3))
        self.assertTrue(self.client.run("k", lambda lock, _: lock.is_held, ttl=2))

    def test_no_critical_section_starts_after_a_loss_during_the_observer(self) -> None:
        options = {"ttl": 1, "auto_renew": False}
        self.on("granted", lambda: self.other.lock("k").unlock())
        for form in (
            lambda: self.client.run("k", self.fail, **options),
            self.client.locked("k", **options)(self.fail),
        ):
            with self.assertLogs("ticketlock"):
                self.assertRaises(LockLost, form)
            self.assertEqual(self.told(), cycle("k", "lost EXPIRED"))

    def test_the_observer_must_be_a_plain_function(self) -> None:
        class Callback:
            async def __call__(self, event: Observation) -> None: ...

        for kind in (ticketlock.Client, ticketlock.aio.Client):
            for observer in (asyncio.sleep, Callback(), "text"):
                with self.assertRaisesRegex(TypeError, "observer: expected"):
                    kind(self.url, observer=observer)


class AsyncioTest(Scene, unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.start()
        self.client = await self.enterAsyncContext(
            ticketlock.aio.Client(self.url, observer=self.observe)
        )

    async def block(self, **options: object) -> None:
        async with self.client.lock("k", **options):
            pass

    async def call_run(self, **options: object) -> None:
        await self.client.run("k", nothing, **options)

    async def test_each_way_to_acquire_reports_in_the_calling_task(self) -> None:
        async def try_lock() -> None:
            await (await self.client.try_lock("k")).release()

        for form in [
            self.block,
            self.call_run,
            try_lock,
            lambda: self.client.locked("k")(asyncio.sleep)(0),
            lambda: self.client.run("k", lambda *_: self.block(reentrant=True)),
            lambda: self.client.run_many(["k"], nothing),
            lambda: self.client.lead("k", nothing),
        ]:
            await form()
            self.assertEqual(self.told(), cycle("k"))
        self.assertEqual(self.callers, {asyncio.current_task()})

    async def test_a_cancelled_task_is_refused(self) -> None:
        self.other.lock("k")
        for form in (self.block, self.call_run):
            is_queued = asyncio.Event()
            task = asyncio.create_task(
                form(on_queued=lambda _, event=is_queued: event.set())
            )
            await is_queued.wait()
            task.cancel()
            with self.assertRaises(asyncio.CancelledError):
                await task
            self.assertEqual(self.told(), ["k waiting", "k refused CANCELLED other"])

    async def test_an_exit_in_the_observer_leaks_no_lock(self) -> None:
        self.on("granted", sys.exit)
        for form in (self.block, self.call_run):
            with self.assertRaises(SystemExit):
                await form()
            self.assertEqual(self.told(), cycle("k", "released UNSPECIFIED"))
            self.other.lock("k", wait_timeout=5).unlock()

    async def test_no_critical_section_starts_after_a_loss_during_the_observer(
        self,
    ) -> None:
        self.on("granted", lambda: self.other.lock("k").unlock())
        for form in (self.block, self.call_run):
            with self.assertLogs("ticketlock"):
                with self.assertRaises(LockLost):
                    await form(ttl=1)
            self.assertEqual(self.told(), cycle("k", "lost EXPIRED"))

    async def test_a_returned_coroutine_is_never_awaited(self) -> None:
        self.act = lambda _: asyncio.Event().wait()
        with self.assertLogs("ticketlock") as logs:
            await self.call_run()
        self.assertEqual(self.told(), cycle("k"))
        self.assertIn("never awaits", logs.output[0])
