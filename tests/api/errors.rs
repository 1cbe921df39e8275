//! Goal: each error of the API occurs with the right code and reason, and leaves no tickets behind. The tests use real sockets.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http_body::Frame;
use test_support::calls::{LockClient, event, expect_error, granted, lock, message, queued, request, unlock};
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::server::{config, start_server, start_server_over};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::status::ErrorReason;
use ticketlock::internals::store::{MemoryStore, StoreError};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use tower::ServiceExt as _;

/// The tests that cause the other reasons.
const TESTS: &str = concat!(
    include_str!("chains.rs"),
    include_str!("control.rs"),
    include_str!("control/freezes.rs"),
    include_str!("control/pools.rs"),
    include_str!("errors.rs"),
    include_str!("headers.rs"),
    include_str!("invalid.rs"),
    include_str!("jobs.rs"),
    include_str!("../databases/job_ids.rs"),
    include_str!("list.rs"),
    include_str!("removed_rules.rs"),
    include_str!("session.rs"),
);

/// The reasons that these tests do not cause: `access` tests authentication,
/// `service_faults` tests `Bug`, `src/grpc/net/connection/tests.rs` tests `PermissionDenied`, and `standby` tests `NotActive`.
/// `long` tests the reasons of partitions, `cli` tests `PoolInUse`, and `stores` causes `LockInDoubt`.
/// `tests/python/identities` tests `SigningKeyUnknown`, and `databases` tests `AccessChanged`.
const UNTESTED: &[ErrorReason] = &[
    ErrorReason::Bug,
    ErrorReason::NotActive,
    ErrorReason::Unauthenticated,
    ErrorReason::PermissionDenied,
    ErrorReason::WrongPartition,
    ErrorReason::PrefixMoving,
    ErrorReason::PoolInUse,
    ErrorReason::LockInDoubt,
    ErrorReason::SigningKeyUnknown,
    ErrorReason::AccessChanged,
];

/// Goal: no reason is without a test that causes it.
#[test]
fn each_reason_has_a_test() {
    for reason in ErrorReason::ALL.iter().filter(|reason| !UNTESTED.contains(reason)) {
        assert!(
            TESTS.contains(&format!("ErrorReason::{reason:?}")) || TESTS.contains(reason.name()),
            "no test causes {reason:?}"
        );
    }
}

/// Goal: errors of the locking rules have the right reason, and metadata for programs.
#[tokio::test]
async fn errors_of_the_locking_rules() {
    let server = start_server(config(|config| {
        config.limits.waiters_per_key_max = 1;
        config.limits.claims_per_hold_max = 2;
    }))
    .await;
    let mut locks = server.locks().await;
    let named = |id: u8| v1::LockRequest {
        request_id: vec![id; 16],
        ..request("k", "o")
    };
    let mut stream = lock(&mut locks, named(1)).await.expect("taken");
    let token = granted(&mut stream).await.fencing_token;

    let same = v1::LockRequest {
        same_owner: v1::SameOwner::Refuse.into(),
        ..named(2)
    };
    let status = expect_error(lock(&mut locks, same).await, ErrorReason::LockBySelf);
    let details = status.get_error_details();
    let info = details.error_info().expect("ErrorInfo");
    assert_eq!(info.metadata["fencing_token"], token.to_string());

    let reused = v1::LockRequest {
        mode: v1::LockMode::Shared.into(),
        ..named(1)
    };
    expect_error(lock(&mut locks, reused).await, ErrorReason::RequestIdReused);

    let reenter = |id: u8, mode: v1::LockMode| v1::LockRequest {
        same_owner: v1::SameOwner::Reenter.into(),
        mode: mode.into(),
        ..named(id)
    };
    expect_error(
        lock(&mut locks, reenter(3, v1::LockMode::Shared)).await,
        ErrorReason::ModeMismatch,
    );
    let mut second = lock(&mut locks, reenter(4, v1::LockMode::Exclusive))
        .await
        .expect("a second claim");
    assert_eq!(granted(&mut second).await.fencing_token, token);
    expect_error(
        lock(&mut locks, reenter(5, v1::LockMode::Exclusive)).await,
        ErrorReason::TooManyClaims,
    );
    expect_error(
        locks.unlock(unlock("k", "o", token)).await,
        ErrorReason::RequestIdRequired,
    );

    let mut waiting = lock(&mut locks, request("k", "p"))
        .await
        .expect("the only position in the queue");
    queued(&mut waiting).await;
    expect_error(lock(&mut locks, request("k", "q")).await, ErrorReason::QueueFull);

    let permits = |capacity| v1::LockRequest {
        mode: v1::LockMode::Permits.into(),
        permits: 1,
        capacity,
        ..request("permits", "o")
    };
    let mut first = lock(&mut locks, permits(3)).await.expect("taken");
    granted(&mut first).await;
    expect_error(lock(&mut locks, permits(4)).await, ErrorReason::CapacityMismatch);
}

