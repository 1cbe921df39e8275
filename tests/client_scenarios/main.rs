//! Goal: the clients for all languages work in each situation that an application has to expect, with real servers.

#![expect(clippy::expect_used, clippy::panic, reason = "tests")]

mod agent;
mod commits;
mod cuts;
mod ended_calls;
mod endings;
mod environment;
mod final_grants;
mod hand_overs;
mod jobs;
mod kinds;
mod leases;
mod load;
mod missed_grants;
mod nginx;
mod operators;
mod overload;
mod services;
mod session_editor;
mod session_tap;
mod standby;
mod turn_notices;
mod versions;

use std::time::{Duration, Instant};

use agent::{Agent, Language};
use commits::*;
use ended_calls::*;
use endings::*;
use environment::*;
use final_grants::*;
use hand_overs::*;
use jobs::*;
use kinds::*;
use leases::*;
use missed_grants::*;
use nginx::*;
use operators::*;
use overload::*;
use rustix::process::{Pid, Signal, kill_process};
use standby::*;
use test_support::PATIENCE;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::proxy::{Link, start_proxy};
use test_support::server::{config, start_server};
use tokio::sync::watch;
use turn_notices::*;
use versions::*;

fn a_request_waits_in_the_queue(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    let first = agent.lock("first", "k");
    agent.queue("second", "k");
    agent.queue("third", "k");
    agent.unlock("first");
    assert!(!agent.is_held("first"));
    let second = agent.expect_grant("second");
    agent.unlock("second");
    let third = agent.expect_grant("third");
    assert!(first < second && second < third, "{first} {second} {third}");
}

fn a_request_does_not_wait_too_long(language: Language) {
    let (silent, server) = (ServerProcess::start(), ServerProcess::start());
    kill_process(Pid::from_child(&silent.child), Signal::STOP).expect("the process runs");
    let mut agent = Agent::start(language, &format!("{},{}", silent.endpoint, server.endpoint));
    agent.send("lock holder k 30000 0");
    agent.expect_grant("holder");
    for wait in ["0", "100"] {
        agent.send(&format!("lock late k 30000 {wait}"));
        agent.expect("late", "refused");
    }
    agent.unlock("holder");
    agent.send("lock next k 30000 0");
    agent.expect_grant("next");
    // The limit also applies without a server. Requests without a limit wait for 30 s.
    agent.send("lock unserved k 30000 2000");
    agent.expect("unserved", "queued");
    drop(server);
    let started = Instant::now();
    let ended = agent.next_event("unserved");
    assert!(["refused", "failed"].contains(&ended.0.as_str()), "{ended:?}");
    assert!(started.elapsed() < Duration::from_secs(20), "{ended:?}");
}

fn an_error_has_a_reason(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.send(&format!("lock it {} 30000 -", "k".repeat(2_000)));
    let error = agent.expect("it", "failed");
    assert!(
        error.contains("INVALID_KEY") && error.ends_with("retry_after=0 field=key"),
        "{error}"
    );
}

fn a_cancelled_request_leaves_the_queue(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.lock("holder", "k");
    agent.queue("cancelled", "k");
    agent.queue("next", "k");
    agent.send("cancel cancelled");
    agent.expect("cancelled", "cancelled");
    agent.unlock("holder");
    agent.expect_grant("next");
    // A request that is cancelled at once does not get the lock later.
    for number in 0..20 {
        agent.send(&format!("lock early{number} k 30000 -"));
        agent.send(&format!("cancel early{number}"));
    }
    // Neither do the requests of a closed client.
    let mut closing = Agent::start(language, &server.endpoint);
    closing.queue("waiting", "k");
    closing.send("close");
    closing.next_event("closed");
    agent.unlock("next");
    agent.send("lock last k 30000 20000");
    agent.expect_grant("last");
}

/// The next leader follows if one closes its client, and if one dies.
fn a_leader_is_replaced(language: Language) {
    let server = ServerProcess::start();
    let [mut first, mut second, mut third] = [(); 3].map(|()| Agent::start(language, &server.endpoint));
    first.lock("leader", "k");
    second.send("lock leader k 3000 -");
    second.expect("leader", "queued");
    third.queue("leader", "k");
    first.send("close");
    second.expect_grant("leader");
    drop(second);
    third.expect_grant("leader");
}

