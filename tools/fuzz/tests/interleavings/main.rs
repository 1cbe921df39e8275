//! Goal: with any interleaving of threads and tasks, all requests end and no locks are left. This covers shards, the writer of
//! the journal, streams, sessions and the shutdown.
//!
//! At each use of a mutex, a channel or a task, the checker (shuttle) chooses the thread or task that continues. Time stands
//! still, so timeouts cannot hide a request that would wait forever. The commit delay is disabled, because it relies on a
//! timer.
//!
//! Run the tests with `cargo test -p ticketlock-fuzz --features shuttle --test interleavings`.
//!
//! shuttle samples random and PCT schedules, because there are far too many to try them all, as loom would.

#![expect(clippy::expect_used, clippy::print_stderr, reason = "tests")]

mod journal;

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt as _;
use journal::MemoryJournal;
use shuttle::future::{JoinHandle, block_on, spawn};
use shuttle::rand::Rng as _;
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, MaxSteps, Runner};
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::{
    Clock, DetachProbe, IdSource, LockStream, LockUpdate, Observer, Service, Session, StreamItem,
};
use ticketlock::internals::status::ApiError;
use ticketlock::internals::store::journal::{DriverError, JournalOptions, JournalStore};
use ticketlock::internals::store::{MemoryStore, Store};
use ticketlock_core::command::{LockRequest, Unlock};
use ticketlock_core::output::Event;
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{DetachCause, LockSpec, StreamKind, Token};

/// The number of schedules per test and scheduler. The environment variable `TICKETLOCK_SCHEDULES` overrides it.
const SCHEDULES: usize = 1_000;
/// The number of ordering constraints of a bug that the PCT scheduler finds with a guaranteed probability (Burckhardt et al.,
/// ASPLOS 2010).
const DEPTH: usize = 3;

/// Runs `scenario` with many schedules. If one fails, it is printed, so that it can be repeated.
fn check(scenario: impl Fn() + Send + Sync + Copy + 'static) {
    let text = std::env::var("TICKETLOCK_SCHEDULES").unwrap_or_default();
    let schedules = text.parse().unwrap_or(SCHEDULES);
    let seed = test_support::number_from("SEED", 8476) as u64;
    eprintln!("seed {seed}, 2 x {schedules} schedules");
    let run = |scheduler: Box<dyn Scheduler + Send>| {
        let mut config = Config::new();
        config.stack_size = 512 * 1024;
        config.max_steps = MaxSteps::FailAfter(200_000);
        Runner::new(scheduler, config).run(scenario)
    };
    run(Box::new(RandomScheduler::new_from_seed(seed, schedules)));
    run(Box::new(PctScheduler::new_from_seed(seed, DEPTH, schedules)));
}

/// An observer that lets the test fail if a shard panics.
struct FailOnPanic;

impl Observer for FailOnPanic {
    fn panicked(&self, shard: u32, message: &str) {
        unreachable!("shard {shard}: {message}")
    }
}

/// Starts a store whose journal is in memory and accepts this number of entries.
async fn start_store(entries_max: u64) -> Result<JournalStore, DriverError> {
    let options = JournalOptions {
        name: "memory",
        durability: "kept in memory",
        address: String::new(),
        unix_seconds: || 1_000,
        has_thread: true,
    };
    let journal = MemoryJournal::new(entries_max);
    JournalStore::start(None, journal, options, Clock::new(), IdSource::seeded(1)).await
}

/// Starts a service with two shards and a journal.
async fn start_with_journal() -> Service {
    start(Arc::new(start_store(u64::MAX).await.expect("a new store"))).await
}

async fn start(store: Arc<dyn Store>) -> Service {
    let shards = ShardCount::new(2).expect("a power of two");
    let config = ServerConfig {
        shards,
        ..ServerConfig::default()
    };
    Service::start(
        store,
        Arc::new(config),
        Clock::new(),
        IdSource::seeded(1),
        Arc::new(FailOnPanic),
    )
    .await
    .expect("the service starts")
}

/// An exclusive request for `key`. It has no request id, so it cannot be repeated.
fn request(key: &str, owner: &str) -> LockRequest {
    LockRequest::new(LockSpec::exclusive(key, owner), Duration::from_secs(30))
}

/// The probe of a client that has closed its stream.
fn closed_by_client() -> DetachProbe {
    Arc::new(|| DetachCause::Closed)
}