/// Goal: a later stream of the same request ends the earlier one with SUPERSEDED.
#[tokio::test]
async fn a_later_stream_ends_the_earlier_one() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let named = |number| v1::LockRequest {
        request_id: vec![1; 16],
        attach: Some(v1::Attach { number, mode: 0 }),
        ..request("k", "o")
    };
    let mut early = lock(&mut locks, named(1)).await.expect("taken");
    let token = granted(&mut early).await.fencing_token;
    let mut late = lock(&mut locks, named(2)).await.expect("attached");
    expect_error(message(&mut early).await, ErrorReason::Superseded);
    assert_eq!(granted(&mut late).await.fencing_token, token);
}

/// Goal: each limit of a connection has its own reason, and the message contains the limit.
#[tokio::test]
async fn each_limit_of_a_connection_has_its_own_reason() {
    let server = start_server(config(|config| {
        config.limits.locks_per_connection_max = 2;
        config.limits.waiters_per_connection_max = 3;
        config.limits.streams_per_connection_max = 20;
        config.limits.streams_reserved = 16;
    }))
    .await;
    let mut holder = server.locks().await;
    let mut held = lock(&mut holder, request("k", "o")).await.expect("taken");
    granted(&mut held).await;

    let mut waiter = server.locks().await;
    let mut streams = Vec::new();
    for _ in 0..3 {
        let mut stream = lock(&mut waiter, request("k", "w"))
            .await
            .expect("a position in the queue");
        queued(&mut stream).await;
        streams.push(stream);
    }
    let status = expect_error(lock(&mut waiter, request("k", "w")).await, ErrorReason::TooManyWaiters);
    assert!(status.message().contains('3'), "{status:?}");
    let watch = waiter
        .watch_locks(v1::WatchLocksRequest {
            prefix: "none/".into(),
            keepalive: false,
        })
        .await
        .expect("the fourth stream");
    let second = waiter
        .watch_locks(v1::WatchLocksRequest {
            prefix: "none/".into(),
            keepalive: false,
        })
        .await;
    expect_error(second, ErrorReason::TooManyStreams);
    expect_error(
        lock(&mut waiter, request("free", "w")).await,
        ErrorReason::TooManyStreams,
    );
    drop(watch);

    let mut second = lock(&mut holder, request("l", "o")).await.expect("the second lock");
    granted(&mut second).await;
    expect_error(lock(&mut holder, request("m", "o")).await, ErrorReason::TooManyLocks);
}

/// Goal: there is a limit for sessions of one connection, because each can leave requests unread.
#[tokio::test]
async fn sessions_per_connection_are_limited() {
    let server = start_server(config(|config| config.limits.sessions_per_connection_max = 1)).await;
    let mut locks = server.locks().await;
    let no_requests = tokio_stream::pending::<v1::SessionRequest>;
    let first = locks.session(no_requests()).await.expect("the first session");
    expect_error(locks.session(no_requests()).await, ErrorReason::TooManyStreams);
    drop(first);
}

/// The body of a request whose end never arrives.
struct IncompleteBody(Option<Bytes>);

impl http_body::Body for IncompleteBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0
            .take()
            .map_or(Poll::Pending, |bytes| Poll::Ready(Some(Ok(Frame::data(bytes)))))
    }
}

/// Goal: a client cannot fill the memory with incomplete requests.
#[tokio::test]
async fn incomplete_requests_are_limited() {
    let server = start_server(config(|config| config.limits.unread_bytes_per_address_max = 256 * 1024)).await;
    let channel = Endpoint::from_shared(server.endpoint.clone()).expect("an address");
    let channel = channel.connect().await.expect("connects");
    let responses: FuturesUnordered<_> = (0..8)
        .map(|_| {
            let mut part = vec![0, 0, 0, 255, 255];
            part.resize(60_000, b'x');
            let request = http::Request::post(format!("{}/ticketlock.v1.LockService/GetLock", server.endpoint))
                .header("content-type", "application/grpc")
                .body(Body::new(IncompleteBody(Some(part.into()))))
                .expect("valid");
            channel.clone().oneshot(request)
        })
        .collect();
    let (refused, others) = responses.into_future().await;
    let refused = refused.expect("a response").expect("connected");
    let status = Status::from_header_map(refused.headers()).expect("an error");
    expect_error::<()>(Err(status), ErrorReason::Overloaded);
    drop(others);
    let mut locks = server.locks().await;
    let request = v1::GetLockRequest {
        key: "k".into(),
        ..Default::default()
    };
    locks
        .get_lock(request)
        .await
        .expect("other connections are not affected");
}

