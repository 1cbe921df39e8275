//! The tests for both transports of the client: sessions and plain streams.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use test_support::PATIENCE;
use test_support::ports::free_port;
use test_support::proxy::{Link, start_proxy};
use test_support::server::{listen, open_file_store, serve, start_file_server, start_server_on};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::{
    Client, ClientBuilder, ForceUnlockResult, GuardEvent, GuardEvents, LockEventKind, LockState, LostReason,
    OnDisconnect, Outcome, OutcomeStatus, SameOwner, Unlocked, Watch, WatchChange,
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Sessions,
    PlainStreams,
}

impl Transport {
    fn builder(self, owner: &str) -> ClientBuilder {
        Client::builder().owner(owner).plain_streams(self == Self::PlainStreams)
    }

    async fn client(self, address: SocketAddr, owner: &str) -> Client {
        let builder = self.builder(owner).endpoint(format!("http://{address}"));
        builder.connect().await.expect("connected")
    }
}

/// Declares a module for each transport, with a test for each of the functions.
macro_rules! test_transports {
    ($($name:ident),* $(,)?) => {
        test_transports!(sessions: Sessions, $($name),*);
        test_transports!(plain_streams: PlainStreams, $($name),*);
    };
    ($module:ident: $transport:ident, $($name:ident),*) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                super::$name(super::Transport::$transport).await;
            })*
        }
    };
}

test_transports![
    a_guard_is_held_until_it_is_unlocked,
    a_cancelled_request_leaves_the_queue,
    a_lost_lock_is_reported_with_its_reason,
    more_locks_than_a_connection_has_streams,
    modes_and_same_owner_policies,
    a_lock_with_grace_survives_a_broken_connection,
    a_queue_position_survives_a_broken_connection,
    a_lock_without_grace_ends_with_its_connection,
    a_dropped_guard_releases_its_lock_without_a_runtime,
    the_next_endpoint_is_used_if_one_is_down,
    a_drained_server_hands_over_to_the_next_endpoint,
    closing_a_client_releases_everything,
    errors_tell_if_a_retry_is_safe,
];

/// Waits for an event of a watch.
pub(crate) async fn until(events: &mut Watch, kind: LockEventKind, owner: &str) {
    loop {
        let event = events.next().await.expect("the watch goes on").expect("an event");
        if matches!(event.change, WatchChange::Changed(it) if it.kind == kind && it.owner == owner) {
            return;
        }
    }
}

/// A guard only reports its present state, so the cause of the event has to last until this returns.
async fn until_event(events: &mut GuardEvents, expected: GuardEvent) {
    let found = async { while events.next().await.expect("the lock is held") != expected {} };
    tokio::time::timeout(PATIENCE, found)
        .await
        .expect("the event of the guard");
}

async fn a_guard_is_held_until_it_is_unlocked(transport: Transport) {
    let address = serve().await;
    let (first, second) = (
        transport.client(address, "first").await,
        transport.client(address, "second").await,
    );
    let requested_at = Instant::now();
    let guard = first.lock("k").await.expect("granted");
    assert!(guard.is_held() && guard.state() == LockState::Locked);
    let lease = guard.valid_for() + requested_at.elapsed();
    assert!(lease > Duration::from_secs(29), "30 s less 2 %, not {lease:?}");
    let error = second.try_lock("k").await.expect_err("held");
    assert_eq!(error.reason(), "WOULD_WAIT");
    assert!(error.is_retryable() && error.has_no_side_effects());
    let token = guard.fencing_token();
    let mut events = first.watch("k").await.expect("a watch");
    let waiting_client = second.clone();
    let waiting = tokio::spawn(async move { waiting_client.lock("k").await });
    until(&mut events, LockEventKind::Queued, "second").await;
    let given = guard.unlock(Outcome::failure("half done")).await.expect("answered");
    assert_eq!(given, Unlocked::Unlocked);
    let guard = waiting.await.expect("no panic").expect("its turn");
    assert!(guard.fencing_token() > token);
    assert_eq!(guard.previous_outcome().status, OutcomeStatus::Failure);
    assert_eq!(guard.previous_outcome().note, "half done");
    let tried = second.try_lock("free").await.expect("free");
    assert!(tried.is_held(), "the lease of `try_lock` counts from its call");
}

