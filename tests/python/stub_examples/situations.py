"""The table of situations that each example has to pass. The servers and the examples keep their real times."""

import signal
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from manual.sites import LocalSite, TeamSite
from processes import BOUND_SECONDS
from support.pauses import pause, wait_for

from stub_examples.programs import Language, Program, controlled, unchanged
from stub_examples.scene import KEY, Client, Scene

# The times of the examples.
TTL_SECONDS = 60
KEEPALIVE_SECONDS = 20
RETRY_SECONDS = 36
# Longer than the server's pings allow, and than the default lease.
LONG_STEP_SECONDS = 35

Situation = Callable[[Scene], None]


def complete(client: Client) -> None:
    client.end_steps(3)
    client.check_end(status=0, steps=3)


def as_printed(scene: Scene) -> None:
    scene.start().check_end(status=0, steps=3)
    scene.check_released()


def local_server(scene: Scene) -> None:
    complete(scene.start())
    scene.check_released()


def other_settings(scene: Scene) -> None:
    """The access token can be in a variable, or in a file from Windows. The endpoint can be a list."""
    secret = scene.site.run('cat "$TICKETLOCK_TOKEN_FILE"').strip()
    complete(scene.start(TICKETLOCK_TOKEN_FILE="", TICKETLOCK_TOKEN=secret))

    file = scene.site.folder / "token"
    file.write_text(f"{secret}\r\n", "utf-8-sig")
    servers = f"{scene.site.variables['TICKETLOCK_ENDPOINT']}/,https://localhost:1"
    complete(scene.start(TICKETLOCK_TOKEN_FILE=str(file), TICKETLOCK_ENDPOINT=servers))


def variables_from_windows(scene: Scene) -> None:
    """A shell that loads a file with CRLF leaves a carriage return in each value."""
    names = "TICKETLOCK_ENDPOINT", "TICKETLOCK_CA", "TICKETLOCK_TOKEN_FILE"
    complete(scene.start(**{name: f"{scene.site.variables[name]}\r" for name in names}))


def wait_and_garbage_collection(scene: Scene) -> None:
    """The second program waits during all steps of the first one, each of which collects garbage."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()
    for step in (2, 3):
        holder.end_steps(1)
        holder.await_step(step)
        assert scene.tokens() == [token]

    complete(holder)
    assert waiter.await_step(1) > token
    complete(waiter)
    scene.check_released()


def refusal(scene: Scene) -> None:
    scene.take()
    waiter = scene.start_waiter()
    scene.command(f"cancel {KEY} --ticket {scene.waiters()[0]['ticket']} --reason test")
    waiter.check_end(status=1, steps=0, text="not acquired: REFUSED_REASON_REVOKED")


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


def late_grant(scene: Scene) -> None:
    """A program does not work if its lock has ended before it reads the grant."""
    other = scene.take()
    waiter = scene.start_waiter()
    waiter.process.send_signal(signal.SIGSTOP)
    scene.command(f"unlock {KEY} --token {other}")
    (token,) = wait_for("the grant", scene.tokens)
    scene.command(f"force-unlock {KEY} --token {token} --reason test")

    waiter.process.send_signal(signal.SIGCONT)
    waiter.check_end(status=1, steps=0, text="the lock was lost")


def failed_work(scene: Scene) -> None:
    holder = scene.start()
    holder.await_step(1)
    holder.process.stdin.close()
    holder.check_end(status=1, steps=1)
    scene.check_released()


def killed_waiter(scene: Scene) -> None:
    other = scene.take()
    scene.start_waiter().stop()
    wait_for("an empty queue", lambda: not scene.waiters())
    scene.command(f"unlock {KEY} --token {other}")
    scene.check_released()


def restart(scene: Scene, stop: signal.Signals, outage_seconds: float) -> None:
    """The holder keeps its lock, although a step ends during the outage. The waiter fails, and gets no lock later."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()

    scene.site.server.process.send_signal(stop)
    scene.site.server.process.wait(BOUND_SECONDS)
    waiter.check_end(status=1, steps=0)
    holder.end_steps(1)
    pause(outage_seconds)
    scene.site.start_server()

    holder.await_step(2)
    assert scene.tokens() == [token]
    complete(holder)
    assert not scene.tokens()


def restart_after_a_crash(scene: Scene) -> None:
    restart(scene, signal.SIGKILL, outage_seconds=0.2)


def slow_restart(scene: Scene) -> None:
    restart(scene, signal.SIGTERM, outage_seconds=10)


def blocking_work(scene: Scene) -> None:
    """Two steps block for longer than the pings allow, and together for longer than the lease."""
    holder = scene.start()
    token = holder.await_step(1)
    waiter = scene.start_waiter()
    for step in (2, 3):
        pause(LONG_STEP_SECONDS)
        assert scene.tokens() == [token]
        holder.end_steps(1)
        holder.await_step(step)

    complete(holder)
    complete(waiter)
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
    complete(waiter)


def silent_server(scene: Scene) -> None:
    """A waiter, a program that starts later, and the holder all fail without further work."""
    holder = scene.start()
    holder.await_step(1)
    waiter = scene.start_waiter()
    # By default, gRPC's C library stops after two pings on a quiet stream.
    pause(LONG_STEP_SECONDS)

    scene.silence_server()
    newcomer = scene.start()
    holder.end_steps(1)
    waiter.check_end(status=1, steps=0, seconds=2 * KEEPALIVE_SECONDS)
    newcomer.check_end(status=1, steps=0)
    holder.check_end(status=1, steps=1, seconds=2 * RETRY_SECONDS)


QUICK = [
    as_printed,
    local_server,
    other_settings,
    variables_from_windows,
    wait_and_garbage_collection,
    refusal,
    loss,
    late_grant,
    failed_work,
    killed_waiter,
    restart_after_a_crash,
]
SLOW = [silent_server, blocking_work, killed_holder, slow_restart]


def play(situation: Situation, program: Program) -> None:
    site_type = LocalSite if situation is local_server else TeamSite
    with ExitStack() as cleanup:
        situation(Scene(site_type(cleanup), program))


def check_table(
    test: unittest.TestCase,
    situations: list[Situation],
    languages: list[Language],
    *,
    at_once: int,
) -> None:
    """Plays each situation in each language, each with a server of its own."""
    runs = {}
    with ThreadPoolExecutor(at_once) as pool:
        for situation in situations:
            build = unchanged if situation is as_printed else controlled
            for language in languages:
                name = f"{situation.__name__} in {language.heading}"
                runs[name] = pool.submit(play, situation, build(language))

    for name, run in runs.items():
        with test.subTest(name):
            run.result()