/// Starts a server whose store can be made to fail.
pub async fn start_server_with_faults(
    change: impl FnOnce(&mut ServerConfig),
) -> (test_support::server::TestServer, Faults) {
    let config = config(change);
    let faults = Faults::default();
    let store = FaultyStore::new(MemoryStore::new([1; 16], config.shards, 1_000), faults.clone());
    (start_server_over(Arc::new(store), config).await, faults)
}

/// Checks if the shard of a key responds, by a `TryLock` call.
async fn probe(locks: &mut LockClient, key: &str) -> Result<(), Status> {
    let attempt = v1::TryLockRequest {
        key: key.into(),
        owner: "o".into(),
        ..Default::default()
    };
    locks.try_lock(attempt).await.map(drop)
}

/// As [`probe`], by a `GetLock` call, which changes nothing.
async fn read(locks: &mut LockClient, key: &str) -> Result<(), Status> {
    let request = v1::GetLockRequest {
        key: key.into(),
        ..Default::default()
    };
    locks.get_lock(request).await.map(drop)
}

/// Goal: each failure of the store has its own reason: unavailable, full, corrupt. The server
/// recovers from all of them except the last one.
#[tokio::test]
async fn each_store_failure_has_its_own_reason() {
    let (server, faults) = start_server_with_faults(|_| {}).await;
    let mut locks = server.locks().await;
    for (fault, expected) in [
        (Fault::Unavailable, ErrorReason::StoreUnavailable),
        (Fault::UnknownNotApplied, ErrorReason::StoreUnavailable),
        (Fault::Fenced, ErrorReason::StoreUnavailable),
    ] {
        faults.fail_commits(1, fault);
        expect_error(probe(&mut locks, "k").await, expected);
        wait_until_async("the shard responds", async || read(&mut locks, "k").await.is_ok()).await;
    }
    probe(&mut locks, "k").await.expect("serves again");
    faults.set_full(true);
    expect_error(probe(&mut locks, "new").await, ErrorReason::StoreFull);
    faults.set_full(false);
    faults.fail_acquires(1_000, &StoreError::Corrupt("a planted fault".into()));
    faults.fail_commits(1, Fault::Unavailable);
    let key = "unlucky";
    expect_error(probe(&mut locks, key).await, ErrorReason::StoreUnavailable);
    let data_loss = async || {
        let error = probe(&mut locks, key).await.err();
        error.filter(|status| status.code() == Code::DataLoss)
    };
    let status = wait_until_async("the corruption is reported", data_loss).await;
    expect_error::<()>(Err(status), ErrorReason::Corrupt);
}

/// Goal: while a commit is slow, the server rejects commands over the limit. Afterwards, it accepts them again.
#[tokio::test]
async fn a_busy_shard_rejects_commands() {
    let (server, faults) = start_server_with_faults(|config| config.limits.held_per_shard_max = 1).await;
    let mut locks = server.locks().await;
    let shard = server.service.shards().shard_of("k");
    faults.hold_commits(shard);
    let pending: Vec<_> = (0..3)
        .map(|_| {
            let mut locks = locks.clone();
            tokio::spawn(async move { probe(&mut locks, "k").await })
        })
        .collect();
    faults.until_commit_held(shard).await;
    let status = wait_until_async("a read is rejected", async || read(&mut locks, "k").await.err()).await;
    expect_error::<()>(Err(status), ErrorReason::ShardBusy);
    faults.release_all_commits();
    for task in pending {
        // The result does not matter: either of them may have been rejected.
        let _ = task.await.expect("no panic");
    }
    wait_until_async("the shard responds", async || read(&mut locks, "k").await.is_ok()).await;
}

/// Goal: a server that is about to stop notifies its holders, rejects new requests, and still accepts unlocks.
#[tokio::test]
async fn draining() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let mut held = lock(&mut locks, request("k", "o")).await.expect("taken");
    let token = granted(&mut held).await.fencing_token;
    let ending = server.stop();
    assert!(matches!(event(&mut held).await, Event::ServerDraining(_)));
    expect_error(lock(&mut locks, request("l", "o")).await, ErrorReason::Draining);
    expect_error(probe(&mut locks, "l").await, ErrorReason::Draining);
    locks
        .unlock(unlock("k", "o", token))
        .await
        .expect("an unlock gets through");
    assert!(message(&mut held).await.expect("ends well").is_none());
    ending.ended().await;
}
