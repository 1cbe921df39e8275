//! Tests of lock objects on a Ticketlock server: their operations and states, and failures of the connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use test_support::proxy::{Link, start_proxy};
use test_support::server::{serve, wait_for_lock};
use test_support::wait::wait_until_async;
use ticketlock_client::Client;
use ticketlock_recipes::leased::{
    AutoRenewalListener, DistributedLock, ExpireListener, LockClient, LockError, LockState, RetrySchedule,
};
use tokio::sync::mpsc;

use crate::test_server::{TestServer, server_store};

const LONG: Duration = Duration::from_secs(30);
/// A lease whose end a test can wait for, but which outlasts a stall of a busy machine.
const SHORT: Duration = Duration::from_secs(3);

/// Creates a client for lock objects, whose keys begin with `g/`.
async fn locks(server: &TestServer, owner: &str) -> LockClient {
    LockClient::new(server.store(owner).await, "g")
}

/// Waits until the lock object has this state. It polls, because changes that depend on time have no event.
async fn wait_for_state(lock: &DistributedLock, state: LockState) {
    wait_until_async(&format!("the state is {state:?}"), async || lock.state() == state).await;
}

/// Uses the values of the example in the documentation: a lease of 30,000 ms and a wait of 5,000 ms.
#[tokio::test(flavor = "multi_thread")]
async fn try_lock_waits_for_a_limited_time_and_unlock_releases_the_lock() {
    let server = TestServer::new().await;
    let (mine, theirs) = (locks(&server, "me").await, locks(&server, "them").await);
    let (lock, other) = (
        mine.create_lock("r").expect("a new lock object"),
        theirs.create_lock("r").expect("a new lock object"),
    );
    let wait = Duration::from_millis(5_000);
    assert_eq!(lock.state(), LockState::NotLocked);
    assert!(
        lock.try_lock(Duration::from_millis(30_000), wait)
            .await
            .expect("a response")
    );
    assert!(lock.is_held_by_current_client() && lock.state() == LockState::Locked);
    let rest = lock.lease_rest();
    assert!(rest > Duration::from_secs(25) && rest < LONG, "{rest:?}");
    let token = lock.fencing_token().expect("held");
    assert!(
        lock.try_lock(LONG, wait).await.expect("held by this owner"),
        "a second call must succeed, because this object already holds the lock"
    );
    assert_eq!(lock.fencing_token(), Some(token));
    let began = Instant::now();
    assert!(
        !other.try_lock(LONG, Duration::ZERO).await.expect("a response"),
        "the lock is held by another client"
    );
    assert!(
        !other
            .try_lock(LONG, Duration::from_millis(50))
            .await
            .expect("a response")
    );
    assert!(began.elapsed() >= Duration::from_millis(50) && other.state() == LockState::NotLocked);
    other.unlock().await.expect("an unlock without a lock succeeds");
    let observer = server.client("observer").await;
    let waiting = tokio::spawn(async move { (other.try_lock(LONG, LONG).await, other) });
    wait_for_lock(&observer, "g/r", |lock| lock.waiters.len() == 1).await;
    lock.unlock().await.expect("held");
    assert_eq!(
        (lock.state(), lock.lease_rest()),
        (LockState::NotLocked, Duration::ZERO)
    );
    let (acquired, other) = waiting.await.expect("no panic");
    assert!(
        acquired.expect("a response") && other.fencing_token() > Some(token),
        "the waiting client must get the lock with a larger token"
    );
    mine.stop(Duration::from_secs(5)).await.expect("stopped");
    theirs.stop(Duration::from_secs(5)).await.expect("stopped");
    assert!(
        observer.list("").await.expect("a response").is_empty(),
        "all locks must be released"
    );
}

