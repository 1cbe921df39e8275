"""Situations in which a server or the network fails."""

import os
import signal
import time
from collections.abc import Callable

from manual.standby_site import ACTIVE, STANDBY
from processes import BOUND_SECONDS
from support.pauses import pause

from stub_examples.scene import KEY, Client, GrantRelay, Scene
from stub_examples.situations import TTL_SECONDS

# For how long an example tries a call, unless its timeout is shorter.
RETRY_SECONDS = 35
# Longer than the time for which a server keeps the place of a disconnected waiter.
LONG_OUTAGE_SECONDS = 25
# The time in which gRPC reconnects many of the channels that failed during that outage.
RECONNECT_SECONDS = 3
# From this age of its request on, an example renews a grant before it starts to work.
LATE_SECONDS = 1
# The lease of `programs.short_lease`.
SHORT_TTL_SECONDS = 2
# Longer than the 60 s for which a server remembers why a lock was lost.
RETENTION_SECONDS = 65


def survive(
    scene: Scene,
    failure: Callable[[], None] = lambda: None,
    repair: Callable[[], None] = lambda: None,
) -> None:
    """The holder keeps its lock, although a step ends during the outage. Two waiters keep their places."""
    holder = scene.start()
    token = holder.await_step(1)
    waiters = [scene.start_waiter(), scene.start_waiter()]
    tickets = scene.tickets()

    failure()
    holder.end_steps(1)
    repair()
    holder.await_step(2)
    scene.await_waiters(2)
    assert scene.tokens() == [token]
    assert scene.tickets() == tickets

    holder.complete()
    for waiter in waiters:
        next_token = waiter.await_step(1)
        assert next_token > token
        assert scene.tokens() == [next_token]
        token = next_token
        waiter.complete()
    scene.check_released()


def standby_first(scene: Scene) -> None:
    scene.site.variables["TICKETLOCK_ENDPOINT"] = f"{STANDBY},{ACTIVE}"
    survive(scene)


def active_server_stopped(scene: Scene) -> None:
    survive(scene, lambda: scene.end_server(signal.SIGTERM))


def active_server_killed(scene: Scene) -> None:
    survive(scene, lambda: scene.end_server(signal.SIGKILL))


def active_server_frozen(scene: Scene) -> None:
    survive(scene, scene.silence_server)


def restart_after_a_crash(scene: Scene) -> None:
    survive(scene, lambda: scene.end_server(signal.SIGKILL), scene.site.start_server)


def slow_restart(scene: Scene) -> None:
    """The outage includes the shutdown, which waits some seconds for a client whose event loop is blocked."""
    outage_end = 0.0

    def stop() -> None:
        nonlocal outage_end
        outage_end = time.monotonic() + LONG_OUTAGE_SECONDS
        scene.end_server(signal.SIGTERM)

    def start_late() -> None:
        pause(max(0, outage_end - time.monotonic()))
        scene.site.start_server()
        scene.await_waiters(2)
        # Each client has abandoned over a hundred channels, which must not reconnect.
        pause(RECONNECT_SECONDS)
        files = os.listdir(f"/proc/{scene.site.server.process.pid}/fd")
        assert len(files) < 60, len(files)

    survive(scene, stop, start_late)


def survive_concurrently(scene: Scene, outage: Callable[[], None]) -> None:
    """One process has a holder and seven waiters, which all keep their places."""
    program = scene.start()
    token = program.await_step(1)
    scene.await_waiters(7)
    tickets = scene.tickets()

    outage()
    scene.await_waiters(7)
    assert scene.tickets() == tickets
    program.take_turns(8, token)
    scene.check_released()


def concurrent_failover(scene: Scene) -> None:
    """If each of the eight calls moved on by one endpoint, they would end up at the frozen server again."""
    survive_concurrently(scene, scene.silence_server)


def concurrent_slow_restart(scene: Scene) -> None:
    def restart_late() -> None:
        scene.end_server(signal.SIGKILL)
        pause(LONG_OUTAGE_SECONDS)
        scene.site.start_server()

    survive_concurrently(scene, restart_late)


def silent_server(scene: Scene) -> None:
    """A waiter, a program that starts later, and the holder all fail without further work."""
    holder = scene.start()
    holder.await_step(1)
    waiter = scene.start_waiter()

    scene.silence_server()
    newcomer = scene.start()
    holder.end_steps(1)
    waiter.check_end(status=1, steps=0, seconds=RETRY_SECONDS + BOUND_SECONDS)
    newcomer.check_end(status=1, steps=0)
    # The holder also tries to unlock.
    holder.check_end(status=1, steps=1, seconds=RETRY_SECONDS + BOUND_SECONDS)


def lose_grants(scene: Scene, action: str) -> None:
    """A holder and two waiters each miss their grant, and then work with its token."""
    relay = GrantRelay(scene.site)

    def check_missed_grant(program: Client) -> None:
        token = relay.await_grant()
        relay.decide(action)
        assert program.await_step(1) == token
        assert scene.tokens() == [token]

    holder = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    check_missed_grant(holder)
    waiters = [scene.start_waiter(TICKETLOCK_ENDPOINT=relay.endpoint) for _ in range(2)]
    holder.complete()
    for waiter in waiters:
        check_missed_grant(waiter)
        waiter.complete()
    scene.check_released()


