//! Goal: several free keys take one round trip, and a call never waits for a key while it holds a later one.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use test_support::PATIENCE;
use test_support::faulty_store::{Fault, Faults, FaultyStore};
use test_support::proxy::{Link, Proxy};
use test_support::server::{TestServer, memory_store, start_server_over, wait_for_lock};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::platform::{BootClock, Clock};
use ticketlock_client::{Client, Error, Guard, LockBuilder, Outcome, SameOwner};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::logs::Log;

/// Each of these has its own shard.
const KEYS: [&str; 3] = ["a", "b", "c"];
/// No lock that is left behind ends by itself during a test.
const TTL: Duration = Duration::from_secs(3_600);

type Options = fn(LockBuilder) -> LockBuilder;
type Locking = JoinHandle<Result<Vec<Guard>, Error>>;

/// The real clock, which a test can move forward.
#[derive(Default)]
struct SkippingClock {
    skipped_seconds: AtomicU64,
}

impl Clock for SkippingClock {
    fn now(&self) -> Duration {
        BootClock.now() + Duration::from_secs(self.skipped_seconds.load(Ordering::Relaxed))
    }
}

struct Setup {
    server: TestServer,
    faults: Faults,
    proxy: Proxy,
    clock: Arc<SkippingClock>,
    /// Uses the proxy and the clock. Its session is open.
    client: Client,
    other: Client,
}

impl Setup {
    async fn new() -> Self {
        Self::with_config(ServerConfig::default()).await
    }

    async fn with_config(config: ServerConfig) -> Self {
        let faults = Faults::default();
        let store = FaultyStore::new(memory_store(&config), faults.clone());
        let server = start_server_over(Arc::new(store), config).await;
        let proxy = Proxy::start(server.address).await;
        let clock = Arc::<SkippingClock>::default();

        let builder = Client::builder().endpoint(format!("http://{}", proxy.address));
        let connecting = builder.owner("me").clock(Arc::clone(&clock) as Arc<_>).connect();
        let setup = Self {
            client: connecting.await.expect("connected"),
            other: server.client("other").await,
            server,
            faults,
            proxy,
            clock,
        };
        setup.round_trip().await;
        setup
    }

    /// Returns when the server has executed the client's earlier calls, and the client has read the earlier events.
    async fn round_trip(&self) {
        let guard = self.client.lock("z").await.expect("free");
        guard.unlock(Outcome::default()).await.expect("answered");
    }

    fn shard(&self, key: &str) -> u32 {
        self.server.service.shards().shard_of(key)
    }

    fn start(&self, options: Options) -> Locking {
        let client = self.client.clone();
        tokio::spawn(async move { client.lock_many(KEYS, move |lock| options(lock.ttl(TTL))).await })
    }

    /// Starts the call, and returns when only the commit of `b` is missing.
    async fn start_with_slow_b(&self, options: Options) -> Locking {
        self.faults.hold_commits(self.shard("b"));
        let locking = self.start(options);
        self.token("c").await;
        self.round_trip().await;
        locking
    }

    /// Returns the fencing token of the key as soon as it has a holder.
    async fn token(&self, key: &str) -> u64 {
        let mut lock = wait_for_lock(&self.other, key, |lock| !lock.holders.is_empty()).await;
        lock.holders.remove(0).fencing_token
    }

    async fn is_free(&self, key: &str) -> bool {
        self.other.get(key).await.expect("answered").holders.is_empty()
    }

    /// Checks that the call gets all keys, and that it leaves nothing behind. Returns their tokens.
    async fn finish(&self, locking: Locking) -> [u64; 3] {
        let guards = result(locking).await.expect("granted");
        assert!(guards.iter().map(Guard::key).eq(KEYS));
        let tokens = Vec::from_iter(guards.into_iter().map(|guard| guard.fencing_token()));
        self.server.until_empty().await;
        tokens.try_into().expect("one for each key")
    }
}