async fn a_cancelled_request_leaves_the_queue(transport: Transport) {
    let address = serve().await;
    let (holder, waiter) = (
        transport.client(address, "holder").await,
        transport.client(address, "waiter").await,
    );
    let guard = holder.lock("k").await.expect("granted");
    let mut events = holder.watch("k").await.expect("a watch");
    let waiting_client = waiter.clone();
    let waiting = tokio::spawn(async move { waiting_client.lock("k").await });
    until(&mut events, LockEventKind::Queued, "waiter").await;
    waiting.abort();
    until(&mut events, LockEventKind::Left, "waiter").await;
    waiter.flush().await;
    assert_eq!(holder.get("k").await.expect("answered").waiters_total, 0);
    drop(guard);
    until(&mut events, LockEventKind::Released, "holder").await;
}

async fn a_lost_lock_is_reported_with_its_reason(transport: Transport) {
    let address = serve().await;
    let client = transport.client(address, "me").await;
    let guard = client.lock("k").await.expect("granted");
    let forced = client
        .force_unlock("k", guard.fencing_token(), "maintenance", "ops")
        .await
        .expect("answered");
    assert_eq!(forced, ForceUnlockResult::Revoked { owner: "me".to_owned() });
    let reason = guard.lost().await;
    let expected = LostReason::Revoked {
        by: "ops".to_owned(),
        message: "maintenance".to_owned(),
    };
    assert_eq!(reason, expected);
    assert!(!guard.is_held() && guard.state() == LockState::Unlocked);
    assert_eq!(
        guard.unlock(Outcome::success()).await.expect("known"),
        Unlocked::AlreadyLost(expected)
    );
}

async fn more_locks_than_a_connection_has_streams(transport: Transport) {
    let address = serve().await;
    let client = transport.client(address, "me").await;
    let mut guards = Vec::new();
    for number in 0..500 {
        guards.push(client.lock(format!("many/{number:03}")).await.expect("granted"));
    }
    assert_eq!(client.list("many/").await.expect("answered").len(), 500);
    drop(guards);
    client.flush().await;
    assert!(client.list("many/").await.expect("answered").is_empty());
}

async fn modes_and_same_owner_policies(transport: Transport) {
    let address = serve().await;
    let client = transport.client(address, "me").await;
    let first = client.lock("re").await.expect("granted");
    let again = client.lock("re").same_owner(SameOwner::Reenter).await.expect("joined");
    assert_eq!(first.fencing_token(), again.fencing_token());
    let error = client
        .lock("re")
        .same_owner(SameOwner::Refuse)
        .await
        .expect_err("refused");
    assert_eq!(error.reason(), "LOCK_BY_SELF");
    let _one = client.lock("shared").shared().await.expect("granted");
    let _two = client
        .lock("shared")
        .shared()
        .await
        .expect("SHARED locks can be held together");
    let _three = client.lock("permits").permits(3, 4).await.expect("granted");
    let error = client
        .lock("permits")
        .permits(2, 4)
        .no_wait()
        .await
        .expect_err("only one is left");
    assert_eq!(error.reason(), "WOULD_WAIT");
}

async fn a_lock_with_grace_survives_a_broken_connection(transport: Transport) {
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    let (near, far) = (
        transport.client(proxy, "me").await,
        transport.client(address, "watcher").await,
    );
    let guard = near.lock("k").await.expect("granted");
    let token = guard.fencing_token();
    let mut events = guard.events();
    link.send_replace(Link::Reset);
    assert_eq!(events.next().await, Some(GuardEvent::Suspended));
    assert!(guard.is_held(), "the lease and the grace period are not over");
    link.send_replace(Link::Open);
    assert_eq!(events.next().await, Some(GuardEvent::Resumed));
    assert!(guard.is_held());
    let info = far.get("k").await.expect("answered");
    assert_eq!(info.holders.first().map(|it| it.fencing_token), Some(token));
    assert_eq!(
        guard.unlock(Outcome::success()).await.expect("answered"),
        Unlocked::Unlocked
    );
}