/// A key has one lock object, which executes one operation at a time. An unlock cancels the running operation. A closed lock
/// object refuses all operations.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_object_executes_one_operation_at_a_time() {
    let server = TestServer::new().await;
    let (mine, observer) = (locks(&server, "me").await, server.client("observer").await);
    let holding = observer.lock("g/r").await.expect("free");
    let lock = mine.create_lock("r").expect("a new lock object");
    assert!(matches!(mine.create_lock("r"), Err(LockError::Exists { key }) if key == "g/r"));
    let waiting = {
        let lock = lock.clone();
        tokio::spawn(async move { lock.try_lock(LONG, LONG).await })
    };
    wait_for_lock(&observer, "g/r", |lock| lock.waiters.len() == 1).await;
    for busy in [lock.try_lock(LONG, LONG).await.map(drop), lock.update_lease(LONG).await] {
        assert!(matches!(busy, Err(LockError::Busy { .. })), "{busy:?}");
    }
    lock.unlock().await.expect("the wait is cancelled");
    let ended = waiting.await.expect("no panic");
    assert!(matches!(ended, Err(LockError::Cancelled { .. })), "{ended:?}");
    wait_for_lock(&observer, "g/r", |lock| lock.waiters.is_empty()).await;
    // Dropping the future also cancels the wait, and the lock object can execute the next operation.
    let dropped = tokio::time::timeout(Duration::from_millis(50), lock.try_lock(LONG, LONG)).await;
    assert!(dropped.is_err(), "still waiting");
    wait_for_lock(&observer, "g/r", |lock| lock.waiters.is_empty()).await;
    drop(holding);
    assert!(lock.try_lock(LONG, LONG).await.expect("a response"));
    mine.remove_lock("r").await;
    assert_eq!(lock.state(), LockState::Closed);
    for closed in [
        lock.try_lock(LONG, LONG).await.map(drop),
        lock.unlock().await,
        lock.update_lease(LONG).await,
    ] {
        assert!(matches!(closed, Err(LockError::Closed { .. })), "{closed:?}");
    }
    wait_for_lock(&observer, "g/r", |lock| lock.holders.is_empty()).await;
    let another = mine
        .create_lock("r")
        .expect("a new lock object is allowed after `remove_lock`");
    another.close().await;
    drop(mine.create_lock("r").expect("a closed lock object can be replaced"));
}

/// Goal: a call is never refused as busy because another thread calls `unlock` at the same moment.
#[tokio::test(flavor = "multi_thread")]
async fn an_unlock_does_not_make_a_lock_object_busy() {
    let server = TestServer::new().await;
    let locks = locks(&server, "me").await;
    let lock = locks.create_lock("r").expect("a new lock object");

    // Without a lease, neither call sends a request, so the two threads meet often.
    let other = lock.clone();
    let unlocking = tokio::spawn(async move {
        for _ in 0..20_000 {
            other.unlock().await.expect("an unlock without a lock succeeds");
        }
    });
    while !unlocking.is_finished() {
        let refused = lock.update_lease(LONG).await;
        assert!(matches!(refused, Err(LockError::NotHeld { .. })), "{refused:?}");
    }
    unlocking.await.expect("no panic");
}

/// The holder can extend its lease. If the lease ends, the listener is called, and the server has released the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_can_be_extended_or_expires() {
    let server = TestServer::new().await;
    let (mine, observer) = (locks(&server, "me").await, server.client("observer").await);
    let (expired_sender, mut expired) = mpsc::unbounded_channel();
    let listener = Arc::new(move || expired_sender.send(()).unwrap_or_default());
    let lock = mine.create_lock_with("r", Some(listener)).expect("a new lock object");
    let refused = lock.update_lease(LONG).await;
    assert!(matches!(refused, Err(LockError::NotHeld { .. })), "{refused:?}");
    assert!(lock.try_lock(SHORT, Duration::ZERO).await.expect("a response"));
    lock.update_lease(LONG).await.expect("held");
    assert!(lock.lease_rest() > Duration::from_secs(25));
    lock.unlock().await.expect("held");
    assert!(lock.try_lock(SHORT, Duration::ZERO).await.expect("a response"));
    let end = tokio::time::timeout(Duration::from_secs(20), expired.recv());
    end.await.expect("in time").expect("a notification");
    assert!(!lock.is_held_by_current_client() && lock.fencing_token().is_none());
    wait_for_state(&lock, LockState::NotLocked).await;
    wait_for_lock(&observer, "g/r", |lock| lock.holders.is_empty()).await;
    let refused = lock.update_lease(LONG).await;
    assert!(matches!(refused, Err(LockError::NotHeld { .. })), "{refused:?}");
    assert!(
        expired.try_recv().is_err(),
        "the listener must be called once for the expired lease, and not for the unlock"
    );
    assert!(
        lock.try_lock(LONG, Duration::ZERO).await.expect("a response"),
        "the lock must be available again"
    );
    // If an operator revokes the lock, the next response reports that, and the listener is called.
    observer
        .force_unlock("g/r", lock.fencing_token().expect("held"), "test", "tester")
        .await
        .expect("a response");
    let refused = lock.update_lease(LONG).await;
    assert!(matches!(refused, Err(LockError::NotHeld { .. })), "{refused:?}");
    let end = tokio::time::timeout(Duration::from_secs(20), expired.recv());
    end.await.expect("in time").expect("a notification");
}

/// Connects a client through a proxy that can be disconnected. Its calls fail before the recipes stop waiting for them.
async fn connect_through(proxy: std::net::SocketAddr, owner: &str) -> Client {
    let builder = Client::builder().endpoint(format!("http://{proxy}")).owner(owner);
    let builder = builder.call_timeout(Duration::from_secs(2));
    builder.connect().await.expect("connected")
}

