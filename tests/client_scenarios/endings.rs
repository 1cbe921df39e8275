//! Goal: a lock that its holder has given up blocks nobody, and a forgotten lock does not keep a program running.

use test_support::cli_server::ServerProcess;
use test_support::proxy::{Link, start_proxy};

use super::agent::{Agent, Language};

/// Each lease at the server lasts an hour, so only a message of the holder can end it.
pub fn a_lock_that_was_given_up_is_released(language: Language) {
    let server = ServerProcess::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let address = server.endpoint.trim_start_matches("http://").parse();
    let (proxy, link) = runtime.block_on(start_proxy(address.expect("an address")));
    let mut next = Agent::start(Language::Rust, &server.endpoint);
    let mut holder = Agent::spawn(
        language,
        language
            .agent(&format!("http://{proxy}"))
            .env("AGENT_TIMEOUT_MS", "5000"),
    );
    holder.ask("lock unlocked unlocked 3600000 -", "granted");
    let expired = holder.ask("lock expired expired 5000 -", "granted");
    let delayed = holder.ask("lock delayed delayed 5000 - lock_delay=60000", "granted");
    link.send_replace(Link::Reset);
    // Like a server that restarts, this starts the leases again without the holder.
    for (key, token) in [("expired", expired), ("delayed", delayed)] {
        assert_ne!(next.ask(&format!("renew it {key} {token} 3600000"), "valid"), "0");
    }
    holder.ask("unlock unlocked", "failed");
    holder.expect("expired", "lost");
    holder.expect("delayed", "lost");
    link.send_replace(Link::Open);
    next.lock("unlocked", "unlocked");
    next.lock("expired", "expired");
    // The lock delay applies: nobody holds the key, and nobody gets it.
    let has_ended = (0..300).any(|_| {
        let state = next.ask("get it delayed", "state");
        next.ask("lock it delayed 30000 100", "refused");
        state.starts_with('/')
    });
    assert!(has_ended);
}

pub fn a_forgotten_lock_ends_with_its_program(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.ask("lock it k 3000 -", "granted");
    agent.send("end");
    agent.expect_exit();
    Agent::start(Language::Rust, &server.endpoint).lock("next", "k");
}

/// Each lease lasts an hour, so only `close` can end it.
pub fn close_releases_all_but_detached_locks(language: Language) {
    let server = ServerProcess::start();
    let mut closing = Agent::start(language, &server.endpoint);
    let mut next = Agent::start(Language::Rust, &server.endpoint);
    next.ask("lock busy busy 3600000 - label=next", "granted");
    closing.ask("lock delayed delayed 3600000 - lock_delay=60000", "granted");
    closing.ask("lock job job 3600000 - once=today", "granted");
    closing.ask("lock detached detached 3600000 - detach", "detached");
    closing.ask("lock waiting busy 3600000 -", "queued");
    closing.send("close");
    closing.next_event("closed");

    // The server sees an ordinary unlock without a success.
    next.ask("lock delayed delayed 30000 0", "granted");
    next.ask("lock job job 30000 0 once=today", "granted");
    next.ask("lock detached detached 30000 0", "refused");
    assert_eq!(next.ask("get it busy", "state"), "next/");
}

pub fn close_is_reported_to_holders(language: Language) {
    let server = ServerProcess::start();
    let mut agent = Agent::start(language, &server.endpoint);
    agent.lock("it", "k");
    agent.send("close");
    agent.next_event("closed");
    // In Go, the context of the lock ends with `ErrClosed`, which is no loss.
    if !matches!(language, Language::Go) {
        assert_eq!(agent.expect("it", "lost"), "CLOSED");
    }
    assert!(!agent.is_held("it"));
}

#[test]
fn waits_releases_and_listeners_keep_node_alive() {
    let server = ServerProcess::start();
    let [mut listener, mut waiter] = [(); 2].map(|()| Agent::start(Language::TypeScript, &server.endpoint));
    let token = listener.lock("it", "k").to_string();
    waiter.queue("it", "k");
    for (agent, command) in [(&mut listener, "end listening"), (&mut waiter, "end")] {
        agent.send(command);
        agent.next_event("ending");
    }
    let mut releaser = Agent::start(Language::TypeScript, &server.endpoint);
    // Both have nothing else to do during this second.
    releaser.ask("lock late k 30000 1000", "refused");
    server.run(&["force-unlock", "k", "--token", &token, "--reason", "test"]);
    listener.expect("it", "lost");
    waiter.expect_grant("it");
    releaser.lock("it", "other");
    releaser.ask("unlock it \nend", "unlocked");
    [listener, waiter, releaser].iter_mut().for_each(Agent::expect_exit);
}

/// A release in the background does not keep the process alive until a server comes back.
#[test]
fn node_ends_without_a_server() {
    let server = ServerProcess::start();
    let mut agent = Agent::start(Language::TypeScript, &server.endpoint);
    agent.ask("lock it k 3000 -", "granted");
    drop(server);
    agent.send("end listening");
    agent.expect("it", "lost");
    agent.expect_exit();
}
