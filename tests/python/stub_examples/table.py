"""The table of situations that each example has to pass. The servers and the examples keep their real times."""

import unittest
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack

from manual.sites import LocalSite, TeamSite
from manual.standby_site import StandbySite

from stub_examples import outages, programs, services, situations
from stub_examples.programs import Language, Program
from stub_examples.proxy_site import ProxySite
from stub_examples.scene import Scene

Situation = Callable[[Scene], None]
# Each situation has the site on which it runs. All except `LocalSite` and `ProxySite` have TLS and access tokens.
Table = dict[Situation, type[LocalSite]]

QUICK: Table = {
    situations.as_printed: TeamSite,
    situations.local_server: LocalSite,
    situations.other_settings: TeamSite,
    situations.variables_from_windows: TeamSite,
    situations.wrong_token: TeamSite,
    situations.wait_and_garbage_collection: TeamSite,
    situations.concurrent_calls: TeamSite,
    situations.one_connection: LocalSite,
    situations.prompt_grant: LocalSite,
    situations.refusal: TeamSite,
    situations.revoke: TeamSite,
    situations.loss: TeamSite,
    situations.failed_work: TeamSite,
    situations.terminated: TeamSite,
    situations.killed_waiter: TeamSite,
    outages.late_grant: LocalSite,
    outages.late_for_a_short_lease: LocalSite,
    outages.late_after_a_resend: LocalSite,
    outages.expired_grant: LocalSite,
    outages.lost_unlock_response: LocalSite,
    outages.grant_lost_with_its_connection: LocalSite,
    outages.active_server_stopped: StandbySite,
    services.timeout: LocalSite,
    services.other_blockers: LocalSite,
    services.silent_endpoint: LocalSite,
    services.silent_endpoint_and_cancellation: LocalSite,
    services.overtaken_request: LocalSite,
    services.very_short_timeouts: LocalSite,
    services.timeout_in_an_outage: LocalSite,
}
OUTAGES: Table = {
    outages.standby_first: StandbySite,
    outages.active_server_killed: StandbySite,
    outages.active_server_frozen: StandbySite,
    outages.concurrent_failover: StandbySite,
    outages.restart_after_a_crash: TeamSite,
    outages.grant_lost_with_its_stream: LocalSite,
    outages.grant_lost_in_silence: LocalSite,
    outages.unlock_during_a_failover: StandbySite,
    outages.unlock_response_lost_in_a_crash: LocalSite,
}
SLOW: Table = {
    outages.silent_server: TeamSite,
    situations.blocking_work: TeamSite,
    situations.killed_holder: TeamSite,
    outages.forgotten_loss: LocalSite,
    outages.forgotten_force_unlock: StandbySite,
    outages.giving_up: LocalSite,
    outages.slow_restart: TeamSite,
    outages.concurrent_slow_restart: TeamSite,
    outages.late_repetition: LocalSite,
    services.replaced_connections: StandbySite,
}
FAILOVERS = [services.sigterm, services.sigkill, services.sigstop]
TWO_ADDRESSES: Table = dict.fromkeys(FAILOVERS, StandbySite)
HAPROXY: Table = dict.fromkeys(FAILOVERS, ProxySite)
CROWDS: Table = {
    services.many_waiters: ProxySite,
    services.impatient_callers: LocalSite,
}
# The situations of `services` use `programs.driven`, and the others that are not listed here use
# `programs.controlled`.
VARIANTS: dict[Situation, Callable[[Language], Program]] = {
    situations.as_printed: programs.unchanged,
    situations.concurrent_calls: programs.concurrent,
    situations.one_connection: programs.concurrent,
    outages.concurrent_failover: programs.concurrent,
    outages.concurrent_slow_restart: programs.concurrent,
    outages.late_for_a_short_lease: programs.short_lease,
    outages.expired_grant: programs.short_lease,
    outages.forgotten_force_unlock: programs.long_lease,
}


def play(situation: Situation, site_type: type[LocalSite], program: Program) -> None:
    with ExitStack() as cleanup:
        situation(Scene(site_type(cleanup), program))


def check_table(
    test: unittest.TestCase,
    table: Table,
    languages: list[Language],
    *,
    at_once: int,
) -> None:
    """Plays each situation in each language, each with a server of its own."""
    runs = {}
    with ThreadPoolExecutor(at_once) as pool:
        for situation, site_type in table.items():
            build = VARIANTS.get(situation, programs.controlled)
            if situation.__module__ == services.__name__:
                build = programs.driven
            for language in languages:
                name = f"{situation.__name__} in {language.heading}"
                runs[name] = pool.submit(play, situation, site_type, build(language))
    check_runs(test, runs)


def check_runs(test: unittest.TestCase, runs: dict[str, Future[None]]) -> None:
    for name, run in runs.items():
        with test.subTest(name):
            run.result()
