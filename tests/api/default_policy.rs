//! Tests of a `Lock` request without `on_disconnect`, as the obvious program on generated stubs sends it.

use std::time::{Duration, Instant};

use test_support::calls::{self, code_and_reason, granted, lock, message, proto_duration, queued, renew, request};
use test_support::wait::wait_until_async;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use tonic::{Code, Request};

use crate::site::{Site, refused};

/// Long enough that a stall of the machine does not miss a renewal.
const LEASE: Duration = Duration::from_secs(3);

fn leased(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        ttl: LEASE.try_into().ok(),
        ..request(key, owner)
    }
}

/// Acquires a lock, drops its stream, and waits until the server has noticed that.
async fn token_only(site: &Site, request: v1::LockRequest) -> u64 {
    let key = request.key.clone();
    let (stream, grant) = site.acquire(request).await;
    drop(stream);
    let is_closed = async || site.get(&key).await.holders.iter().all(|holder| !holder.connected);
    wait_until_async("the stream has closed", is_closed).await;
    grant.fencing_token
}

/// Waits in the queue of a key for `time`, and checks that the key stayed locked.
async fn expect_held_for(site: &Site, key: &str, time: Duration) {
    let rival = v1::LockRequest {
        wait_timeout: time.try_into().ok(),
        ..request(key, "rival")
    };
    let (mut stream, _) = site.enqueue(rival).await;
    assert_eq!(refused(&mut stream).await.reason(), v1::RefusedReason::WaitTimeout);
}

/// Goal: a lock outlives its stream until it is unlocked, also across a restart, and views show that its holder is alive.
#[tokio::test]
async fn a_lock_lasts_until_its_unlock() {
    let site = Site::start("");
    let token = token_only(&site, request("k", "ann")).await;
    let holders = site.get("k").await.holders;
    assert!(matches!(holders.as_slice(), [holder] if holder.last_heard.is_some()));

    let site = site.restart();
    let (mut next, _) = site.enqueue(request("k", "bob")).await;
    site.unlock(calls::unlock("k", "ann", token)).await;
    granted(&mut next).await;
}

/// Goal: an open stream keeps a lock for three leases, and the lock expires one lease after the stream closes.
#[tokio::test]
async fn an_open_stream_is_a_sign_of_life() {
    let site = Site::start("");
    let (stream, _) = site.acquire(leased("k", "ann")).await;
    expect_held_for(&site, "k", LEASE * 3).await;

    let (mut next, _) = site.enqueue(request("k", "bob")).await;
    let closed_at = Instant::now();
    drop(stream);
    let previous = granted(&mut next).await.previous_outcome.expect("an outcome");
    assert!(closed_at.elapsed() >= LEASE);
    assert_eq!(previous.note, "the lease expired");
}

/// Goal: renewals keep a lock without a stream for three leases.
#[tokio::test]
async fn a_renewal_is_a_sign_of_life() {
    let site = Site::start("");
    let token = token_only(&site, leased("k", "ann")).await;
    for _ in 0..12 {
        expect_held_for(&site, "k", LEASE / 4).await;
        let statuses = renew(&mut site.locks().await, "k", "ann", token).await;
        assert_eq!(statuses, [v1::RenewStatus::Renewed]);
    }
}

/// Goal: a waiter leaves the queue before its gRPC deadline, and its call ends as it would have without that.
#[tokio::test]
async fn a_waiter_leaves_before_its_deadline() {
    let site = Site::start("");
    let _held = site.acquire(request("k", "ann")).await;
    let deadline = Duration::from_secs(2);
    let wait = async |request| {
        let mut request = Request::new(request);
        request.set_timeout(deadline);
        let mut stream = site.locks().await.lock(request).await.expect("accepted").into_inner();
        queued(&mut stream).await;
        message(&mut stream).await
    };

    let sent_at = Instant::now();
    let status = wait(request("k", "bob")).await.expect_err("the deadline expires");
    assert_eq!(code_and_reason(&status).0, Code::DeadlineExceeded);
    assert!(sent_at.elapsed() >= deadline);

    let with_timeout = v1::LockRequest {
        wait_timeout: proto_duration(1, 950_000_000),
        ..request("k", "cem")
    };
    let event = wait(with_timeout).await.expect("no error").and_then(|it| it.event);
    assert!(matches!(event, Some(Event::Refused(it)) if it.reason() == v1::RefusedReason::WaitTimeout));
}

/// Goal: a holder that had no stream when an operator asked for its lock is told by a renewal, and when it reconnects.
#[tokio::test]
async fn a_holder_without_a_stream_learns_of_a_revoke() {
    let site = Site::start("");
    let with_id = v1::LockRequest {
        request_id: vec![1; 16],
        ..request("k", "ann")
    };
    let token = token_only(&site, with_id.clone()).await;
    let revoke = v1::ForceUnlockRequest {
        key: "k".into(),
        fencing_token: token,
        reason: "maintenance".into(),
        within: proto_duration(600, 0),
        ..Default::default()
    };
    site.operator().await.force_unlock(revoke).await.expect("answered");

    let item = v1::RenewItem {
        key: "k".into(),
        fencing_token: token,
        ..Default::default()
    };
    let renewal = v1::RenewRequest {
        items: vec![item],
        ..Default::default()
    };
    let mut renewed = site.locks().await.renew(renewal).await.expect("answered").into_inner();
    let asked = renewed.results.pop().and_then(|result| result.revoke_requested);
    let asked = asked.expect("the request to release the lock");
    assert_eq!(asked.reason, "maintenance");
    assert!(asked.time_left.is_some_and(|left| (500..600).contains(&left.seconds)));

    let mut stream = lock(&mut site.locks().await, with_id).await.expect("accepted");
    granted(&mut stream).await;
    assert!(matches!(calls::event(&mut stream).await, Event::RevokeRequested(it) if it.reason == "maintenance"));
}
