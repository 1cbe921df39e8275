//! Tests of the service with a store that delays commits, fails, or cannot report their results.
//!
//! This file contains the functions that all tests share.

mod commits;
mod concurrent_clients;
mod streams;
mod watches;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::StreamExt as _;
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{
    Clock, DetachProbe, IdSource, LockStream, LockUpdate, NoObserver, Observer, RenewedLease, Service, Session,
    StreamItem, WatchKind, WatchStream,
};
use ticketlock::internals::status::{ApiError, ErrorReason};
use ticketlock::internals::store::{MemoryStore, StoreError};
use ticketlock_core::command::{LockRequest, Released, Renew, TryReply, Unlock, UnlockReply};
use ticketlock_core::output::{Event, Granted, KeyEvent, KeyEventKind, KeyView};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{
    DetachCause, EventOptions, LockSpec, OnDisconnect, Outcome, RequestId, StreamKind, Token,
};

/// A service with a [`FaultyStore`], and the control of its faults.
struct TestService {
    service: Service,
    faults: Faults,
}

/// Starts a service with four shards.
async fn start_service() -> TestService {
    start_service_with(ServerConfig::default(), Arc::new(NoObserver)).await
}

/// As [`start_service`], with another configuration and an observer.
async fn start_service_with(config: ServerConfig, observer: Arc<dyn Observer>) -> TestService {
    start_service_with_faults(config, observer, Faults::default()).await
}

/// As [`start_service_with`], for faults that must be set before the store is created.
async fn start_service_with_faults(config: ServerConfig, observer: Arc<dyn Observer>, faults: Faults) -> TestService {
    let shards = ShardCount::new(4).expect("a power of two");
    let config = ServerConfig { shards, ..config };
    let store = FaultyStore::new(MemoryStore::new([1; 16], shards, 1_000), faults.clone());
    let service = Service::start(
        Arc::new(store),
        Arc::new(config),
        Clock::new(),
        IdSource::seeded(1),
        observer,
    );
    TestService {
        service: service.await.expect("all shards can be acquired"),
        faults,
    }
}

/// An exclusive request for `key`. It has no request id if `id` is 0.
fn request(key: &str, owner: &str, id: u8) -> LockRequest {
    LockRequest::new(
        LockSpec {
            request_id: (id > 0).then_some(RequestId([id; 16])),
            ..LockSpec::exclusive(key, owner)
        },
        Duration::from_secs(30),
    )
}

/// The probe of a client that has closed its stream.
fn closed_by_client() -> DetachProbe {
    Arc::new(|| DetachCause::Closed)
}

impl TestService {
    /// Requests a lock, which must be accepted.
    async fn lock(&self, key: &str, owner: &str, id: u8) -> LockStream {
        self.service
            .lock(request(key, owner, id), closed_by_client())
            .await
            .expect("the request is accepted")
    }

    async fn unlock(&self, key: &str, owner: &str, token: Token) -> Result<UnlockReply, ApiError> {
        let outcome = Outcome::default();
        let (key, owner) = (key.into(), owner.into());
        self.service
            .unlock(Unlock {
                key,
                owner,
                token: Some(token),
                outcome,
                ..Unlock::default()
            })
            .await
    }

    /// Renews a lock, which must be held.
    async fn renew(&self, key: &str, owner: &str, token: Token) {
        let renew = Renew {
            key: key.into(),
            owner: owner.into(),
            token,
            ..Renew::default()
        };
        let lease = RenewedLease {
            left: Duration::from_secs(30),
            revoke: None,
        };
        assert_eq!(self.service.renew_leases(vec![renew]).await, Ok(vec![Some(lease)]));
    }

    async fn get(&self, key: &str) -> KeyView {
        self.service.read_key(key, 10, None).await.expect("the shard answers")
    }

    fn shard_of(&self, key: &str) -> u32 {
        self.service.shards().shard_of(key)
    }

    /// Returns a key that belongs to another shard than `key`.
    fn key_of_other_shard(&self, key: &str) -> String {
        let mut names = (0..).map(|number| format!("other/{number}"));
        names
            .find(|name| self.shard_of(name) != self.shard_of(key))
            .expect("there are four shards")
    }

    /// Waits until all shards are available. This advances a paused clock.
    async fn until_ready(&self) {
        wait_until_async("all shards are available", async || self.service.ready().is_ok()).await;
    }
}

/// Waits for at most ten minutes, so that a test fails instead of hanging. If the clock is paused, this is virtual time.
async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(600), future)
        .await
        .expect("the timeout did not expire")
}

/// Returns the next item of a stream, which must be an event.
async fn next_event(stream: &mut LockStream) -> Event {
    match with_timeout(stream.next()).await {
        Some(Ok(LockUpdate::Event { event, .. })) => event,
        other => panic!("an event was expected, not {other:?}"),
    }
}

/// Returns the next event, which must be a grant.
async fn next_grant(stream: &mut LockStream) -> Granted {
    match next_event(stream).await {
        Event::Granted(granted) => granted,
        other => panic!("a grant was expected, not {other:?}"),
    }
}

/// Polls a future once, without a waker.
fn poll_once<F: Future>(future: std::pin::Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}