/// Waits for the grant, and returns its token.
async fn wait_for_grant(stream: &mut LockStream) -> Result<Token, ApiError> {
    loop {
        match stream.next().await {
            Some(Ok(LockUpdate::Event {
                event: Event::Granted(grant),
                ..
            })) => return Ok(grant.token),
            Some(Ok(_)) => {}
            Some(Err(error)) => return Err(error),
            None => return Err(ApiError::Draining),
        }
    }
}

fn unlock_of(key: &str, owner: &str, token: Token) -> Unlock {
    Unlock {
        key: key.into(),
        owner: owner.into(),
        token: Some(token),
        ..Unlock::default()
    }
}

/// Locks and unlocks a key. Returns the token.
async fn lock_and_unlock(service: &Service, key: &str, owner: &str) -> Result<Token, ApiError> {
    let mut stream = service.lock(request(key, owner), closed_by_client()).await?;
    let token = wait_for_grant(&mut stream).await?;
    service.unlock(unlock_of(key, owner, token)).await?;
    Ok(token)
}

/// Polls a future once. Returns true if it is complete.
async fn poll_once<F: Future>(mut future: Pin<&mut F>) -> bool {
    std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_ready())).await
}

fn spawn_client(service: &Service, key: &'static str, owner: &'static str) -> JoinHandle<Result<Token, ApiError>> {
    let service = service.clone();
    spawn(async move { lock_and_unlock(&service, key, owner).await })
}

/// Checks that there are no holders, waiters or commits in progress.
async fn check_is_empty(service: &Service, keys: &[&str]) {
    for key in keys {
        // A read waits until all earlier steps are committed.
        let view = service.read_key(key, 10, None).await.expect("the shard answers");
        assert_eq!((view.holders.len(), view.waiters.len()), (0, 0), "{key}");
    }
}

async fn shut_down(service: Service) {
    service.shutdown(Duration::from_secs(10)).await;
}

#[test]
fn all_waiting_clients_are_granted() {
    // Goal: three clients of one key and a client of another shard share commits, and each receives its own result.
    check(|| {
        block_on(async {
            let service = start_with_journal().await;
            let running = [
                spawn_client(&service, "one", "a"),
                spawn_client(&service, "one", "b"),
                spawn_client(&service, "one", "c"),
                spawn_client(&service, "two", "d"),
            ];
            let mut tokens = Vec::new();
            for client in running {
                tokens.push(client.await.expect("no panic").expect("granted"));
            }
            tokens.truncate(3);
            tokens.sort_unstable();
            tokens.dedup();
            assert_eq!(tokens.len(), 3, "each grant has its own token");
            check_is_empty(&service, &["one", "two"]).await;
            shut_down(service).await;
        });
    });
}

#[test]
fn a_leaving_waiter_does_not_block_the_next_one() {
    // Goal: the first waiter leaves while it is granted the lock, because its stream or its request is dropped.
    check(|| {
        block_on(async {
            let service = start_with_journal().await;
            let mut holder = service
                .lock(request("k", "holder"), closed_by_client())
                .await
                .expect("accepted");
            let token = wait_for_grant(&mut holder).await.expect("free");
            let leaving = service.clone();
            let leaves = spawn(async move {
                let lock = leaving.lock(request("k", "leaver"), closed_by_client());
                if shuttle::rand::thread_rng().r#gen::<bool>() {
                    drop(lock.await);
                } else {
                    // Drop the request after at most two polls, whatever its progress.
                    let mut lock = Box::pin(lock);
                    for _ in 0..2 {
                        if poll_once(lock.as_mut()).await {
                            break;
                        }
                        shuttle::future::yield_now().await;
                    }
                }
            });
            let next = spawn_client(&service, "k", "next");
            service.unlock(unlock_of("k", "holder", token)).await.expect("held");
            drop(holder);
            leaves.await.expect("no panic");
            next.await.expect("no panic").expect("granted");
            check_is_empty(&service, &["k"]).await;
            shut_down(service).await;
        });
    });
}

#[test]
fn a_shutdown_ends_all_waits() {
    // Goal: requests during a shutdown are refused or end with an error. All shards are released, and all threads end.
    check(|| {
        block_on(async {
            let service = start_with_journal().await;
            let running = [
                spawn_client(&service, "k", "a"),
                spawn_client(&service, "k", "b"),
                spawn_client(&service, "k", "c"),
            ];
            let drained = service.clone();
            let operator = spawn(async move { drained.drain().await });
            service.drain_requested().await;
            service.shutdown(Duration::from_secs(10)).await;
            operator.await.expect("no panic");
            for client in running {
                match client.await.expect("no panic") {
                    // `StoreUnavailable` means that the commit was in progress at the end.
                    Ok(_) | Err(ApiError::Draining | ApiError::StoreUnavailable) => {}
                    // A stream that the shutdown has ended.
                    Err(error) if error == ApiError::Draining.with_unknown_outcome() => {}
                    Err(error) => unreachable!("unexpected error during the shutdown: {error}"),
                }
            }
        });
    });
}