async fn result(locking: Locking) -> Result<Vec<Guard>, Error> {
    timeout(PATIENCE, locking).await.expect("in time").expect("no panic")
}

#[tokio::test]
async fn work_locks_and_releases_its_keys_without_waiting_for_each_answer() {
    let setup = Setup::new().await;
    let faults = setup.faults.clone();
    faults.hold_all_commits();
    let work = async move |_, _| {
        faults.hold_all_commits();
        Ok::<_, Error>(())
    };
    let run = setup.client.run_many(KEYS, |lock| lock, work);
    let running = tokio::spawn(run.into_future());

    for step in ["all keys are requested", "all keys are released"] {
        wait_until_async(step, async || setup.faults.held_commits().len() == KEYS.len()).await;
        setup.faults.release_all_commits();
    }
    running.await.expect("no panic").expect("done");
}

#[tokio::test]
async fn the_keys_after_a_busy_one_form_a_new_chain() {
    let setup = Setup::new().await;
    let busy = setup.other.lock("a").await.expect("free");
    let locking = setup.start(|lock| lock);
    setup.server.until_waiters("a", 1).await;
    setup.round_trip().await;
    assert!(setup.is_free("b").await && setup.is_free("c").await);

    setup.faults.hold_commits(setup.shard("b"));
    drop(busy);
    let early_c = setup.token("c").await;
    setup.faults.release_all_commits();
    let [_, _, c] = setup.finish(locking).await;
    assert_eq!(c, early_c);
}

#[tokio::test]
async fn a_failed_commit_keeps_the_earlier_keys_and_gives_back_the_later_ones() {
    let check = async |fault| {
        let setup = Setup::new().await;
        let locking = setup.start_with_slow_b(|lock| lock).await;
        let early_a = setup.token("a").await;
        let early_c = setup.token("c").await;
        assert!(setup.faults.release_commit(setup.shard("b"), Some(fault)));
        setup.faults.release_all_commits();

        let [a, _, c] = setup.finish(locking).await;
        assert!(a == early_a && c > early_c, "{fault:?}");
    };
    tokio::join!(
        check(Fault::Unavailable),
        check(Fault::UnknownApplied),
        check(Fault::UnknownNotApplied)
    );
}

#[tokio::test]
async fn no_key_is_requested_again_before_the_later_ones_are_given_back() {
    let setup = Setup::new().await;
    let locking = setup.start_with_slow_b(|lock| lock).await;
    setup.faults.hold_commits(setup.shard("c"));
    assert!(setup.faults.release_commit(setup.shard("b"), Some(Fault::Unavailable)));
    setup.faults.until_commit_held(setup.shard("c")).await;

    for _ in 0..3 {
        setup.round_trip().await;
        setup.faults.release_commit(setup.shard("b"), None);
    }
    assert!(setup.is_free("b").await);
    setup.faults.release_all_commits();
    setup.finish(locking).await;
}

#[tokio::test]
async fn an_overloaded_shard_delays_the_later_keys() {
    let mut config = ServerConfig::default();
    config.limits.held_per_shard_max = 1;
    let setup = Setup::with_config(config).await;
    setup.faults.hold_commits(setup.shard("b"));
    let mut load = setup.other.lock("b").into_future();
    assert!((&mut load).now_or_never().is_none());
    setup.faults.until_commit_held(setup.shard("b")).await;

    let locking = setup.start(|lock| lock);
    let early_a = setup.token("a").await;
    setup.round_trip().await;
    let metrics = setup.server.telemetry.render(&setup.server.service);
    let counts_refusals = |line: &str| line.contains("SHARD_BUSY") && !line.ends_with(" 0");
    assert!(metrics.lines().any(counts_refusals));
    assert!(setup.is_free("c").await);

    setup.faults.release_all_commits();
    drop(load);
    let [a, _, _] = setup.finish(locking).await;
    assert_eq!(a, early_a);
}

