"""Situations of a service that calls the recipe from many threads. drivers/driver.py describes the program."""

import os
import re
import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from manual.standby_site import STANDBY
from processes import Child
from support.pauses import wait_for

from stub_examples.scene import KEY, GrantRelay, Scene

# What a call may take beyond its timeout: 0.25 s for its cleanup, and the rest for a loaded machine.
OVERRUN_SECONDS = 1
WORKERS = 12
# The number of calls that have to succeed before a failure, and again after it.
CALLS = 100
TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


class Result(NamedTuple):
    name: str
    outcome: str
    seconds: float
    message: str


class Service:
    def __init__(self, scene: Scene, traceparent: str = TRACEPARENT) -> None:
        self.program = scene.start(TRACEPARENT=traceparent)
        self.gates = scene.site.folder
        self.keys: dict[str, str] = {}

    def call(self, key: str, timeout: float = 90, *, is_held: bool = False) -> str:
        """Starts a call, and returns its name. With `is_held`, its work lasts until `end_work`."""
        name = f"call-{len(self.keys)}"
        self.keys[name] = key
        gate = self.gates / name if is_held else self.gates
        self.program.process.stdin.write(f"{name} {key} {timeout} {gate}\n")
        self.program.process.stdin.flush()
        return name

    def hold(self, key: str) -> tuple[str, int]:
        """Returns the name and the fencing token of a new call, once its work has started."""
        name = self.call(key, is_held=True)
        return name, int(self.program.expect(rf"^enter {name} (\d+)$")[1])

    def end_work(self, name: str) -> None:
        (self.gates / name).touch()

    def next_result(self) -> Result:
        """Fails after half a lease, so that no key can stay blocked until its lease expires."""
        found = self.program.expect(r"^done (\S+) (\S+) (\S+) ?(.*)")
        return Result(found[1], found[2], float(found[3]), found[4])

    def next_success(self) -> Result:
        result = self.next_result()
        assert result.outcome == "ok", result
        return result

    def logged(self) -> list[str]:
        """Returns what the recipe has logged so far, which is each move to another endpoint."""
        return [it for it in self.program.seen if not re.match("enter|leave|done", it)]

    def check_no_overlap(self) -> None:
        """Checks that the critical sections of each key were disjoint, and had increasing tokens."""
        holders: dict[str, str] = {}
        tokens: dict[str, int] = {}
        for line in self.program.seen:
            match line.split():
                case ["enter", name, token]:
                    key = self.keys[name]
                    assert key not in holders, f"{name} overlaps {holders[key]}"
                    assert int(token) > tokens.get(key, 0), line
                    holders[key] = name
                    tokens[key] = int(token)
                case ["leave", name]:
                    assert holders.pop(self.keys[name]) == name
        assert tokens and not holders, holders


def check_free(scene: Scene, key: str) -> None:
    lock = scene.show(key)
    assert not lock["holders"] and not lock["waiters"], lock


def fail_over(
    scene: Scene,
    failure: Callable[[], None],
    has_failed: Callable[[], bool] = lambda: True,
) -> None:
    """Workers contend for three keys throughout. Two more calls end during the outage, and one of them has lost its lock."""
    service = Service(scene)
    holder, _ = service.hold("jobs/kept")
    loser, token = service.hold("jobs/taken")
    scene.command(f"force-unlock jobs/taken --token {token} --reason test")
    keys = [f"jobs/busy-{number % 3}" for number in range(WORKERS)]
    for key in keys:
        service.call(key)
    for _ in range(CALLS):
        service.call(service.keys[service.next_success().name])

    failure()
    service.end_work(holder)
    service.end_work(loser)
    running = WORKERS + 2
    calls_left = CALLS
    while running:
        result = service.next_result()
        assert result.outcome == ("failed" if result.name == loser else "ok"), result
        assert result.name != loser or "the lock was lost" in result.message, result
        if calls_left and result.name not in (holder, loser):
            if has_failed():
                calls_left -= 1
            service.call(service.keys[result.name])
        else:
            running -= 1

    service.check_no_overlap()
    for key in {"jobs/kept", *keys}:
        check_free(scene, key)


def sigterm(scene: Scene) -> None:
    server = scene.site.server.process
    fail_over(scene, server.terminate, lambda: server.poll() is not None)


def sigkill(scene: Scene) -> None:
    fail_over(scene, scene.site.server.process.kill)


def sigstop(scene: Scene) -> None:
    fail_over(scene, scene.silence_server)


def many_waiters(scene: Scene) -> None:
    """300 waiters, three times what HAProxy allows on a connection, block neither their holder nor another key."""
    service = Service(scene)
    holder, _ = service.hold(KEY)
    for _ in range(300):
        service.call(KEY)
    wait_for("300 waiters", lambda: len(scene.waiters()) == 300)

    other = service.call("other")
    result = service.next_success()
    assert result.name == other and result.seconds < 1, result

    service.end_work(holder)
    for _ in range(301):
        service.next_success()
    service.check_no_overlap()
    check_free(scene, KEY)


def check_timeouts(service: Service) -> list[Result]:
    """For a key below `cancelled/`, the drivers for Go and Node.js cancel the call instead of giving it a timeout."""
    for key in KEY, "cancelled/key":
        service.call(key, timeout=1)
    results = [service.next_result(), service.next_result()]
    for result in results:
        assert result.outcome == "not-acquired", result
        assert 0.5 < result.seconds < 1 + OVERRUN_SECONDS, result
    return results