/// Starts an agent whose connection the test can break.
async fn start_behind_proxy(language: Language, server: &ServerProcess) -> (watch::Sender<Link>, Agent) {
    let address = server.endpoint.trim_start_matches("http://").parse();
    let (proxy, link) = start_proxy(address.expect("an address")).await;
    (link, Agent::start(language, &format!("http://{proxy}")))
}

/// A holder without a connection notices the end of its lease, and has a smaller token than the next holder.
fn an_expired_lease_is_reported(language: Language) {
    let server = ServerProcess::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (link, mut holder) = runtime.block_on(start_behind_proxy(language, &server));
    let mut next = Agent::start(language, &server.endpoint);
    holder.send("lock old k 3000 -");
    let old = holder.expect_grant("old");
    link.send_replace(Link::NoRequests);
    holder.expect("old", "lost");
    assert!(!holder.is_held("old"));
    // Otherwise, the server would notice the failure later.
    link.send_replace(Link::Reset);
    let new = next.lock("new", "k");
    // So a resource that has seen the new token can refuse writes with the old one.
    assert!(old < new, "{old} {new}");
}

/// An operator revokes a lock, another program releases one, and the server forgets one.
fn a_lost_lock_is_reported(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    let token = agent.lock("revoked", "k").to_string();
    let done = server.run(&["force-unlock", "k", "--token", &token, "--reason", "test"]);
    assert!(done.status.success(), "{done:?}");
    assert_eq!(agent.expect("revoked", "lost"), "REVOKED");
    let token = agent.lock("released", "k").to_string();
    let done = server.run(&["unlock", "k", "--token", &token]);
    assert!(done.status.success(), "{done:?}");
    agent.expect("released", "lost");
    agent.lock("forgotten", "k");
    let _server = server.kill_and_restart("memory:");
    agent.send("unlock forgotten");
    agent.expect("forgotten", "lost");
}

fn locks_survive_a_lost_connection(language: Language) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // By default, the queue skips a client that needs more than a second to connect again.
    let server = runtime.block_on(start_server(config(|config| config.core.away_wait = PATIENCE)));
    let (proxy, link) = runtime.block_on(start_proxy(server.address));
    let mut agent = Agent::start(language, &format!("http://{proxy}"));
    let mut rival = Agent::start(language, &server.endpoint);
    agent.lock("held", "other");
    rival.lock("holder", "k");
    agent.queue("waiting", "k");
    rival.queue("later", "k");
    link.send_replace(Link::Reset);
    rival.unlock("holder");
    link.send_replace(Link::Open);
    agent.expect_grant("waiting");
    assert!(agent.is_held("held"));
    agent.unlock("held");
    agent.unlock("waiting");
    rival.expect_grant("later");
}

fn locks_survive_a_restart(language: Language) {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().join("store").display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let mut agent = Agent::start(language, &server.endpoint);
    agent.lock("holder", "k");
    agent.queue("waiting", "k");
    let server = server.kill_and_restart(&store);
    assert!(agent.is_held("holder"));
    agent.queue("later", "k");
    let _server = server.stop_and_restart(&store);
    assert!(agent.is_held("holder"));
    agent.unlock("holder");
    agent.expect_grant("waiting");
    agent.unlock("waiting");
    agent.expect_grant("later");
}

fn a_standby_takes_over(language: Language) {
    let database = Database::start(DatabaseKind::Etcd, None);
    let store = format!("etcd://127.0.0.1:{}", database.port);
    let active = ServerProcess::start_with(&store, "127.0.0.1:0");
    let probe = active.run(&["lock", "probe", "--wait", "60s", "--", "true"]);
    assert!(probe.status.success(), "{probe:?}");
    let standby = ServerProcess::start_with(&store, "127.0.0.1:0");
    // The standby names the active server.
    let [mut holder, mut waiter] = [(); 2].map(|()| Agent::start(language, &standby.endpoint));
    holder.lock("held", "k");
    waiter.queue("waiting", "k");
    // A server that hangs closes no connections.
    kill_process(Pid::from_child(&active.child), Signal::STOP).expect("the process runs");
    assert!(holder.is_held("held"));
    holder.unlock("held");
    waiter.expect_grant("waiting");
    let history = standby.run(&["history", "k"]);
    assert!(
        !String::from_utf8_lossy(&history.stdout).contains("disconnected"),
        "{history:?}"
    );
}

