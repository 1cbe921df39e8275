"""Goal: in all clients and the command, a slow lookup only delays the first connection, and a remembered address makes no second holder.

`CASES=REGEX` selects cases by their names, such as `Go:no_such_name`. `AGENTS_CHECKOUT=FOLDER` uses the clients of another checkout.
"""

import os
import re
import signal
import tempfile
import time
import unittest
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

from agents.clients import COMMAND, WORK_PROGRAMS, Agent
from processes import Server, binary
from support.certificates import create_certificate
from support.commands import run
from support.dns import NameServer, enter_network_with_own_names
from support.pauses import pause, wait_for
from support.postgres import empty_postgres

from faults.lookup_scene import (
    PORT,
    TTL_SECONDS,
    Scene,
    holders,
    is_connected,
    request,
    url,
    waiters,
)

CLIENTS = ["Python", "TypeScript", "Java", "Go", "Rust", COMMAND]
CASES_AT_ONCE = 12
# The cases mostly wait, but the start of many programs at once would stall the others.
STARTS_AT_ONCE = 2
# With the usual settings, a lookup takes this long if the first of two DNS servers is down.
SLOW_SECONDS = 5
# Without DNS, a new request fails within this time.
GIVE_UP_SECONDS = 15
# For a busy machine.
MARGIN_SECONDS = 5
# Enough for several attempts to connect.
ATTEMPTS_SECONDS = 3
# The default of `networkaddress.cache.ttl`.
JVM_CACHE_SECONDS = 30


def expect_return(holder: Agent, server: Server) -> None:
    """Waits until the holder continues the lock `held` on this server, and does so before a silent lookup would end."""
    wait_for(
        "the return of the holder",
        lambda: is_connected(server, "held"),
        pause_seconds=0.25,
        timeout_seconds=25,
    )
    assert holder.is_held("held"), "the lock is lost"


def expect_new_store(holder: Agent) -> None:
    if holder.client == COMMAND:
        holder.expect("held", "failed")
    else:
        assert holder.expect("held", "lost") == "STORE_CHANGED"
        request(holder, "new")
        holder.expect("new", "granted")


def expect_failed_lookup(program: Agent, *names: str) -> None:
    failures = ["failed", "not_begun"]
    results = [*failures, "refused", "granted", "began"]
    wait_for("a result", lambda: program.events("new", *results))
    assert program.events("new", *failures), "the request has not failed"
    output = "\n".join(program.output).lower()
    assert any(f"dns resolution of {name}" in output for name in names), (
        "the error lacks `DNS resolution of NAME`"
    )


def a_new_program_makes_each_kind_of_call(scene: Scene) -> None:
    scene.serve(scene.address)
    scene.delay_lookups(SLOW_SECONDS)
    program = scene.program()

    request(program, "new")
    if scene.client == COMMAND:
        program.lock("try", "try", TTL_SECONDS, "--no-wait")
    else:
        program.send("lock try try 30000 0")
        program.send("lock short short 30000 500")
        program.send("get read read")
        program.expect("short", "granted")
        program.expect("read", "state")
    program.expect("try", "granted")
    program.expect("new", "granted")


def a_new_program_uses_tls(scene: Scene) -> None:
    certificate = scene.folder / "server.pem"
    key = scene.folder / "server.key"
    create_certificate(certificate, key, hosts=f"DNS:{scene.name}")
    scene.serve(scene.address, f"--tls-cert={certificate}", f"--tls-key={key}")
    scene.delay_lookups(SLOW_SECONDS)

    endpoint = f"https://{scene.name}:{PORT}"
    program = scene.program(endpoint, TICKETLOCK_CA=str(certificate))
    request(program, "new")
    program.expect("new", "granted")


def a_new_program_follows_a_referral(scene: Scene) -> None:
    scene.serve_with_standby()
    scene.delay_lookups(SLOW_SECONDS)
    scene.holder("new", url(scene.other_name))