/// While the server does not respond to a request, the state is `Unknown`, never `NotLocked`. It is updated when the server
/// responds again.
#[tokio::test(flavor = "multi_thread")]
async fn the_state_is_unknown_until_the_server_responds() {
    let server = serve().await;
    let (proxy, link) = start_proxy(server).await;
    let locks = LockClient::new(server_store(connect_through(proxy, "me").await), "");
    let lock = locks.create_lock("r").expect("a new lock object");
    assert!(lock.try_lock(LONG, Duration::ZERO).await.expect("a response"));
    let token = lock.fencing_token();
    link.send_replace(Link::Reset);
    let failed = lock.update_lease(LONG).await;
    assert!(matches!(failed, Err(LockError::Failed { .. })), "{failed:?}");
    assert_eq!(lock.state(), LockState::Locked, "the old lease is still valid");
    assert_eq!(lock.fencing_token(), token);
    let failed = lock.unlock().await;
    assert!(matches!(failed, Err(LockError::Failed { .. })), "{failed:?}");
    assert_eq!(lock.state(), LockState::Unknown, "the lock may have been released");
    let failed = lock.unlock().await;
    assert!(
        matches!(failed, Err(LockError::Failed { .. })),
        "the lock is not released yet: {failed:?}"
    );
    assert!(!lock.is_held_by_current_client() && lock.lease_rest().is_zero());
    let observer = Client::connect(format!("http://{server}")).await.expect("connected");
    assert_eq!(
        observer.get("r").await.expect("a response").holders.len(),
        1,
        "the server must not have received the unlock"
    );
    link.send_replace(Link::Open);
    // The unlock is repeated until the server responds, because the first request may still arrive.
    wait_for_state(&lock, LockState::NotLocked).await;
    assert!(observer.get("r").await.expect("a response").holders.is_empty());
    // After a renewal without a response, the lock object reads the lease from the server as soon as the old lease has ended. The
    // server has not received this renewal, so the lock is not held any more. Otherwise, the state would be `Locked` again.
    assert!(lock.try_lock(SHORT, Duration::ZERO).await.expect("a response"));
    link.send_replace(Link::Reset);
    let failed = lock.update_lease(LONG).await;
    assert!(matches!(failed, Err(LockError::Failed { .. })), "{failed:?}");
    wait_for_state(&lock, LockState::Unknown).await;
    link.send_replace(Link::Open);
    wait_for_state(&lock, LockState::NotLocked).await;
    link.send_replace(Link::Reset);
    let failed = lock.try_lock(Duration::from_millis(500), Duration::ZERO).await;
    assert!(matches!(failed, Err(LockError::Failed { .. })), "{failed:?}");
    assert_ne!(lock.state(), LockState::Locked);
    link.send_replace(Link::Open);
    wait_for_state(&lock, LockState::NotLocked).await;
    locks.stop(Duration::from_secs(5)).await.expect("stopped");
}

/// A listener that sends its events to the test: its name, and true if the lock was acquired or false if it was lost. It panics
/// if the events do not alternate.
struct EventRecorder {
    name: &'static str,
    event_sender: mpsc::UnboundedSender<(&'static str, bool)>,
    held: AtomicUsize,
}

impl EventRecorder {
    fn new(name: &'static str, event_sender: &mpsc::UnboundedSender<(&'static str, bool)>) -> Arc<Self> {
        Arc::new(Self {
            name,
            event_sender: event_sender.clone(),
            held: AtomicUsize::new(0),
        })
    }
}

impl AutoRenewalListener for EventRecorder {
    fn on_acquired(&self) {
        assert_eq!(self.held.fetch_add(1, Ordering::SeqCst), 0, "acquired twice");
        self.event_sender.send((self.name, true)).unwrap_or_default();
    }

    fn on_lost(&self) {
        assert_eq!(self.held.fetch_sub(1, Ordering::SeqCst), 1, "lost twice");
        self.event_sender.send((self.name, false)).unwrap_or_default();
    }
}