#[tokio::test]
async fn grants_that_are_too_old_when_the_last_one_arrives_are_given_back() {
    let setup = Setup::new().await;
    let locking = setup.start_with_slow_b(|lock| lock).await;
    let early_a = setup.token("a").await;
    setup.clock.skipped_seconds.store(TTL.as_secs(), Ordering::Relaxed);
    setup.faults.release_all_commits();

    let [a, _, _] = setup.finish(locking).await;
    assert!(a > early_a);
}

/// Other cancellations are only repeated for 10 s.
#[tokio::test]
async fn keys_are_given_back_after_a_long_outage() {
    let setup = Setup::new().await;
    let locking = setup.start_with_slow_b(|lock| lock).await;
    let early_c = setup.token("c").await;
    let witness = setup.client.lock("z").ttl(Duration::from_secs(50)).await.expect("free");
    setup.proxy.link.send_replace(Link::Reset);
    witness.events().next().await.expect("suspended");

    setup.clock.skipped_seconds.store(60, Ordering::Relaxed);
    witness.lost().await;
    setup.faults.release_all_commits();
    setup.proxy.link.send_replace(Link::Open);
    let [_, _, c] = setup.finish(locking).await;
    assert!(c > early_c);
}

#[tokio::test]
async fn a_dropped_call_leaves_nothing_behind() {
    let setup = Setup::new().await;
    let locking = setup.start_with_slow_b(|lock| lock).await;
    locking.abort();
    locking.await.expect_err("aborted");
    wait_for_lock(&setup.other, "c", |lock| lock.holders.is_empty()).await;

    setup.faults.release_all_commits();
    setup.client.flush().await;
    for key in KEYS {
        assert!(setup.is_free(key).await, "{key}");
    }
}

#[tokio::test]
async fn a_time_limit_ends_a_chain_with_a_missing_answer() {
    let setup = Setup::new().await;
    setup.faults.hold_commits(setup.shard("b"));
    let locking = setup.start(|lock| lock.timeout(Duration::from_millis(50)));
    assert_eq!(result(locking).await.expect_err("too slow").reason(), "NO_ANSWER");

    setup.faults.release_all_commits();
    setup.client.flush().await;
    setup.server.until_empty().await;
}

#[tokio::test]
async fn a_time_limit_can_depend_on_the_time_that_earlier_keys_have_left() {
    let setup = Setup::new().await;
    let busy_a = setup.other.lock("a").await.expect("free");
    let _busy_b = setup.other.lock("b").await.expect("free");
    let time_left = Cell::new(PATIENCE);
    let locking = setup.client.lock_many(KEYS, |lock| lock.wait(time_left.get()));
    let use_up_the_time = async {
        setup.server.until_waiters("a", 1).await;
        time_left.set(Duration::ZERO);
        drop(busy_a);
    };
    let (locked, ()) = tokio::join!(locking, use_up_the_time);
    assert_eq!(locked.expect_err("b is busy").reason(), "WOULD_WAIT");
}

/// The first key is free, so the server reports no wait for it.
#[tokio::test]
async fn a_computed_deadline_includes_an_outage() {
    let setup = Setup::new().await;
    let _busy_b = setup.other.lock("b").await.expect("free");
    setup.faults.hold_commits(setup.shard("a"));
    let time_left = Cell::new(TTL);
    // `record_run` sends the keys one by one, as a client without a connection does.
    let options = |lock: LockBuilder| lock.record_run().wait(time_left.get());
    let locking = timeout(PATIENCE, setup.client.lock_many(KEYS, options));
    let outage = async {
        setup.faults.until_commit_held(setup.shard("a")).await;
        setup.clock.skipped_seconds.store(1, Ordering::Relaxed);
        time_left.set(Duration::ZERO);
        setup.faults.release_all_commits();
    };
    let (locked, ()) = tokio::join!(locking, outage);
    let error = locked.expect("within the deadline").expect_err("b is busy");
    assert_eq!(error.reason(), "WOULD_WAIT");
}