async fn a_queue_position_survives_a_broken_connection(transport: Transport) {
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    let (near, far) = (
        transport.client(proxy, "me").await,
        transport.client(address, "holder").await,
    );
    let guard = far.lock("k").await.expect("granted");
    let (sender, mut events_received) = tokio::sync::mpsc::unbounded_channel();
    let suspended = sender.clone();
    let request = near
        .lock("k")
        .on_queued(move |queued| sender.send(Some(queued.ticket)).unwrap_or_default())
        .on_suspended(move || suspended.send(None).unwrap_or_default());
    let waiting = tokio::spawn(request.into_future());
    let ticket = events_received.recv().await.expect("told").expect("a ticket");
    let rival = tokio::spawn(far.lock("k").into_future());
    link.send_replace(Link::Reset);
    while events_received.recv().await.expect("told").is_some() {}
    link.send_replace(Link::Open);
    assert_eq!(
        events_received.recv().await,
        Some(Some(ticket)),
        "the request is in the queue again, and the disconnect was reported once"
    );
    guard.unlock(Outcome::success()).await.expect("answered");
    let mine = waiting.await.expect("no panic").expect("granted");
    let theirs = async { rival.await.expect("no panic").expect("granted").fencing_token() };
    let (token, unlocked) = (mine.fencing_token(), mine.unlock(Outcome::success()));
    assert_eq!(unlocked.await.expect("answered"), Unlocked::Unlocked);
    assert!(token < theirs.await, "the position in the queue was kept");
}

async fn a_lock_without_grace_ends_with_its_connection(transport: Transport) {
    let address = serve().await;
    let (proxy, link) = start_proxy(address).await;
    let near = transport.client(proxy, "me").await;
    let guard = near
        .lock("k")
        .on_disconnect(OnDisconnect::Release)
        .await
        .expect("granted");
    link.send_replace(Link::Reset);
    wait_until_async("the lock is no longer held", async || !guard.is_held()).await;
    link.send_replace(Link::Open);
    assert_eq!(guard.lost().await, LostReason::Disconnected);
    assert!(!guard.is_held());
}

async fn a_dropped_guard_releases_its_lock_without_a_runtime(transport: Transport) {
    let address = serve().await;
    let watcher = transport.client(address, "watcher").await;
    let mut events = watcher.watch("").await.expect("a watch");
    // The runtime of the caller ends before the guard is dropped. The client has its own thread.
    let outside = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let (client, guard) = runtime.block_on(async {
            let client = transport.client(address, "outside").await;
            let guard = client.lock("outside").await;
            (client, guard)
        });
        drop(runtime);
        drop(guard.expect("granted"));
        let without_timers = tokio::runtime::Builder::new_current_thread()
            .build()
            .expect("a runtime");
        without_timers
            .block_on(client.close(Duration::from_secs(30)))
            .expect("released");
    });
    until(&mut events, LockEventKind::Released, "outside").await;
    outside.join().expect("no panic");
    // The runtime of the client itself ends before the guard is dropped.
    let inside = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let guard = runtime.block_on(async {
            let builder = transport.builder("inside").endpoint(format!("http://{address}"));
            let client = builder
                .runtime(runtime.handle().clone())
                .connect()
                .await
                .expect("connected");
            let lock = client.lock("inside").on_disconnect(OnDisconnect::Lease);
            lock.await.expect("granted")
        });
        drop(runtime);
        assert_eq!(guard.state(), LockState::Closed);
    });
    until(&mut events, LockEventKind::Released, "inside").await;
    inside.join().expect("no panic");
}

async fn the_next_endpoint_is_used_if_one_is_down(transport: Transport) {
    let address = serve().await;
    let dead = format!("127.0.0.1:{}", free_port());
    let endpoints = [format!("http://{dead}"), format!("http://{address}")];
    let client = transport
        .builder("a")
        .endpoints(endpoints)
        .connect()
        .await
        .expect("the second answers");
    assert!(client.health().await.expect("answered"));
    let error = Client::connect(format!("http://{dead}"))
        .await
        .expect_err("no server listens there");
    assert!(error.is_unavailable() && error.has_no_side_effects() && error.is_retryable());
}

