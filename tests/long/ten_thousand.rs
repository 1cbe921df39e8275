//! Tests with 10,000 requests at once.
//!
//! `make soak` sets `TICKETLOCK_SOAK`, the number of leases for which a client keeps its locks.

#![expect(clippy::print_stderr, reason = "tests")]

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use test_support::calls::{code_and_reason, granted, hold, lock, message, queued, renew, request, unlock};
use test_support::proxy::Proxy;
use test_support::server::{config, connect, start_server};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use test_support::{PATIENCE, number_from};
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::{Error, Guard, OnDisconnect};
use ticketlock_proto::v1::session_event::Event;
use ticketlock_proto::v1::{self, lock_response};
use tokio::task::JoinSet;

/// Goal: 10,000 requests that are cancelled by dropping their streams on one connection leave nothing behind, and do not affect
/// other clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_cancelled_requests_affect_nobody_else() {
    const ROUNDS: usize = 100;
    const AT_ONCE: usize = 100;
    let server = start_server(ServerConfig::default()).await;
    let mut other = server.locks().await;
    let (mut held, token) = hold(&mut other, "k", "a").await;
    let mut next = lock(&mut other, request("k", "b")).await.expect("in the queue");
    queued(&mut next).await;

    // The client's h2 counts late frames of dropped streams as errors, and would close its connection after 1,024 of them.
    let endpoint = tonic::transport::Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let channel = endpoint.http2_max_local_error_reset_streams(usize::MAX).connect().await;
    let storm = v1::lock_service_client::LockServiceClient::new(channel.expect("connects"));
    let mut refused = 0;
    for _ in 0..ROUNDS {
        let waits = (0..AT_ONCE).map(|_| {
            let mut storm = storm.clone();
            tokio::spawn(async move { lock(&mut storm, request("k", "storm")).await.map(drop) })
        });
        for wait in waits.collect::<Vec<_>>() {
            if let Err(status) = wait.await.expect("no panic") {
                // These requests may exceed the limit of their own connection, but no other limit.
                refused += 1;
                assert_eq!(code_and_reason(&status).1, "TOO_MANY_STREAMS", "{status:?}");
            }
        }
    }
    assert!(
        refused < ROUNDS,
        "{refused} requests were rejected, so they were not cancelled"
    );
    server.until_waiters("k", 1).await;
    assert_eq!(renew(&mut other, "k", "a", token).await, [v1::RenewStatus::Renewed]);
    other.unlock(unlock("k", "a", token)).await.expect("answered");
    assert!(message(&mut held).await.expect("no error").is_none());
    granted(&mut next).await;
}

/// Goal: 10,000 waiters for one key get the lock exactly once, in the order of their tickets, with increasing fencing tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_waiters_are_granted_in_order() {
    const WAITERS: usize = 10_000;
    const PER_CONNECTION: usize = 200;
    // The clients share their threads with the server, so they can be late with their handshakes and pings.
    let server = start_server(ServerConfig {
        keepalive_timeout: PATIENCE * 4,
        ..ServerConfig::default()
    })
    .await;
    let mut first = server.locks().await;
    let (_held, token) = hold(&mut first, "k", "first").await;

    let grants = Arc::new(Mutex::new(Vec::with_capacity(WAITERS)));
    let mut tasks = Vec::with_capacity(WAITERS);
    let mut tickets = BTreeSet::new();
    let (queued_tickets, mut waiting_tickets) = tokio::sync::mpsc::unbounded_channel();
    for _ in 0..WAITERS / PER_CONNECTION {
        let locks = server.locks().await;
        for _ in 0..PER_CONNECTION {
            let (mut locks, grants, queued_tickets) = (locks.clone(), Arc::clone(&grants), queued_tickets.clone());
            tasks.push(tokio::spawn(async move {
                let mut stream = locks.lock(request("k", "w")).await.expect("in the queue").into_inner();
                let queued_event = queued(&mut stream).await;
                queued_tickets.send(queued_event.ticket).expect("the test goes on");
                let mut event = None;
                while event.is_none() {
                    event = stream.message().await.expect("no error").expect("still open").event;
                }
                let Some(lock_response::Event::Granted(grant)) = event else {
                    panic!("a grant was expected, not {event:?}")
                };
                grants
                    .lock()
                    .expect("no panic")
                    .push((grant.ticket, grant.fencing_token));
                locks
                    .unlock(unlock("k", "w", grant.fencing_token))
                    .await
                    .expect("answered");
                assert!(stream.message().await.expect("no error").is_none());
            }));
        }
    }
    while tickets.len() < WAITERS {
        let ticket = tokio::time::timeout(PATIENCE * 4, waiting_tickets.recv()).await;
        tickets.insert(ticket.ok().flatten().expect("a position in the queue"));
    }
    first.unlock(unlock("k", "first", token)).await.expect("answered");
    for task in tasks {
        tokio::time::timeout(PATIENCE * 4, task)
            .await
            .expect("drained in time")
            .expect("no panic");
    }
    let grants = std::mem::take(&mut *grants.lock().expect("no panic"));
    let order: Vec<u64> = grants.iter().map(|(ticket, _)| *ticket).collect();
    assert_eq!(
        order,
        tickets.into_iter().collect::<Vec<_>>(),
        "granted in the order of the tickets"
    );
    assert!(
        grants
            .iter()
            .map(|(_, token)| *token)
            .is_sorted_by(|earlier, later| earlier < later),
        "the tokens increase"
    );
    server.until_empty().await;
}