def timeout(scene: Scene) -> None:
    """A call for a held key ends on time, names the holder and its trace, and leaves the queue."""
    service = Service(scene)
    tokens = {key: service.hold(key)[1] for key in (KEY, "cancelled/key")}
    owner = scene.show(KEY)["holders"][0]["owner"]
    for result in check_timeouts(service):
        token = tokens[service.keys[result.name]]
        holder = (
            f"(held by {owner} with fencing token {token}; traceparent={TRACEPARENT})"
        )
        assert result.message.endswith(holder), result
    assert not scene.waiters()
    assert not scene.show("cancelled/key")["waiters"]


def other_blockers(scene: Scene) -> None:
    """A timeout names a freeze or a minimum hold. It leaves out a `traceparent` that could forge a log line."""
    service = Service(scene, traceparent="00\nforged")
    _, token = service.hold("held")
    scene.command("freeze frozen --for 10m --reason migration")
    scene.command("lock delayed --min-hold 10m -- true")
    endings = {
        "held": f"with fencing token {token})",
        "frozen": ": migration)",
        "delayed": "lock_delay or min_hold)",
    }

    def names_blocker(key: str) -> bool:
        service.call(key, timeout=1)
        return service.next_result().message.endswith(endings[key])

    # On a loaded machine, the call's deadline can overtake the server's refusal.
    for key in endings:
        wait_for(f"the blocker of {key}", partial(names_blocker, key))


def move_on_after(scene: Scene, key: str, seconds: float) -> None:
    """The second endpoint is active, but the first stops responding. Only one call fails because of that."""
    relay = GrantRelay(scene.site)
    scene.site.variables["TICKETLOCK_ENDPOINT"] = f"{relay.endpoint},127.0.0.1:8476"
    service = Service(scene)
    service.call(KEY)
    relay.await_grant()
    relay.decide("forward")
    service.next_success()

    relay.process.send_signal(signal.SIGSTOP)
    scene.site.cleanup.callback(relay.process.kill)
    os.waitid(os.P_PID, relay.process.pid, os.WSTOPPED | os.WNOWAIT)
    service.call(key, timeout=seconds)
    assert service.next_result().outcome == "not-acquired"
    service.call(key, timeout=2)
    service.next_success()


def silent_endpoint(scene: Scene) -> None:
    move_on_after(scene, KEY, seconds=4)


def silent_endpoint_and_cancellation(scene: Scene) -> None:
    move_on_after(scene, "cancelled/key", seconds=1)


def overtaken_request(scene: Scene) -> None:
    """A request that reaches the server after its caller has given up does not block the key for a lease."""
    relay = GrantRelay(scene.site, "--hold-request")
    scene.site.variables["TICKETLOCK_ENDPOINT"] = f"{relay.endpoint},127.0.0.1:8476"
    service = Service(scene)
    service.call(KEY, timeout=1)
    relay.expect("^request$")
    assert service.next_result().outcome == "not-acquired"

    relay.decide("forward")
    scene.site.variables["TICKETLOCK_ENDPOINT"] = "127.0.0.1:8476"
    wait_for(
        "the release of the late grant",
        lambda: "released" in scene.command(f"history {KEY}"),
    )
    check_free(scene, KEY)


def very_short_timeouts(scene: Scene) -> None:
    """Calls that leave the server no time to answer do not send the others to the next endpoint."""
    service = Service(scene)
    service.hold(KEY)
    for number in range(20):
        service.call(KEY, timeout=number / 1000)
        assert service.next_result().outcome == "not-acquired"
    service.call("jobs/other")
    service.next_success()
    assert not service.logged(), service.logged()


def timeout_in_an_outage(scene: Scene) -> None:
    """A call ends on time if the server hangs, and if it is gone. Later calls find it again."""
    service = Service(scene)
    service.call(KEY)
    service.next_success()

    scene.silence_server()
    check_timeouts(service)
    scene.end_server(signal.SIGKILL)
    check_timeouts(service)

    scene.site.start_server()
    service.call(KEY)
    service.next_success()


def replaced_connections(scene: Scene) -> None:
    """An outage replaces the connection about a hundred times, and the old ones do not pile up."""
    # Without a client at the active server, the standby would take over.
    command = scene.site.shell("exec ticketlock lock jobs/other -- sleep infinity")
    scene.site.cleanup.enter_context(Child(*command, env=scene.site.variables))
    wait_for("that client", lambda: scene.tokens("jobs/other"))

    scene.site.variables["TICKETLOCK_ENDPOINT"] = STANDBY
    service = Service(scene)
    service.call(KEY, timeout=25)
    assert service.next_result().outcome == "not-acquired"
    files = list(Path(f"/proc/{service.program.process.pid}/fd").iterdir())
    assert len(files) < 60, len(files)


def impatient_callers(scene: Scene) -> None:
    """Calls that give up at any moment, even with their request or grant in transit, leave no lock behind.

    With Go and Node.js, a few `Unlock` calls in a thousand overtake their request.
    """
    service = Service(scene)
    for number in range(3000):
        prefix = "cancelled" if number % 2 else "timed"
        service.call(f"{prefix}/{number}", timeout=round(number % 41 / 10_000, 4))
        if number % 100 == 99:
            for _ in range(100):
                result = service.next_result()
                assert result.outcome in ("ok", "not-acquired"), result
    service.hold(KEY)
    wait_for(
        "only that lock",
        lambda: re.findall(r'"key": ?"(.*?)"', scene.command("ls -o json")) == [KEY],
        details=lambda: scene.command("ls") + "\n".join(service.logged()),
    )