def a_silent_name_does_not_hide_the_next_endpoint(scene: Scene) -> None:
    scene.serve(scene.other_address)
    scene.dns.silence(scene.name)
    program = scene.program(url(scene.name), url(scene.other_name))

    request(program, "new")
    scene.wait_for_lookups(1)
    started = time.monotonic()
    program.expect("new", "granted")
    assert time.monotonic() - started < ATTEMPTS_SECONDS + MARGIN_SECONDS


def a_holder_survives_restarts_without_dns(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    for break_dns in (scene.dns.fail, scene.dns.silence):
        break_dns(scene.name)
        server.stop()
        server = scene.serve(scene.address)
        expect_return(holder, server)
    holder.unlock("held")


def a_holder_survives_a_take_over(scene: Scene) -> None:
    active, standby = scene.serve_with_standby()
    holder = scene.holder("held", url(scene.name), url(scene.other_name))

    scene.delay_lookups(SLOW_SECONDS)
    active.process.kill()
    expect_return(holder, standby)


def a_removed_container_does_not_delay_a_ready_endpoint(scene: Scene) -> None:
    """Rust first reconnects to the address that it has lost, with a connect timeout of 5 s."""
    server = scene.serve(scene.address)
    holder = scene.holder("held", url(scene.name), url(scene.other_name))

    # The holder must not notice the loss while the address still refuses connections.
    holder.signal(signal.SIGSTOP)
    scene.dns.remove(scene.name)
    server.process.kill()
    server.process.wait()
    scene.drop_packets(scene.address)
    successor = scene.serve(scene.other_address)

    holder.signal(signal.SIGCONT)
    started = time.monotonic()
    wait_for("the return of the holder", lambda: is_connected(successor, "held"))
    assert time.monotonic() - started < 4, "the holder has waited for the old address"


def a_removed_container_does_not_delay_retries(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held", url(scene.name), url(scene.other_name))

    scene.dns.remove(scene.name)
    server.stop()
    scene.drop_packets(scene.address)

    def retries_often() -> bool:
        """Each attempt begins with a lookup. With a full connect timeout in between, they are more than 2 s apart."""
        earlier = scene.dns.lookups[scene.other_name]
        pause(6)
        return scene.dns.lookups[scene.other_name] >= earlier + 4

    # This skips the attempts that the first address has refused.
    pause(ATTEMPTS_SECONDS)
    wait_for("frequent attempts at the other endpoint", retries_often)
    expect_return(holder, scene.serve(scene.other_address))


def a_remembered_address_is_used_while_a_standby_resolves(scene: Scene) -> None:
    active, standby = scene.serve_with_standby()
    holder = scene.holder("held", url(scene.name), url(scene.other_name))

    scene.dns.remove(scene.name)
    standby.stop()
    active.stop()
    # The holder must not reach the server before the standby is back.
    holder.signal(signal.SIGSTOP)
    active, _ = scene.serve_with_standby()
    holder.signal(signal.SIGCONT)
    expect_return(holder, active)


def another_store_gets_no_lock_and_a_late_answer_wins(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    scene.dns.fail(scene.name)
    server.stop()
    stranger = scene.serve(scene.address, store="memory:")
    moved = scene.serve(scene.other_address)
    request(holder, "new")
    if scene.client != COMMAND:
        holder.send("get read held")
    pause(ATTEMPTS_SECONDS)
    assert not holder.events("new", "granted"), "the other store has granted a lock"
    assert not holder.events("read", "state"), "the other store has answered a call"

    scene.dns.answer(scene.name, scene.other_address, delay_seconds=SLOW_SECONDS)
    expect_return(holder, moved)
    assert not holders(stranger, "held")
    assert not holders(stranger, "new")


def a_slow_answer_leads_to_a_new_store(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    scene.delay_lookups(SLOW_SECONDS)
    server.stop()
    scene.serve(scene.address, store="memory:")
    expect_new_store(holder)


def no_such_name_keeps_the_address(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    scene.dns.remove(scene.name)
    earlier = scene.dns.lookups[scene.name]
    server.stop()
    # The later questions show that the client has had the first reply.
    scene.wait_for_lookups(earlier + 3)
    expect_return(holder, scene.serve(scene.address))


def a_container_restart_gives_the_address_to_another_store(scene: Scene) -> None:
    """As in Docker: the name disappears, another installation takes the address, and the server returns at a new one."""
    server = scene.serve(scene.address)
    holder = scene.holder("held")
    waiter = scene.program()
    waiter.lock("waiter", "held", TTL_SECONDS)
    wait_for("the waiter", lambda: waiters(server, "held"))

    scene.dns.remove(scene.name)
    server.stop()
    stranger = scene.serve(scene.address, store="memory:")
    # The JVM caches the previous answer for a second.
    pause(1.5)
    if scene.client == COMMAND:
        request(holder, "new")
    else:
        # A second client in the holder's process shares its DNS caches, but knows no store id.
        holder.probe("new", url(scene.name))
    wait_for("a result", lambda: holder.events("new", "failed", "granted", "unlocked"))
    assert holder.events("new", "failed"), "a new client has locked on the other store"
    assert re.search(
        f"(DNS resolution of|lookup) {scene.name}", "\n".join(holder.output)
    )
    assert not holders(stranger, "held"), "the other store has granted the lock"

    moved = scene.serve(scene.other_address)
    scene.dns.answer(scene.name, scene.other_address)
    expect_return(holder, moved)
    assert not waiter.events("waiter", "granted"), "the lock has two holders"
    holder.unlock("held")
    waiter.expect("waiter", "granted")
    assert holders(moved, "held")
    assert not holders(stranger, "held")


def the_cache_of_the_jvm_makes_no_second_holder(scene: Scene) -> None:
    """With the JVM's defaults, the old address stays cached for 30 s, although another store has taken it."""
    if scene.client != "Java":
        return
    scene.java_options = ""
    server = scene.serve(scene.address)
    holder = scene.holder("held")
    pause(1.5)

    scene.dns.answer(scene.name, scene.other_address)
    server.stop()
    stranger = scene.serve(scene.address, store="memory:")
    moved = scene.serve(scene.other_address)
    holder.probe("new", url(scene.name))
    assert "networkaddress.cache.ttl" in holder.expect("new", "failed")

    wait_for(
        "the return of the holder",
        lambda: is_connected(moved, "held"),
        pause_seconds=0.25,
        timeout_seconds=JVM_CACHE_SECONDS + MARGIN_SECONDS,
    )
    assert holder.is_held("held"), "the lock is lost"
    assert not holders(stranger, "held"), "the other store has granted the lock"


def the_cache_of_the_jvm_loses_no_lock_right_after_a_lookup(scene: Scene) -> None:
    """Another store takes the address within the second for which the JVM caches it."""
    if scene.client != "Java":
        return
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    # A reconnect is much quicker than the first connection, so its cache entry is still new afterwards.
    holder.signal(signal.SIGSTOP)
    server.stop()
    server = scene.serve(scene.address)
    pause(1.5)
    holder.signal(signal.SIGCONT)
    wait_for("the reconnect", lambda: is_connected(server, "held"), pause_seconds=0.01)

    scene.dns.remove(scene.name)
    server.process.kill()
    server.process.wait()
    scene.serve(scene.address, store="memory:")
    pause(ATTEMPTS_SECONDS)
    assert holder.is_held("held"), "the client has accepted the other store"

    moved = scene.serve(scene.other_address)
    scene.dns.answer(scene.name, scene.other_address)
    expect_return(holder, moved)


def the_cache_of_the_jvm_hides_no_rejection_and_expires(scene: Scene) -> None:
    if scene.client != "Java":
        return
    scene.java_options = ""
    certificate = scene.folder / "server.pem"
    key = scene.folder / "server.key"
    create_certificate(certificate, key, hosts=f"DNS:{scene.name}")
    access = scene.folder / "access"
    created = run(binary("TICKETLOCK_BIN"), "new-token", "ann", "--access", access)
    with access.open("a") as file:
        file.write('[[rule]]\nidentity = "ann"\nallow = ["acquire"]\n')
    flags = [f"--tls-cert={certificate}", f"--tls-key={key}", f"--access={access}"]

    server = scene.serve(scene.address, *flags, store="memory:")
    endpoint = f"https://{scene.name}:{PORT}"
    holder = scene.program(
        endpoint,
        TICKETLOCK_CA=str(certificate),
        TICKETLOCK_TOKEN=created.stdout.strip(),
    )
    request(holder, "held")
    holder.expect("held", "granted")

    holder.probe("denied", endpoint, token="wrong")
    assert holder.expect("denied", "failed").startswith("UNAUTHENTICATED")
    holder.probe("second", endpoint)
    holder.expect("second", "unlocked")

    server.stop()
    scene.serve(scene.address, *flags, store="memory:")
    expect_new_store(holder)


def the_cache_of_the_jvm_does_not_delay_a_take_over(scene: Scene) -> None:
    if scene.client != "Java":
        return
    scene.java_options = ""
    active, standby = scene.serve_with_standby()
    holder = scene.holder("held", url(scene.other_name))
    # This client only knows the standby, whose redirect now comes from a cached address.
    pause(1.5)
    holder.probe("second", url(scene.other_name))
    holder.expect("second", "unlocked")

    active.process.kill()
    started = time.monotonic()
    expect_return(holder, standby)
    assert time.monotonic() - started < ATTEMPTS_SECONDS + MARGIN_SECONDS


def a_new_address_leads_to_a_new_store_promptly(scene: Scene) -> None:
    server = scene.serve(scene.address)
    holder = scene.holder("held")
    scene.serve(scene.other_address, store="memory:")

    scene.dns.answer(scene.name, scene.other_address)
    server.stop()
    started = time.monotonic()
    expect_new_store(holder)
    assert time.monotonic() - started < ATTEMPTS_SECONDS + MARGIN_SECONDS


def a_lookup_that_hangs_is_replaced(scene: Scene) -> None:
    # The JVM runs one lookup per name at a time.
    if scene.client == "Java":
        return
    server = scene.serve(scene.address)
    holder = scene.holder("held")

    scene.dns.silence(scene.name)
    earlier = scene.dns.lookups[scene.name]
    server.stop()
    scene.wait_for_lookups(earlier + 1)
    pause(ATTEMPTS_SECONDS)
    assert scene.dns.lookups[scene.name] == earlier + 1, "attempts share no lookup"

    scene.dns.answer(scene.name, scene.other_address)
    expect_return(holder, scene.serve(scene.other_address))


def a_stated_limit_holds(scene: Scene) -> None:
    scene.serve(scene.address)
    scene.delay_lookups(8)
    program = scene.program(AGENT_TIMEOUT_MS="2000")

    if scene.client == COMMAND:
        program.lock("new", "new", TTL_SECONDS, "--wait=2s")
    elif scene.client == "Rust":
        # As in the command, this limit includes the time to reach a server.
        program.send("run new new wait=2000", WORK_PROGRAMS)
    else:
        request(program, "new")
    expect_failed_lookup(program, scene.name)


def a_new_request_fails_without_dns(scene: Scene) -> None:
    scene.dns.silence(scene.name)
    scene.dns.silence(scene.other_name)
    program = scene.program(url(scene.name), url(scene.other_name))

    request(program, "new")
    scene.wait_for_lookups(1)
    started = time.monotonic()
    expect_failed_lookup(program, scene.name, scene.other_name)
    assert time.monotonic() - started < GIVE_UP_SECONDS + MARGIN_SECONDS


def a_leader_waits_for_dns(scene: Scene) -> None:
    if scene.client == COMMAND:
        return
    scene.serve(scene.address)
    scene.dns.fail(scene.name, delay_seconds=SLOW_SECONDS)
    leader = scene.program()

    leader.send("lead leader leader", WORK_PROGRAMS)
    scene.wait_for_lookups(1)
    pause(GIVE_UP_SECONDS + 1)
    scene.delay_lookups(0)
    leader.expect("leader", "began")


def a_call_waits_until_the_name_resolves(scene: Scene) -> None:
    # Their calls have a default timeout of 5 s.
    if scene.client in ("Rust", COMMAND):
        return
    scene.serve(scene.address)
    scene.dns.fail(scene.name)
    program = scene.program()

    program.send("get read read")
    scene.wait_for_lookups(1)
    pause(GIVE_UP_SECONDS + 1)
    scene.delay_lookups(0)
    program.expect("read", "state")


# Its two lookups leave a client 2 s for two connections. A new JVM needs more while other cases start their programs.
FIRST_CASE = a_new_program_follows_a_referral
# The longest ones come first.
CASES = [
    FIRST_CASE,
    the_cache_of_the_jvm_makes_no_second_holder,
    the_cache_of_the_jvm_hides_no_rejection_and_expires,
    a_call_waits_until_the_name_resolves,
    a_leader_waits_for_dns,
    a_new_request_fails_without_dns,
    a_lookup_that_hangs_is_replaced,
    a_container_restart_gives_the_address_to_another_store,
    the_cache_of_the_jvm_loses_no_lock_right_after_a_lookup,
    another_store_gets_no_lock_and_a_late_answer_wins,
    a_holder_survives_a_take_over,
    a_removed_container_does_not_delay_retries,
    a_removed_container_does_not_delay_a_ready_endpoint,
    a_remembered_address_is_used_while_a_standby_resolves,
    a_slow_answer_leads_to_a_new_store,
    no_such_name_keeps_the_address,
    a_new_program_makes_each_kind_of_call,
    a_new_program_uses_tls,
    a_holder_survives_restarts_without_dns,
    a_silent_name_does_not_hide_the_next_endpoint,
    a_stated_limit_holds,
    the_cache_of_the_jvm_does_not_delay_a_take_over,
    a_new_address_leads_to_a_new_store_promptly,
]


def play(case: Callable[[Scene], None], scene: Scene) -> None:
    with scene:
        try:
            case(scene)
        except AssertionError as error:
            for program in scene.programs:
                error.add_note("\n".join(["last output:", *program.output[-8:]]))
            raise


def wait_for_starts(runs: dict[Scene, Future[None]]) -> None:
    """Waits until another case may begin. A program has started when it makes its first lookup."""
    while True:
        running = [scene for scene, future in runs.items() if not future.done()]
        if sum(not scene.has_seen_lookup() for scene in running) < STARTS_AT_ONCE:
            return
        pause(0.1)


class LookupTest(unittest.TestCase):
    def test_all_cases(self) -> None:
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        enter_network_with_own_names(folder)
        dns = self.enterContext(NameServer())
        postgres = self.enterContext(empty_postgres("--fsync=off"))
        threads = self.enterContext(ThreadPoolExecutor(CASES_AT_ONCE))

        selected = re.compile(os.environ.get("CASES", ""), re.IGNORECASE)
        runs = {}
        names = {}
        for case in CASES:
            for client in CLIENTS:
                name = f"{client}:{case.__name__}"
                if selected.search(name):
                    scene = Scene(client, len(runs), dns, folder, postgres)
                    names[scene] = name
                    runs[scene] = threads.submit(play, case, scene)
                    wait_for_starts(runs)
            if case is FIRST_CASE:
                wait(runs.values())

        for scene, future in runs.items():
            with self.subTest(names[scene]):
                future.result()
