//! Goal: a client repeats the requests that an overloaded server refuses, without adding to the load or losing a lock.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use test_support::server::{TestServer, config, start_server};
use test_support::wait::wait_until;
use ticketlock::internals::config::limits::Limits;
use ticketlock_proto::v1;
use tokio::runtime::Runtime;

use super::agent::{Agent, Language};

pub fn an_overloaded_server_is_asked_again(language: Language) {
    check(|endpoint| Agent::start(language, endpoint));
}

#[test]
fn plain_streams_ask_an_overloaded_server_again() {
    check(|endpoint| Agent::spawn(Language::Rust, Language::Rust.agent(endpoint).arg("plain")));
}

/// The server asks for 500 ms, so each pause takes 500 to 750 ms.
fn check(start_agent: impl Fn(&str) -> Agent) {
    let runtime = Runtime::new().expect("a runtime");
    let server = runtime.block_on(start_server(config(|_| {})));
    let mut agent = start_agent(&server.endpoint);
    agent.ask("lock held held 3000 -", "granted");
    let connection = runtime.block_on(address_of_holder(&server, "held"));

    set_overloaded(&server, true);
    for (wait, attempts) in [(0, 1..=1), (400, 1..=1), (2_500, 2..=5)] {
        let before = refusals(&server);
        let error = agent.ask(&format!("lock it free 30000 {wait}"), "failed");
        assert!(
            error.contains("SHARD_BUSY") && error.contains("retry_after=500 "),
            "{error}"
        );
        let sent = refusals(&server) - before;
        assert!(attempts.contains(&sent), "{sent} attempts in {wait} ms");
    }
    send_until_refused(&mut agent, &server, "lock cancelled free 30000 -");
    agent.ask("cancel cancelled", "cancelled");

    let started = Instant::now();
    agent.send("lock patient free 30000 -");
    agent.send("lock limited held 30000 6000");
    agent.ask("lock it free 30000 3000", "failed");
    set_overloaded(&server, false);
    agent.expect_grant("patient");
    assert_eq!(agent.expect("limited", "refused"), "WAIT_TIMEOUT");
    // If the limit counted from the last attempt, this would take more than 8 s.
    let waited = started.elapsed();
    assert!((5_900..8_000).contains(&waited.as_millis()), "{waited:?}");
    assert!(agent.is_held("held"));
    assert_eq!(runtime.block_on(address_of_holder(&server, "free")), connection);

    set_overloaded(&server, true);
    send_until_refused(&mut agent, &server, "lock closing other 30000 -");
    let started = Instant::now();
    agent.send("close");
    agent.next_event("closed");
    assert!(started.elapsed() < Duration::from_secs(4));
    runtime.block_on(server.until_empty());
}

/// Without any room for requests, the server refuses all new locks, but accepts renewals and unlocks.
fn set_overloaded(server: &TestServer, is_overloaded: bool) {
    let mut limits = Limits::default();
    if is_overloaded {
        limits.held_per_shard_max = 0;
    }
    server.service.set_limits(limits);
}

fn send_until_refused(agent: &mut Agent, server: &TestServer, command: &str) {
    let before = refusals(server);
    agent.send(command);
    wait_until(&format!("{command:?} is refused"), || refusals(server) != before);
}

/// Returns the number of requests that the server has refused with SHARD_BUSY.
fn refusals(server: &TestServer) -> u64 {
    let (mut stream, mut page) = (TcpStream::connect(server.http).expect("connected"), String::new());
    let request = b"GET /metrics HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
    stream.write_all(request).expect("sent");
    stream.read_to_string(&mut page).expect("text");
    let name = "ticketlock_errors_total{reason=\"SHARD_BUSY\"} ";
    let count = page.lines().find_map(|line| line.strip_prefix(name));
    count.map_or(0, |count| count.parse().expect("a number"))
}

/// The address contains the port of the client, so it identifies the connection.
async fn address_of_holder(server: &TestServer, key: &str) -> std::net::SocketAddr {
    let request = v1::GetLockRequest {
        key: key.to_owned(),
        ..Default::default()
    };
    let response = server.locks().await.get_lock(request).await.expect("answered");
    let holder = response.into_inner().lock.and_then(|mut lock| lock.holders.pop());
    holder.expect("a holder").address.parse().expect("an address")
}
