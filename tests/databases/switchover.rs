//! Goal: the Rust client's calls survive a planned failover without a wait timeout, also if both servers share one
//! endpoint, as they do behind a load balancer or a DNS name with two addresses.

#![expect(clippy::expect_used, reason = "tests")]

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use ticketlock_client::platform::{Dial, Io};
use ticketlock_client::{Client, ClientBuilder, Error, Outcome};
use tokio::net::TcpStream;

use crate::drain::{start, start_active, wait_for_standby};

fn with_two_endpoints(servers: [&ServerProcess; 2]) -> ClientBuilder {
    Client::builder().endpoints(servers.map(|server| server.endpoint.as_str()))
}

/// Each connection goes to the first server that accepts it.
fn with_one_endpoint(servers: [&ServerProcess; 2]) -> ClientBuilder {
    let address_of = |server: &ServerProcess| server.endpoint.trim_start_matches("http://").parse();
    let addresses: [SocketAddr; 2] = servers.map(|server| address_of(server).expect("an address"));
    let dial: Dial = Arc::new(move |_, _| {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(&addresses[..]).await?) as Box<dyn Io>) })
    });
    Client::builder().endpoint("http://127.0.0.1:1").dial(dial)
}

/// Locks, reads and unlocks `key` until the client has switched to `next`.
async fn keep_busy(client: &Client, key: String, next: &[u8]) -> Result<(), Error> {
    loop {
        let guard = client.lock(&key).await?;
        client.get(&key).await?;
        guard.unlock(Outcome::success()).await?;
        if client.server_info().await?.boot_id == next {
            return Ok(());
        }
    }
}

async fn check_switchover(builder: fn([&ServerProcess; 2]) -> ClientBuilder) {
    let database = Database::start(DatabaseKind::Postgres, None);
    let first = start_active(&database.postgres_url());
    let second = start(&database.postgres_url());
    wait_for_standby(&first);
    let next = Client::builder().endpoint(&second.endpoint).accept_standby(true);
    let next = next.connect().await.expect("connected").server_info().await;
    let next = next.expect("answered").boot_id;

    let clients = (0..8).map(|_| builder([&first, &second]).connect());
    let clients = try_join_all(clients).await.expect("connected");
    // An open stream keeps the server draining for its full timeout.
    let holder = clients.first().expect("a client");
    let held = holder.lock("held").await.expect("granted");
    kill_process(Pid::from_child(&first.child), Signal::TERM).expect("the process runs");

    let callers = clients.iter().enumerate();
    let callers = callers.map(|(number, client)| keep_busy(client, format!("k{number}"), &next));
    try_join_all(callers).await.expect("no call fails");
    assert!(held.is_held());
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_survive_a_switchover_between_two_endpoints() {
    check_switchover(with_two_endpoints).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_survive_a_switchover_behind_one_endpoint() {
    check_switchover(with_one_endpoint).await;
}