async fn a_drained_server_hands_over_to_the_next_endpoint(transport: Transport) {
    let dir = tempfile::tempdir().expect("a directory");
    let first = start_file_server(dir.path(), None).await;
    let old = first.address;
    // The port of the next server already accepts connections, but the server does not run yet.
    let (next, address) = listen().await;
    let builder = |owner: &str| {
        let builder = transport.builder(owner);
        builder.endpoints([format!("http://{old}"), format!("http://{address}")])
    };
    let holder = builder("holder").connect().await.expect("connected");
    let guard = holder.lock("k").await.expect("granted");
    let mut guard_events = guard.events();
    let waiters = [
        builder("first").connect().await.expect("connected"),
        builder("second").connect().await.expect("connected"),
    ];
    let mut waiting = Vec::new();
    let mut events = holder.watch("k").await.expect("a watch");
    for (waiter, owner) in waiters.iter().zip(["first", "second"]) {
        let waiter = waiter.clone();
        waiting.push(tokio::spawn(async move { waiter.lock("k").await }));
        until(&mut events, LockEventKind::Queued, owner).await;
    }
    let operator = transport.client(old, "operator").await;
    assert!(operator.drain("moving", "ops").await.expect("answered").kept);
    first.drained().await;
    until_event(&mut guard_events, GuardEvent::Suspended).await;
    let _second = start_server_on(next, open_file_store(dir.path()).await, ServerConfig::default()).await;
    until_event(&mut guard_events, GuardEvent::Resumed).await;
    assert!(guard.is_held());
    let info = holder.get("k").await.expect("answered");
    assert_eq!(
        info.holders.first().map(|it| it.fencing_token),
        Some(guard.fencing_token())
    );
    drop(guard);
    let mut tokens = Vec::new();
    for waiting in waiting {
        tokens.push(waiting.await.expect("no panic").expect("its turn").fencing_token());
    }
    assert!(tokens.is_sorted(), "granted in the order of the queue: {tokens:?}");
}

async fn closing_a_client_releases_everything(transport: Transport) {
    let address = serve().await;
    let (closing, watcher) = (
        transport.client(address, "closing").await,
        transport.client(address, "watcher").await,
    );
    let held = closing.lock("held").await.expect("granted");
    let tried = closing.try_lock("tried").await.expect("granted");
    let _other = watcher.lock("busy").await.expect("granted");
    let mut events = watcher.watch("busy").await.expect("a watch");
    let waiting_client = closing.clone();
    let waiting = tokio::spawn(async move { waiting_client.lock("busy").await });
    until(&mut events, LockEventKind::Queued, "closing").await;
    closing.close(PATIENCE).await.expect("answered in time");
    let refused = waiting.await.expect("no panic").expect_err("closed");
    assert_eq!(refused.reason(), "CLOSED");
    for guard in [held, tried] {
        assert_eq!((guard.is_held(), guard.state()), (false, LockState::Closed));
    }
    let left = watcher.list("").await.expect("answered");
    let keys: Vec<_> = left.iter().map(|it| (&*it.key, it.waiters_total)).collect();
    assert_eq!(keys, [("busy", 0)]);
    for error in [
        closing.lock("more").await.expect_err("closed"),
        closing.try_lock("more").await.expect_err("closed"),
    ] {
        assert_eq!(error.reason(), "CLOSED");
    }
}

async fn errors_tell_if_a_retry_is_safe(transport: Transport) {
    let address = serve().await;
    let client = transport.client(address, "me").await;
    let error = client.lock("").await.expect_err("no key");
    assert_eq!(error.reason(), "INVALID_KEY");
    assert!(!error.is_retryable() && error.has_no_side_effects());
    let error = client.try_lock("k").ttl(Duration::ZERO).await.expect_err("no ttl");
    assert_eq!(error.reason(), "INVALID_TTL");
    fn is_send<T: Send + 'static>(_: &T) {}
    is_send(&client.lock("k").await.expect("granted"));
}