/// A session, and the items that it has received.
struct SessionReader {
    session: Session,
    granted: Vec<Token>,
    replies: usize,
}

impl SessionReader {
    /// Reads items until `is_done` returns true.
    async fn read_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            let mut items = Vec::new();
            let poll = std::future::poll_fn(|context| self.session.poll_unread(context, &mut items));
            poll.await.expect("the session has not ended");
            for (_, item) in items {
                match item {
                    StreamItem::Lock {
                        event: Event::Granted(grant),
                        ..
                    } => self.granted.push(grant.token),
                    StreamItem::Lock { .. } => {}
                    _ => self.replies += 1,
                }
            }
        }
    }
}

#[test]
fn a_session_misses_no_event() {
    // Goal: a session receives all events of two shards and all replies, even if they arrive just before it starts to wait.
    check(|| {
        block_on(async {
            let service = start_with_journal().await;
            let others = [spawn_client(&service, "one", "a"), spawn_client(&service, "two", "b")];
            let mut reader = SessionReader {
                session: service.session(closed_by_client()),
                granted: Vec::new(),
                replies: 0,
            };
            reader.session.received(1);
            reader.session.lock(StreamKind::Session, 1, request("one", "me"));
            reader.session.lock(StreamKind::Session, 2, request("two", "me too"));
            reader.read_until(|reader| reader.granted.len() == 2).await;
            reader.session.heartbeat();
            reader.session.renew_next(10);
            for (call, key, owner) in [(3, "one", "me"), (4, "two", "me too")] {
                let view = service.read_key(key, 0, None).await.expect("the shard answers");
                let token = view.holders.first().expect("it holds").token;
                reader.session.unlock(call, unlock_of(key, owner, token));
            }
            reader.read_until(|reader| reader.replies == 3).await;
            for other in others {
                other.await.expect("no panic").expect("granted");
            }
            drop(reader);
            check_is_empty(&service, &["one", "two"]).await;
            shut_down(service).await;
        });
    });
}

#[test]
fn a_shard_recovers_under_load() {
    // Goal: a commit has an unknown result, whether it was written or not. No client hangs, and no locks are left.
    check(|| {
        block_on(async {
            let shards = ShardCount::new(2).expect("a power of two");
            let faults = Faults::default();
            let store = FaultyStore::new(MemoryStore::new([1; 16], shards, 1_000), faults.clone());
            let service = start(Arc::new(store)).await;
            faults.defer_results();
            let fault = if shuttle::rand::thread_rng().r#gen::<bool>() {
                Fault::UnknownApplied
            } else {
                Fault::UnknownNotApplied
            };
            let first = spawn_client(&service, "k", "a");
            let second = spawn_client(&service, "k", "b");
            let failing = spawn(async move { faults.fail_commits(1, fault) });
            for client in [first, second] {
                // The request may fail. Its ticket is removed when the stream is dropped.
                let _ = client.await.expect("no panic");
            }
            failing.await.expect("no panic");
            // If the fault has not occurred yet, this commit triggers it.
            let _ = lock_and_unlock(&service, "k", "c").await;
            until_recovered(&service).await;
            shut_down(service).await;
        });
    });
}

/// Waits until the key `k` can be locked and unlocked again.
async fn until_recovered(service: &Service) {
    while lock_and_unlock(service, "k", "d").await.is_err() {
        shuttle::future::yield_now().await;
    }
}

#[test]
fn a_store_failure_ends_all_requests() {
    // Goal: the journal fails. All earlier, current and later requests receive a result.
    check(|| {
        block_on(async {
            // The first entry is written at the start.
            let entries = shuttle::rand::thread_rng().gen_range(1..5);
            let store = Arc::new(start_store(entries).await.expect("a new store"));
            let failed = store.failed();
            let mut requests = Vec::new();
            for shard in [0, 1, 0] {
                let store = Arc::clone(&store);
                requests.push(spawn(async move { while store.acquire(shard).await.is_ok() {} }));
            }
            for request in requests {
                request.await.expect("no panic");
            }
            assert!(failed.await.contains("simulated failure"));
        });
    });
}