def grant_lost_with_its_connection(scene: Scene) -> None:
    lose_grants(scene, "close")


def grant_lost_with_its_stream(scene: Scene) -> None:
    lose_grants(scene, "reset")


def grant_lost_in_silence(scene: Scene) -> None:
    lose_grants(scene, "swallow")


def late_repetition(scene: Scene) -> None:
    """A lost grant is kept for its lease, and not only for as long as the place of a waiter."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    token = relay.await_grant()
    program.process.send_signal(signal.SIGSTOP)
    relay.decide("close")
    pause(LONG_OUTAGE_SECONDS)

    program.process.send_signal(signal.SIGCONT)
    assert program.await_step(1) == token
    program.complete()


def late_grant(scene: Scene) -> None:
    """A program does not work if its lock has ended before it reads the grant, or before it repeats its request."""
    relay = GrantRelay(scene.site)
    for action in ("forward", "close"):
        program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
        scene.command(f"force-unlock {KEY} --token {relay.await_grant()} --reason test")
        pause(LATE_SECONDS)
        relay.decide(action)
        program.check_end(status=1, steps=0, text="the lock was lost")


def late_for_a_short_lease(scene: Scene) -> None:
    """A grant is already late after a tenth of its lease."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    pause(SHORT_TTL_SECONDS / 10)
    relay.decide("forward")
    # On a loaded machine, the renewal can come too late.
    program.expect("^step 1|the lock was lost")
    assert scene.renewals() == 1


def late_after_a_resend(scene: Scene) -> None:
    """The age of a grant counts from the first send, even if the resend is answered at once."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    pause(LATE_SECONDS)
    relay.decide("close")
    program.await_step(1)
    assert scene.renewals() == 1


def expired_grant(scene: Scene) -> None:
    """A grant that arrives after its lease has expired starts no work."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    rival = scene.take()
    relay.decide("forward")
    program.check_end(status=1, steps=0, text="the lock was lost")
    assert scene.tokens() == [rival]


def lost_unlock_response(scene: Scene) -> None:
    """A program succeeds if its first `Unlock` released the lock, and only the retry is answered."""
    relay = GrantRelay(scene.site, "--hold-releases")
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    relay.decide("forward")
    program.end_steps(3)
    relay.expect("^release$")
    relay.decide("close")
    program.check_end(status=0, steps=3)
    scene.check_released()


def forgotten_loss(scene: Scene) -> None:
    """A program fails if its last step outlasts the lease, even if a retried `Unlock` cannot tell how the lock ended."""
    holder = scene.start()
    holder.end_steps(2)
    holder.await_step(3)
    rival = scene.start_waiter()
    rival.await_step(1, TTL_SECONDS + BOUND_SECONDS)
    rival.complete()
    pause(RETENTION_SECONDS)

    # The first `Unlock` times out.
    scene.silence_server()
    holder.end_steps(1)
    holder.expect(r"127\.0\.0\.1:8476: ")
    scene.site.server.process.send_signal(signal.SIGCONT)
    holder.check_end(status=1, steps=3, text="the lock was lost")


def forgotten_force_unlock(scene: Scene) -> None:
    """A program fails after a forced release in its last step, even if a failover follows when the server has forgotten it.

    Its lease is still running, so only the server's answer can tell.
    """
    holder = scene.start()
    holder.end_steps(2)
    scene.command(f"force-unlock {KEY} --token {holder.await_step(3)} --reason test")
    pause(RETENTION_SECONDS)

    scene.end_server(signal.SIGKILL)
    holder.end_steps(1)
    holder.check_end(status=1, steps=3, text="the lock was lost")


def unlock_during_a_failover(scene: Scene) -> None:
    """The last step ends while no server is active. The key does not stay blocked for a lease."""
    holder = scene.start()
    holder.end_steps(2)
    holder.await_step(3)
    scene.end_server(signal.SIGKILL)
    holder.complete()
    scene.check_released()


def unlock_response_lost_in_a_crash(scene: Scene) -> None:
    """A program succeeds if the server crashed after it released the lock, and before the program learned that."""
    relay = GrantRelay(scene.site, "--hold-releases")
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    relay.decide("forward")
    program.end_steps(3)
    relay.expect("^release$")
    scene.end_server(signal.SIGKILL)
    relay.decide("close")
    scene.site.start_server()
    program.check_end(status=0, steps=3)
    assert not scene.tokens()


def giving_up(scene: Scene) -> None:
    """A program that never learns its fencing token still releases the lock."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    relay.await_grant()
    relay.decide("close", repetitions="close")
    program.check_end(status=1, steps=0, seconds=RETRY_SECONDS + BOUND_SECONDS)
    scene.check_released()
