"""Situations in which the server and the network work."""

import socket
import time

from processes import BOUND_SECONDS
from support.pauses import pause, wait_for

from stub_examples.scene import KEY, GrantRelay, Scene

# The lease of the examples.
TTL_SECONDS = 60
# Longer than the server's pings allow, than the default lease, and than the examples repeat a failed call.
LONG_STEP_SECONDS = 36
OPERATOR = f"ann/ann@{socket.gethostname()}"


def as_printed(scene: Scene) -> None:
    scene.start().check_end(status=0, steps=3)
    scene.check_released()


def local_server(scene: Scene) -> None:
    scene.start().complete()
    scene.check_released()


def other_settings(scene: Scene) -> None:
    """The access token can be in a variable, or in a file from Windows. The endpoint can be a list."""
    secret = scene.site.run('cat "$TICKETLOCK_TOKEN_FILE"').strip()
    scene.start(TICKETLOCK_TOKEN_FILE="", TICKETLOCK_TOKEN=secret).complete()

    file = scene.site.folder / "token"
    file.write_text(f"{secret}\r\n", "utf-8-sig")
    servers = f"https://localhost:1, {scene.site.variables['TICKETLOCK_ENDPOINT']}/"
    scene.start(TICKETLOCK_TOKEN_FILE=str(file), TICKETLOCK_ENDPOINT=servers).complete()


def variables_from_windows(scene: Scene) -> None:
    """A shell that loads a file with CRLF leaves a carriage return in each value."""
    names = "TICKETLOCK_ENDPOINT", "TICKETLOCK_CA", "TICKETLOCK_TOKEN_FILE"
    scene.start(
        **{name: f"{scene.site.variables[name]}\r" for name in names}
    ).complete()


def wrong_token(scene: Scene) -> None:
    """The program fails at its first attempt: it would log the endpoint before a second one."""
    program = scene.start(TICKETLOCK_TOKEN_FILE="", TICKETLOCK_TOKEN="wrong")
    program.check_end(status=1, steps=0, text="token")
    assert scene.site.variables["TICKETLOCK_ENDPOINT"] not in "\n".join(program.seen)


def wait_and_garbage_collection(scene: Scene) -> None:
    """The second program waits during all steps of the first one, each of which collects garbage."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()
    for step in (2, 3):
        holder.end_steps(1)
        holder.await_step(step)
        assert scene.tokens() == [token]

    holder.complete()
    assert waiter.await_step(1) > token
    waiter.complete()
    scene.check_released()


def concurrent_calls(scene: Scene) -> None:
    """Eight calls in one process take turns."""
    program = scene.start()
    token = program.await_step(1)
    scene.await_waiters(7)
    program.take_turns(8, token)
    scene.check_released()


def one_connection(scene: Scene) -> None:
    """Concurrent calls, their renewals and their unlocks all use the same connection."""
    relay = GrantRelay(scene.site)
    program = scene.start(TICKETLOCK_ENDPOINT=relay.endpoint)
    program.end_steps(24)
    for _ in range(8):
        relay.await_grant()
        relay.decide("forward")
    program.check_end(status=0, steps=24)
    assert relay.count_connections() == 1, relay.seen


def prompt_grant(scene: Scene) -> None:
    """The only renewals are the two between the steps. On a loaded machine, a grant can be late, so this takes several attempts."""

    def adds_no_renewal() -> bool:
        before = scene.renewals()
        scene.start().complete()
        return scene.renewals() == before + 2

    wait_for("a run without an additional renewal", adds_no_renewal)


def refusal(scene: Scene) -> None:
    scene.take()
    waiter = scene.start_waiter()
    scene.command(f"cancel {KEY} --ticket {scene.tickets()[0]} --reason test")
    text = f"not acquired: REFUSED_REASON_REVOKED ({OPERATOR}: test)"
    waiter.check_end(status=1, steps=0, text=text)


def revoke(scene: Scene) -> None:
    """The holder learns of a revoke from its next renewal, and releases the lock long before the deadline."""
    holder = scene.start()
    holder.await_step(1)
    scene.command(f"revoke {KEY} --within 10m --reason hotfix")
    holder.end_steps(1)
    holder.check_end(status=1, steps=1, text=f"stopped for {OPERATOR}: hotfix")
    assert not scene.tokens()


def loss(scene: Scene) -> None:
    """No further step begins after a loss, and a loss in the last step is a failure, too."""
    for step in (1, 3):
        holder = scene.start()
        holder.end_steps(step - 1)
        scene.command(
            f"force-unlock {KEY} --token {holder.await_step(step)} --reason test"
        )
        holder.end_steps(1)
        holder.check_end(status=1, steps=step, text="the lock was lost")


def failed_work(scene: Scene) -> None:
    holder = scene.start()
    holder.await_step(1)
    holder.process.stdin.close()
    holder.check_end(status=1, steps=1)
    scene.check_released()


def terminated(scene: Scene) -> None:
    """After SIGTERM, a waiter leaves the queue. A holder keeps its lock until the end of its step, and no longer."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()

    holder.process.terminate()
    waiter.process.terminate()
    waiter.check_end(status=1, steps=0, text="stopped by a signal")
    assert not scene.waiters()
    assert scene.tokens() == [token]

    holder.end_steps(1)
    holder.check_end(status=1, steps=1, text="stopped by a signal")
    scene.check_released()


def killed_waiter(scene: Scene) -> None:
    """The next waiter does not have to wait for a lease."""
    other = scene.take()
    scene.start_waiter().stop()
    wait_for(
        "the disconnect", lambda: not any(it["connected"] for it in scene.waiters())
    )
    waiter = scene.start_waiter()
    scene.command(f"unlock {KEY} --token {other}")
    waiter.complete()
    scene.check_released()


def blocking_work(scene: Scene) -> None:
    """Two steps block for longer than the pings allow, and together for longer than the lease. The waiter keeps its ticket."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()
    tickets = scene.tickets()
    for step in (2, 3):
        pause(LONG_STEP_SECONDS)
        assert scene.tokens() == [token]
        assert scene.tickets() == tickets
        holder.end_steps(1)
        holder.await_step(step)

    holder.complete()
    waiter.complete()
    scene.check_released()


def killed_holder(scene: Scene) -> None:
    """The next program gets the lock at the end of the lease, and not before."""
    started = time.monotonic()
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()

    holder.stop()
    assert waiter.await_step(1, TTL_SECONDS + BOUND_SECONDS) > token
    assert time.monotonic() - started >= TTL_SECONDS
    waiter.complete()