/// Goal: 10,000 waiters on one session get the lock in the order of their requests.
#[tokio::test]
async fn ten_thousand_waiters_on_one_session_are_granted_in_order() {
    const WAITERS: u64 = 10_000;
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let (_stream, token) = hold(&mut locks, "k", "holder").await;
    let mut session = TestSession::open(&mut locks, "a", 0).await;
    for first in (1..=WAITERS).step_by(500) {
        session.send_calls((first..first + 500).map(|id| (id, lock_call("k"))));
    }
    for id in 1..=WAITERS {
        assert!(matches!(session.next_event().await, (of, _, Event::Queued(_)) if of == id));
    }
    locks.unlock(unlock("k", "holder", token)).await.expect("answered");
    for id in 1..=WAITERS {
        let granted = loop {
            match session.next_event().await {
                (of, _, Event::Granted(granted)) => {
                    assert_eq!(of, id, "in the order of the queue");
                    break granted;
                }
                (_, _, Event::Unlocked(_) | Event::Unlock(_)) => {}
                other => panic!("unexpected: {other:?}"),
            }
        };
        session.send_calls([(WAITERS + id, unlock_call("k", granted.fencing_token))]);
    }
    server.until_empty().await;
}

/// Goal: heartbeats alone renew 10,000 locks of one client for many leases. No lock is lost, and the client sends few bytes.
#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_locks_are_kept_by_heartbeats() {
    const LOCKS: usize = 10_000;
    let leases = number_from("TICKETLOCK_SOAK", 3);
    let ttl = Duration::from_secs(3);
    let server = start_server(ServerConfig::default()).await;
    let proxy = Proxy::start(server.address).await;
    let (client, clock) = (connect(proxy.address, "many").await, server.client("clock").await);
    let mut tasks = JoinSet::new();
    for number in 0..LOCKS {
        let lock = client.lock(format!("many/{number}")).ttl(ttl);
        tasks.spawn(async move { lock.await });
    }
    let mut guards = Vec::new();
    while let Some(guard) = tasks.join_next().await {
        guards.push(guard.expect("no panic").expect("granted"));
    }
    let before = proxy.request_bytes();
    for _ in 0..=leases {
        // This measures the time: the next request for the key waits until this lease has expired, because it is not renewed.
        let lease = clock.lock("clock").on_disconnect(OnDisconnect::Lease).ttl(ttl).await;
        lease.expect("granted").detach().await.expect("detached");
        assert!(guards.iter().all(Guard::is_held), "all locks are still held");
    }
    // A heartbeat has about 20 bytes, and there are three per lease. Separate renewals would need megabytes.
    let sent = proxy.request_bytes() - before;
    let sent_max = 2_000 * (leases + 1);
    eprintln!("{LOCKS} locks over {leases} leases: {sent} bytes sent");
    assert!(
        sent < sent_max,
        "the client sent {sent} bytes in {leases} leases, and the limit is {sent_max}"
    );
    client
        .close(Duration::from_secs(20))
        .await
        .expect("all locks are unlocked");
    assert!(guards.iter().all(|guard| !guard.is_held()));
    assert!(matches!(client.lock("one more").await, Err(Error::Closed)));
    drop(proxy);
    server.until_empty().await;
}