#[tokio::test]
async fn a_timeout_logs_the_busy_key() {
    const WAIT: Duration = Duration::from_millis(100);
    let log = Log::start();
    let setup = Setup::new().await;
    let _busy_b = setup.other.lock("b").await.expect("free");
    let chained: Options = |lock| lock.wait(WAIT);
    let key_by_key: Options = |lock| lock.wait(WAIT).record_run();
    let no_time_left: Options = |lock| lock.wait(Duration::ZERO);
    for options in [chained, key_by_key, no_time_left] {
        let locking = setup.client.lock_many(["b", "c"], options);
        locking.await.expect_err("b is busy");
        setup.client.flush().await;
        let run = setup.client.run_many(KEYS, options, async |_, _| Ok::<_, Error>(()));
        run.await.expect_err("b is busy");
    }
    setup.client.lock_many(["b"], chained).await.expect_err("b is busy");
    assert_eq!(log.count("multi-key lock timed out key=\"b\""), 6);
}

#[tokio::test]
async fn closing_the_client_ends_a_call_that_gives_keys_back() {
    let setup = Setup::new().await;
    // The call holds no earlier key, whose loss would end it anyway.
    setup.faults.hold_commits(setup.shard("a"));
    let locking = setup.start(|lock| lock);
    setup.token("c").await;
    setup.proxy.cut();
    wait_for_lock(&setup.other, "c", |lock| lock.holders.is_empty()).await;

    let closed = setup.client.close(Duration::ZERO).await;
    closed.expect_err("the cancellation of a has no answer");
    assert!(matches!(result(locking).await, Err(Error::Closed)));
    setup.faults.release_all_commits();
    setup.server.until_empty().await;
}

#[tokio::test]
async fn requests_with_lasting_effects_go_key_by_key() {
    const BRIEF: Duration = Duration::from_millis(100);
    let cases: [(&str, Options); 8] = [
        ("once", |lock| lock.once("today")),
        ("sequence", |lock| lock.sequence(1)),
        ("record_run", LockBuilder::record_run),
        ("newest", LockBuilder::newest),
        ("min_hold", |lock| lock.min_hold(BRIEF)),
        ("lock_delay", |lock| lock.lock_delay(BRIEF)),
        ("request_id", |lock| lock.request_id([1; 16])),
        ("same_owner", |lock| lock.same_owner(SameOwner::Reenter)),
    ];
    for (name, options) in cases {
        let setup = Setup::new().await;
        setup.faults.hold_commits(setup.shard("a"));
        let locking = setup.start(options);
        setup.faults.until_commit_held(setup.shard("a")).await;
        setup.round_trip().await;
        assert!(setup.is_free("b").await, "{name}");

        setup.faults.release_all_commits();
        setup.finish(locking).await;
    }
}

#[tokio::test]
async fn chains_become_shorter_if_the_server_refuses_their_size() {
    let mut config = ServerConfig::default();
    config.limits.request_bytes_max = 16 * 1024;
    let setup = Setup::with_config(config).await;
    for round in 0..2 {
        let keys = (0..30).map(|number| format!("{round}/{number:060}"));
        let locking = setup.client.lock_many(keys, |lock| lock.ttl(TTL).wait(PATIENCE));
        drop(locking.await.expect("granted"));
        setup.server.until_empty().await;
    }
}

#[tokio::test]
async fn concurrent_chains_stay_within_the_calls_of_a_message() {
    let mut config = ServerConfig::default();
    config.limits.page_default = 4;
    config.limits.page_max = 4;
    let setup = Setup::with_config(config).await;
    // On the caller's runtime, the session sends nothing until all calls have begun.
    let builder = Client::builder().endpoint(&setup.server.endpoint);
    let client = builder.runtime(Handle::current()).connect().await.expect("connected");
    let _opens_session = client.lock("z").await.expect("free");

    let calls = (0..3).map(|call| client.lock_many(KEYS.map(|key| format!("{call}/{key}")), |lock| lock));
    try_join_all(calls).await.expect("granted");
}