async fn next_event(events: &mut mpsc::UnboundedReceiver<(&'static str, bool)>) -> (&'static str, bool) {
    let event = tokio::time::timeout(Duration::from_secs(30), events.recv());
    event.await.expect("in time").expect("an event")
}

/// Three clients get the lock in the order of their requests. The listener of each client is called when it acquires and when it
/// loses the lock.
#[tokio::test(flavor = "multi_thread")]
async fn auto_renewal_locks_are_granted_in_queue_order() {
    let server = TestServer::new().await;
    let observer = server.client("observer").await;
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let mut held = Vec::new();
    for (waiting, name) in ["a", "b", "c"].into_iter().enumerate() {
        let locks = locks(&server, name).await;
        let lock = locks
            .create_auto_renewal_lock("r", SHORT, EventRecorder::new(name, &event_sender))
            .expect("a new lock object");
        wait_for_lock(&observer, "g/r", |lock| {
            lock.waiters.len() == waiting && !lock.holders.is_empty()
        })
        .await;
        held.push((locks, lock));
    }
    assert_eq!(next_event(&mut events).await, ("a", true));
    // The lock is held for two leases. The test measures them with another lock, which is not renewed.
    let clock = locks(&server, "clock").await;
    let clock = clock.create_lock("clock").expect("a new lock object");
    for _ in 0..2 {
        // A stalled server ends the previous lease later than the lock object expects.
        assert!(clock.try_lock(SHORT, LONG).await.expect("a response"));
        wait_for_state(&clock, LockState::NotLocked).await;
    }
    let mut token = 0;
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        let (locks, lock) = &held[at];
        assert!(lock.is_held_by_current_client() && !lock.lease_rest().is_zero());
        assert!(lock.fencing_token().expect("held") > token);
        token = lock.fencing_token().expect("held");
        if at == 1 {
            lock.close().await;
        } else {
            locks.stop(Duration::from_secs(5)).await.expect("stopped");
        }
        assert!(!lock.is_held_by_current_client() && lock.fencing_token().is_none());
        assert_eq!(next_event(&mut events).await, (name, false));
        if let Some(next) = ["b", "c"].get(at) {
            assert_eq!(next_event(&mut events).await, (*next, true));
        }
    }
    assert!(events.try_recv().is_err());
    wait_for_lock(&observer, "g/r", |lock| lock.holders.is_empty()).await;
}

/// The connection is interrupted for longer than a lease. The listener is called for the loss, and again when the lock is
/// acquired after the outage.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_acquired_again_after_an_outage() {
    let server = serve().await;
    let (proxy, link) = start_proxy(server).await;
    let (event_sender, mut events) = mpsc::unbounded_channel();
    let locks = LockClient::new(server_store(connect_through(proxy, "me").await), "");
    // The pauses of the default schedule grow to a minute, depending on the number of attempts that fail during the outage.
    let schedule = RetrySchedule::new([Duration::from_millis(100)]);
    let lock = locks
        .create_auto_renewal_lock_with("r", SHORT, EventRecorder::new("me", &event_sender), schedule)
        .expect("a new lock object");
    assert_eq!(next_event(&mut events).await, ("me", true));
    link.send_replace(Link::Reset);
    assert_eq!(next_event(&mut events).await, ("me", false));
    assert!(!lock.is_held_by_current_client());
    link.send_replace(Link::Open);
    assert_eq!(next_event(&mut events).await, ("me", true));
    assert!(lock.is_held_by_current_client());
    locks.stop(Duration::from_secs(5)).await.expect("stopped");
    assert_eq!(next_event(&mut events).await, ("me", false));
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_and_group_change_at_run_time() {
    let (first, second) = (serve().await, serve().await);
    let client = Client::connect(format!("http://{first}")).await.expect("connected");
    let locks = LockClient::new(server_store(client.clone()), "1");
    locks
        .create_lock("r")
        .expect("a new lock object")
        .try_lock(LONG, Duration::ZERO)
        .await
        .expect("a response");
    locks.set_group("2");
    let other = locks.create_lock("r").expect("another group");
    assert_eq!(other.key(), "2/r");
    assert!(other.try_lock(LONG, Duration::ZERO).await.expect("a response"));
    let refused = client.set_endpoints(["ftp://nowhere"]).expect_err("no such scheme");
    assert!(refused.to_string().contains("expected http://HOST:PORT"), "{refused}");
    client.set_endpoints(Vec::<String>::new()).expect_err("no endpoint");
    // The next request goes to the second server, which does not know these locks.
    client.set_endpoints([format!("http://{second}")]).expect("an endpoint");
    let refused = other.update_lease(LONG).await;
    assert!(matches!(refused, Err(LockError::NotHeld { .. })), "{refused:?}");
}

/// Goal: an expiry listener that panics is called again when the next lease ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_panicking_expiry_listener_is_called_again() {
    let server = TestServer::new().await;
    let (expired, mut expirations) = mpsc::unbounded_channel();
    let listener: ExpireListener = Arc::new(move || {
        expired.send(()).expect("the test waits");
        panic!("this panic is part of the test");
    });
    let locks = locks(&server, "me").await;
    let lock = locks.create_lock_with("r", Some(listener)).expect("a new lock object");
    for _ in 0..2 {
        // If the lease ends before the response has arrived, the call acquires the lock again.
        let lease = Duration::from_millis(400);
        assert!(lock.try_lock(lease, LONG).await.expect("a response"));
        let called = tokio::time::timeout(Duration::from_secs(20), expirations.recv()).await;
        called.expect("the listener must be called").expect("an open channel");
    }
}