/// A client that has never reached a server ends soon, because no server can know its requests. The Rust client only starts with a server.
#[test]
fn unreachable_servers_do_not_delay_the_end() {
    for language in [Language::Python, Language::TypeScript, Language::Java, Language::Go] {
        let mut agent = Agent::start(language, "http://127.0.0.1:1");
        agent.send("lock it k 30000 -");
        agent.expect("it", "failed");
        let started = Instant::now();
        agent.send("close");
        agent.next_event("closed");
        assert!(started.elapsed() < Duration::from_secs(4), "{language:?}");
    }
}

macro_rules! test_client {
    ($module:ident, $language:ident, [$($scenario:ident),* $(,)?]) => {
        mod $module {
            use super::Language;
            $(#[test] fn $scenario() { super::$scenario(Language::$language); })*
        }
    };
}

macro_rules! test_clients {
    ($($module:ident: $language:ident),*; $scenarios:tt) => {
        $(test_client!($module, $language, $scenarios);)*
    };
}

test_clients!(rust: Rust, python: Python, typescript: TypeScript, java: Java, go: Go; [
    a_request_waits_in_the_queue,
    a_hand_over_takes_one_commit,
    a_hand_over_takes_one_round_trip,
    an_idle_waiter_answers_its_turn_notice_and_gets_a_final_grant,
    a_closing_client_does_not_answer_its_turn_notice,
    a_client_that_closes_after_its_answer_releases_its_final_grant,
    a_final_grant_counts_from_an_earlier_message,
    a_grant_that_is_read_late_is_renewed_before_the_work,
    a_waiter_that_misses_its_whole_lease_queues_again,
    a_hanging_disk_fails_calls_but_no_holder,
    a_request_does_not_wait_too_long,
    an_error_has_a_reason,
    a_cancelled_request_leaves_the_queue,
    a_leader_is_replaced,
    an_expired_lease_is_reported,
    a_lost_lock_is_reported,
    locks_survive_a_lost_connection,
    locks_survive_a_restart,
    a_standby_takes_over,
    a_hanging_server_is_not_awaited_twice,
    an_overloaded_server_is_asked_again,
    a_lock_that_was_given_up_is_released,
    a_forgotten_lock_ends_with_its_program,
    the_system_has_authorities_and_a_proxy,
    locks_are_shared_counted_and_replaced,
    a_hold_has_time_limits,
    the_history_names_the_deadline_that_ended_a_lock,
    a_holder_is_asked_for_its_lock,
    a_lock_is_left_to_another_process,
    only_a_confirmed_lock_is_detached,
    only_a_reported_success_is_recorded,
    a_detached_job_with_an_id_needs_an_outcome,
    a_lost_lock_is_not_detached,
    a_holder_learns_of_an_unlock_when_it_reconnects,
    a_repeated_unlock_knows_who_has_released,
    a_paused_deployment_does_not_become_the_newest,
    a_disconnected_deployment_does_not_become_the_newest,
    a_success_needs_its_confirmation,
    a_silent_client_keeps_one_permit_and_queues_again,
    a_job_runs_until_it_succeeds,
    an_older_deployment_does_not_follow_a_newer_one,
    the_history_has_the_outcome_of_a_run,
    each_holder_gets_a_member_of_a_pool,
    a_holder_gets_a_member_for_each_permit,
    a_freeze_stops_grants_but_no_holder,
    a_lease_counts_from_its_request,
    a_heartbeat_does_not_renew_a_call_that_has_ended,
    renewals_do_not_exceed_max_hold,
    the_end_of_max_hold_is_no_outage,
    calls_finish_while_a_proxy_ends_connections,
    calls_finish_if_a_proxy_ends_each_connection_at_once,
    calls_finish_if_a_proxy_allows_one_stream,
    calls_finish_if_a_proxy_allows_ten_streams,
    close_releases_all_but_detached_locks,
]);

/// In Rust, `unlock` consumes the guard, a guard always renews its lease, `close` reports no loss, and the library reads no variables by default.
/// It also takes the server's version from `GetServerInfo`, not from the `Welcome`.
mod except_rust {
    use super::*;

    test_clients!(python: Python, typescript: TypeScript, java: Java, go: Go; [
        a_second_unlock_releases_nothing,
        the_application_extends_a_lease,
        close_is_reported_to_holders,
        untidy_settings_work_and_stay_secret,
        a_server_that_is_too_old_is_refused,
    ]);
}
