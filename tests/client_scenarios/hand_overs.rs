//! Goal: an unlock by token records only a reported outcome, and a client knows who has released its lock.

use serde_json::Value;
use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, Proxy};
use test_support::wait::wait_until;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};
use super::start_behind_proxy;

fn unlock_by_command(server: &ServerProcess, key: &str, token: &str) {
    let unlocked = server.run(&["unlock", key, "--token", token]);
    assert!(unlocked.status.success(), "{unlocked:?}");
}

pub fn only_a_reported_success_is_recorded(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    let working = agent.ask("lock working working 600000 - record_run", "granted");
    let passed = agent.ask("lock passed passed 600000 - record_run detach", "detached");
    unlock_by_command(&server, "working", &working);
    unlock_by_command(&server, "passed", &passed);

    let reported = agent.ask("lock reported reported 600000 - record_run detach", "detached");
    agent.ask(&format!("unlock_token reported reported {reported}"), "released");

    for (key, result) in [
        ("working", "released"),
        ("passed", "released"),
        ("reported", "succeeded"),
    ] {
        let history = String::from_utf8(server.run(&["history", key]).stdout).expect("text");
        assert!(history.lines().any(|line| line.starts_with(result)), "{key}: {history}");
    }
}

/// A success would make other hosts skip the job, so somebody has to report it.
pub fn a_detached_job_with_an_id_needs_an_outcome(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    let unreported = agent.ask("lock unreported a 600000 - once=today detach", "detached");
    let unlocked = server.run(&["unlock", "a", "--token", &unreported]);
    assert_eq!(unlocked.status.code(), Some(64), "{unlocked:?}");
    agent.ask("lock again a 30000 - once=today", "granted");

    let reported = agent.ask("lock reported b 600000 - once=today detach", "detached");
    agent.ask(&format!("unlock_token reported b {reported}"), "released");
    let reason = agent.ask("lock needless b 30000 - once=today", "refused");
    assert_eq!(reason, "ALREADY_DONE");
}

pub fn a_lost_lock_is_not_detached(language: Language) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let (link, mut agent) = runtime.block_on(start_behind_proxy(language, &server));
    let token = agent.ask("lock it k 600000 -", "granted");
    link.send_replace(Link::Reset);
    unlock_by_command(&server, "k", &token);

    agent.send("detach it");
    link.send_replace(Link::Open);
    let (kind, value) = agent.next_event("it");
    assert!(["lost", "failed"].contains(&kind.as_str()), "{kind} {value}");
}

pub fn a_holder_learns_of_an_unlock_when_it_reconnects(language: Language) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let (link, mut agent) = runtime.block_on(start_behind_proxy(language, &server));
    let token = agent.ask("lock it k 600000 -", "granted");
    link.send_replace(Link::Reset);
    wait_until("the server sees the disconnect", || {
        let shown = server.run(&["show", "k", "-o", "json"]).stdout;
        let state: Value = serde_json::from_slice(&shown).expect("JSON");
        state.pointer("/holders/0/connected") == Some(&Value::Bool(false))
    });
    unlock_by_command(&server, "k", &token);

    link.send_replace(Link::Open);
    assert_eq!(agent.expect("it", "lost"), "UNLOCKED");
}

/// Each unlock loses the response to its first attempt, so the client only sees that to the repetition.
pub fn a_repeated_unlock_knows_who_has_released(language: Language) {
    let server = ServerProcess::start();
    let runtime = Runtime::new().expect("a runtime");
    let address = server.endpoint.trim_start_matches("http://").parse();
    let proxy = runtime.block_on(Proxy::start(address.expect("an address")));
    let mut agent = Agent::start(language, &format!("http://{}", proxy.address));
    let mut next = Agent::start(Language::Rust, &server.endpoint);
    // The long key tells the unlock from other messages.
    let key = "k".repeat(500);
    let request = |name: &str| format!("lock {name} {key} 600000 -");
    let send_and_lose_response = |agent: &mut Agent, command: &str| {
        let bytes_before = proxy.request_bytes();
        proxy.link.send_replace(Link::NoResponses);
        agent.send(command);
        wait_until("the unlock is sent", || {
            proxy.request_bytes() > bytes_before + key.len()
        });
    };
    let reconnect = || {
        proxy.cut();
        proxy.link.send_replace(Link::Open);
    };

    agent.ask(&request("own"), "granted");
    send_and_lose_response(&mut agent, "unlock own");
    let token = next.ask(&request("next"), "granted");
    reconnect();
    agent.expect("own", "unlocked");

    // Some clients open another connection for their first call outside of the session.
    agent.ask("get connected k", "state");
    send_and_lose_response(&mut agent, &format!("unlock_token by_token {key} {token}"));
    next.expect("next", "lost");
    reconnect();
    assert_eq!(agent.expect("by_token", "released"), "true");

    let token = agent.ask(&request("taken"), "granted");
    proxy.link.send_replace(Link::NoResponses);
    next.ask(&format!("unlock_token taken {key} {token}"), "released");
    send_and_lose_response(&mut agent, "unlock taken");
    reconnect();
    let reason = agent.expect("taken", "lost");
    if !matches!(language, Language::Rust) {
        assert_eq!(reason, "UNLOCKED");
    }
}
