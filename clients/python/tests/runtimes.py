"""Programs for test_client_runtimes.py that need a process of their own. The argument is the name of a function."""

import sys

if sys.argv[-1].endswith("greenlets"):
    from gevent import monkey

    monkey.patch_all()

import asyncio
import contextlib
import multiprocessing
import os
import signal
import socket
import threading
from collections.abc import Callable

import ticketlock

client = ticketlock.Client()
# An orphan waits for the end of this lease. In the other programs, it has to outlast the pauses of a busy machine.
parent_ttl = 3 if sys.argv[-1].startswith("orphan") else 60
parent_lock = client.lock("parent", ttl=parent_ttl)


def use_lock(key: str) -> str:
    """Returns the owner that the server sees."""
    with client.lock(key, wait_timeout=0 if key == "parent" else 20):
        return client.get(key).holders[0].owner


def application(_: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [])
    return [
        f"{use_lock('job').endswith(f'/{os.getpid()}')} {parent_lock.is_held}".encode()
    ]


def fork() -> None:
    """The child leaves the block of its parent's lock, closes the client, and runs all finalizers."""
    with client, parent_lock:
        if not (child := os.fork()):
            assert (
                not parent_lock.is_held
                and not parent_lock.release()
                and client.try_lock("parent") is None
            )
            assert use_lock("job").endswith(f"/{os.getpid()}")
            try:
                parent_lock.extend()
            except RuntimeError as error:
                sys.exit("belongs to the parent" not in str(error))
            sys.exit("the child has extended the lock")
        assert os.waitpid(child, 0)[1] == 0
        assert client.get("parent").holders


def fork_in_work() -> None:
    """The child has runs of its own, and returns from the work of its parent."""

    def work(*_: object) -> int:
        if child := os.fork():
            assert os.waitpid(child, 0)[1] == 0
            assert client.get("leader").holders
        else:
            assert client.run_many(["a", "b"], lambda locks, _: len(locks)) == 2
        return child

    if not client.lead("leader", work):
        sys.exit()


def stop_one_greenlet() -> None:
    import gevent

    cancel = threading.Event()

    def work(_: object, stop: threading.Event) -> bool:
        cancel.set()
        assert stop.wait(20)
        return gevent.spawn(client.run, "b", lambda _, other: other.is_set()).get()

    assert client.run("a", work, cancel=cancel) is False


def orphan() -> None:
    """The child does not renew the lock of its dead parent."""
    if os.fork():
        os._exit(0)
    client.lock("parent", wait_timeout=20)


def pool() -> None:
    with parent_lock, multiprocessing.get_context("fork").Pool(2) as workers:
        assert use_lock("job") not in workers.map(use_lock, ["job"] * 10)
        try:
            workers.apply(use_lock, ["parent"])
        except ticketlock.NotAcquired as error:
            assert error.reason == "WOULD_WAIT"
        else:
            sys.exit("a worker has the lock of its parent")


def fork_in_event_loop() -> None:
    shared = ticketlock.aio.Client()

    async def child() -> None:
        async with shared, shared.lock("child"):
            assert await shared.try_lock("job") is None

    async def parent() -> None:
        async with shared, shared.lock("job"):
            process = multiprocessing.get_context("fork").Process(
                target=lambda: asyncio.run(child())
            )
            process.start()
            await asyncio.to_thread(process.join)
            assert process.exitcode == 0 and (await shared.get("job")).holders

    asyncio.run(parent())


def after_main_thread() -> None:
    def work() -> None:
        threading.main_thread().join()
        with ticketlock.Client(
            os.environ["TICKETLOCK_ENDPOINT"].replace("127.0.0.1", "localhost")
        ) as other:
            other.lock("parent", on_queued=lambda _: parent_lock.unlock())

    threading.Thread(target=work).start()


def finalizer() -> None:
    class Service:
        def __init__(self) -> None:
            self.clients = [client, ticketlock.Client()]

        def __del__(self) -> None:
            for it in self.clients:
                it.close()

    globals()["service"] = Service()


def greenlets() -> None:
    import gevent

    gevent.joinall([gevent.spawn(use_lock, "job") for _ in range(50)], raise_error=True)
    with ticketlock.Client() as other:
        first = other.lock("job")
        client.lock("job", on_queued=lambda _: first.unlock()).unlock()
    # This fails if the loop of the client is visible.
    asyncio.run(asyncio.sleep(0))
    stop_one_greenlet()
    fork_in_work()
    fork()


def observer_with_greenlets() -> None:
    """The observer runs in the caller's greenlet, and one that yields does not stop renewals."""
    import gevent

    seen = []

    def observe(event: ticketlock.Observation) -> None:
        seen.append((event.kind, gevent.getcurrent()))
        if event.kind == "granted":
            gevent.sleep(3)

    with ticketlock.Client(observer=observe) as observed:
        caller = gevent.spawn(observed.run, "k", lambda lock, _: lock.is_held, ttl=2)
        assert caller.get()
    assert seen == [(kind, caller) for kind in ("waiting", "granted", "released")], seen


def observer_with_fork() -> None:
    """A child reports nothing about its parent's lock."""
    kinds = []
    with ticketlock.Client(observer=lambda it: kinds.append(it.kind)) as observed:
        if not (child := observed.run("k", lambda *_: os.fork())):
            sys.exit(kinds != ["waiting", "granted"])
        assert os.waitpid(child, 0)[1] == 0
    assert kinds == ["waiting", "granted", "released"], kinds


def signal_exit_with_greenlets() -> None:
    """A job that gevent's signal handler interrupts has not succeeded, so it can run again."""
    import gevent

    gevent.signal_handler(signal.SIGTERM, sys.exit, 0)
    with contextlib.suppress(SystemExit), client.lock("job", once="1"):
        signal.raise_signal(signal.SIGTERM)
        gevent.sleep(60)
    client.lock("job", once="1").unlock()


def hanging_lookup() -> None:
    """The child does not join the lookup of its parent, which would never end."""
    getaddrinfo = socket.getaddrinfo
    has_begun = threading.Event()

    def hang(*_: object, **__: object) -> None:
        has_begun.set()
        threading.Event().wait()

    socket.getaddrinfo = hang
    endpoint = os.environ["TICKETLOCK_ENDPOINT"].replace("127.0.0.1", "localhost")
    parent_lock.unlock()
    # After 10 s, the child would start a lookup in any case.
    with ticketlock.Client(endpoint, timeout=7) as named:
        with contextlib.suppress(ticketlock.NotAcquired):
            named.lock("k", cancel=has_begun)
        if not (child := os.fork()):
            socket.getaddrinfo = getaddrinfo
            named.get("k")
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0


def hanging_lookup_with_greenlets() -> None:
    hanging_lookup()


def orphan_with_greenlets() -> None:
    orphan()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    print("done")
