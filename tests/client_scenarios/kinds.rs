//! Goal: each client offers the kinds of locks that the server has.

use std::process::Stdio;

use test_support::cli_server::ServerProcess;

use super::agent::{Agent, Language};

fn start(language: Language) -> (ServerProcess, Agent) {
    let server = ServerProcess::start();
    let agent = Agent::start(language, &server.endpoint);
    (server, agent)
}

fn seconds(text: String) -> u64 {
    text.parse().expect("a number")
}

pub fn locks_are_shared_counted_and_replaced(language: Language) {
    let (_server, mut agent) = start(language);
    assert_eq!(agent.ask("get it k", "state"), "/");
    agent.ask("lock a k 30000 - shared label=a", "granted");
    agent.ask("lock b k 30000 0 shared label=b", "granted");
    agent.ask("lock old k 30000 - newest", "queued");
    agent.ask("lock c k 30000 - label=c", "queued");
    agent.ask("lock new k 30000 - newest label=new", "queued");
    assert_eq!(agent.expect("old", "refused"), "REPLACED");
    assert_eq!(agent.ask("get it k", "state"), "a,b/c,new");

    agent.ask("lock two pool 30000 - permits=2/3", "granted");
    agent.ask("lock more pool 30000 0 permits=2/3", "refused");
    agent.ask("lock one pool 30000 0 permits=1/3", "granted");
    assert_eq!(
        [agent.ask("slot two", "slot"), agent.ask("slot one", "slot")],
        ["0", "1"]
    );
}

pub fn a_hold_has_time_limits(language: Language) {
    let (_server, mut agent) = start(language);
    agent.ask("lock short k 30000 - min_hold=3600000", "granted");
    agent.unlock("short");
    agent.ask("lock next k 30000 0", "refused");
    agent.ask("lock long other 30000 - max_hold=2000 lock_delay=60000", "granted");
    let reason = agent.expect("long", "lost");
    // The Rust client has its own reason if it notices the end before the server reports it.
    assert!(["MAX_HOLD", "UNCONFIRMED"].contains(&reason.as_str()), "{reason}");
    agent.ask("lock next other 30000 300", "refused");
}

/// A client stops relying on a lease shortly before the server ends it. That must not look like a disconnect.
pub fn the_history_names_the_deadline_that_ended_a_lock(language: Language) {
    let (server, mut agent) = start(language);
    agent.ask("lock limited limited 30000 - record_run max_hold=3000", "granted");
    agent.expect("limited", "lost");
    agent.ask("lock revoked revoked 3000 - record_run notify", "granted");
    server.run(&["revoke", "revoked", "--within", "4s", "--reason", "please"]);
    agent.expect("revoked", "asked");
    agent.expect("revoked", "lost");

    for (key, result) in [("limited", "expired"), ("revoked", "revoked")] {
        agent.lock(&format!("after-{key}"), key);
        let history = String::from_utf8(server.run(&["history", key]).stdout).expect("text");
        assert!(history.lines().any(|line| line.starts_with(result)), "{key}: {history}");
    }
}

pub fn a_holder_is_asked_for_its_lock(language: Language) {
    let (server, mut agent) = start(language);
    agent.ask("lock holder k 30000 - notify", "granted");
    agent.queue("next", "k");
    assert_eq!(agent.expect("holder", "contended"), "1");
    let mut revoke = server.command(&["revoke", "k", "--within", "2m", "--reason", "please"]);
    let mut revoke = revoke.stdout(Stdio::null()).spawn().expect("it starts");
    assert_eq!(agent.expect("holder", "asked"), "please 2");
    agent.unlock("holder");
    assert!(revoke.wait().expect("it ends").success());
}

pub fn a_lock_is_left_to_another_process(language: Language) {
    let (server, mut first) = start(language);
    let mut second = Agent::start(language, &server.endpoint);
    first.ask("lock it k 60000 - manual", "granted");
    let token = first.ask("detach it", "detached");
    first.send("close");
    first.next_event("closed");
    drop(first);
    let renew = format!("renew it k {token} 600000");
    assert!((500..=600).contains(&seconds(second.ask(&renew, "valid"))));
    for expected in ["true", "false"] {
        assert_eq!(second.ask(&format!("unlock_token it k {token}"), "released"), expected);
    }
    assert_eq!(second.ask(&renew, "valid"), "0");
}

pub fn the_application_extends_a_lease(language: Language) {
    let (_server, mut agent) = start(language);
    agent.ask("lock extended k 3000 - manual", "granted");
    // The client counts on 98 % of a lease.
    assert!((500..=588).contains(&seconds(agent.ask("extend extended 600000", "valid"))));
    assert!(agent.ask("extend extended 1", "failed").contains("INVALID_TTL"));
    agent.ask("lock neglected other 3000 - manual", "granted");
    assert_eq!(agent.expect("neglected", "lost"), "EXPIRED");
    agent.ask("extend neglected 600000", "lost");
    assert_eq!(agent.ask("release neglected", "released"), "false");
    agent.lock("next", "other");
    assert!(agent.is_held("extended"));
    agent.ask("lock late k 30000 0", "refused");
}

pub fn a_second_unlock_releases_nothing(language: Language) {
    let (_server, mut agent) = start(language);
    agent.lock("first", "k");
    assert_eq!(agent.ask("release first", "released"), "true");
    agent.lock("second", "k");
    assert_eq!(agent.ask("release first", "released"), "false");
    agent.unlock("first");
    agent.ask("lock third k 30000 0", "refused");
    // An invalid note is reported, but does not keep the lock held.
    let error = agent.ask(&format!("unlock second {}", "x".repeat(1_000)), "failed");
    assert!(error.contains("INVALID_OUTCOME"), "{error}");
    agent.ask("lock third k 30000 0", "granted");
}
