//! Tests of commits that are delayed, fail, or have an unknown result.

use ticketlock_core::types::Time;

use super::*;

/// An observer that records all changes of keys in their order.
#[derive(Default)]
struct RecordingObserver(Mutex<Vec<KeyEvent>>);

impl Observer for RecordingObserver {
    fn key_changed(&self, _: u32, key_event: &KeyEvent, _: Time) {
        self.0.lock().expect("nobody panicked").push(key_event.clone());
    }
}

/// Events, replies, reads and the observer only see a change after its commit (G1).
#[tokio::test(start_paused = true)]
async fn nothing_is_sent_before_its_commit() {
    let observer = Arc::new(RecordingObserver::default());
    let server = start_service_with(ServerConfig::default(), Arc::clone(&observer) as Arc<dyn Observer>).await;
    let shard = server.shard_of("k");
    server.faults.hold_commits(shard);
    let mut lock = pin!(server.lock("k", "a", 1));
    assert!(poll_once(lock.as_mut()).is_pending());
    let mut read = pin!(server.get("k"));
    assert!(
        poll_once(read.as_mut()).is_pending(),
        "a read waits until the state that it has read is committed"
    );
    assert_eq!(server.faults.held_commits(), [shard]);
    assert!(observer.0.lock().expect("nobody panicked").is_empty());
    server.faults.release_all_commits();
    let mut stream = lock.await;
    let token = next_grant(&mut stream).await.token;
    assert_eq!(read.await.holders.first().map(|holder| holder.token), Some(token));
}

/// Steps that are applied during a commit share the next commit, and their events are sent in order.
#[tokio::test(start_paused = true)]
async fn commands_in_flight_share_a_commit_and_keep_their_order() {
    let observer = Arc::new(RecordingObserver::default());
    let server = start_service_with(ServerConfig::default(), Arc::clone(&observer) as Arc<dyn Observer>).await;
    let shard = server.shard_of("k");
    server.faults.hold_commits(shard);
    let owners: Vec<String> = (0..20).map(|number| format!("owner {number}")).collect();
    let mut locks: Vec<_> = owners
        .iter()
        .map(|owner| Box::pin(server.lock("k", owner, 0)))
        .collect();
    for lock in &mut locks {
        assert!(poll_once(lock.as_mut()).is_pending());
    }
    assert_eq!(
        server.faults.commits_seen(),
        1,
        "one commit is in progress, and the other steps wait"
    );
    assert!(server.faults.release_commit(shard, None));
    let mut first = locks.remove(0).await;
    next_grant(&mut first).await;
    server.faults.until_commit_held(shard).await;
    assert_eq!(
        server.faults.commits_seen(),
        2,
        "the other 19 steps share the next commit"
    );
    server.faults.release_all_commits();
    let mut streams = Vec::new();
    for (position, lock) in locks.into_iter().enumerate() {
        let mut stream = lock.await;
        match next_event(&mut stream).await {
            Event::Queued(queued) => assert_eq!(queued.position, position as u64),
            other => panic!("{other:?}"),
        }
        streams.push(stream);
    }
    let mut seen_owners: Vec<String> = observer
        .0
        .lock()
        .expect("nobody panicked")
        .iter()
        .map(|it| it.spec.owner.to_string())
        .collect();
    seen_owners.dedup();
    assert_eq!(seen_owners, owners);
}

/// With a store that keeps their order, several commits of a shard are in progress. Each one only releases its own steps, and the reads
/// behind them (G1).
#[tokio::test(start_paused = true)]
async fn overlapping_commits_release_only_their_own_steps() {
    for fault in [None, Some(Fault::UnknownNotApplied)] {
        let faults = Faults::default();
        faults.keep_commit_order();
        let server = start_service_with_faults(ServerConfig::default(), Arc::new(NoObserver), faults).await;
        let shard = server.shard_of("k");
        server.faults.hold_commits(shard);
        let mut first = pin!(server.lock("k", "a", 1));
        let mut second = pin!(server.service.lock(request("k", "b", 2), closed_by_client()));
        let mut read = pin!(server.service.read_key("k", 10, None));
        assert!(poll_once(first.as_mut()).is_pending() && poll_once(second.as_mut()).is_pending());
        assert!(poll_once(read.as_mut()).is_pending());
        assert_eq!(server.faults.held_commits(), [shard, shard]);
        assert!(server.faults.release_commit(shard, None));
        let mut holder = first.await;
        next_grant(&mut holder).await;
        assert!(poll_once(second.as_mut()).is_pending() && poll_once(read.as_mut()).is_pending());
        assert!(server.faults.release_commit(shard, fault));
        let (waiter, read) = (second.await, read.await);
        assert_eq!(waiter.is_ok(), fault.is_none());
        assert_eq!(read.ok().map(|view| view.waiters_total), fault.is_none().then_some(1));
        server.faults.release_all_commits();
        server.until_ready().await;
        let view = server.get("k").await;
        assert_eq!(
            (view.holders_total, view.waiters_total),
            (1, u64::from(fault.is_none()))
        );
    }
}

/// A commit without a result does not delay other shards, and commits of different shards can end in any order.
#[tokio::test(start_paused = true)]
async fn a_blocked_shard_delays_no_other() {
    let server = start_service().await;
    let other = server.key_of_other_shard("k");
    server.faults.hold_all_commits();
    let mut blocked = pin!(server.lock("k", "a", 1));
    assert!(poll_once(blocked.as_mut()).is_pending());
    let mut later = pin!(server.lock(&other, "a", 2));
    assert!(poll_once(later.as_mut()).is_pending());
    assert!(server.faults.release_commit(server.shard_of(&other), None));
    next_grant(&mut later.await).await;
    assert!(poll_once(blocked.as_mut()).is_pending());
    server.faults.release_all_commits();
    next_grant(&mut blocked.await).await;
}

/// If a commit was written but its result is unknown, the client receives `StoreUnavailable`, and its request holds the lock.
/// Only a repeat of this request receives the grant.
#[tokio::test(start_paused = true)]
async fn an_unknown_commit_that_was_written_still_holds() {
    let server = start_service().await;
    server.faults.fail_commits(1, Fault::UnknownApplied);
    let answer = server.service.lock(request("k", "a", 1), closed_by_client()).await;
    assert_eq!(answer.err(), Some(ApiError::StoreUnavailable));
    server.until_ready().await;
    let mut rival = server.lock("k", "b", 2).await;
    assert!(matches!(next_event(&mut rival).await, Event::Queued(_)));
    let mut repeated = server.lock("k", "a", 1).await;
    let token = next_grant(&mut repeated).await.token;
    let view = server.get("k").await;
    assert_eq!(view.holders.len(), 1);
    assert_eq!(
        server.unlock("k", "a", token).await,
        Ok(UnlockReply::Released(Released::default()))
    );
    assert!(next_grant(&mut rival).await.token > token);
}

/// If a commit was not written, the lock is free. The next holder receives a token that is greater than all earlier ones.
#[tokio::test(start_paused = true)]
async fn an_unknown_commit_that_was_not_written_is_gone() {
    for fault in [Fault::UnknownNotApplied, Fault::Unavailable] {
        let server = start_service().await;
        let mut before = server.lock("k", "z", 9).await;
        let earlier_token = next_grant(&mut before).await.token;
        server.unlock("k", "z", earlier_token).await.expect("held");
        server.faults.fail_commits(1, fault);
        let answer = server.service.lock(request("k", "a", 1), closed_by_client()).await;
        assert_eq!(answer.err(), Some(ApiError::StoreUnavailable));
        server.until_ready().await;
        assert!(server.get("k").await.holders.is_empty());
        assert!(next_grant(&mut server.lock("k", "b", 2).await).await.token > earlier_token);
    }
}

/// Open streams continue after a recovery of their shard, without any action of the clients: the holder still has its lock, and
/// the waiter is granted next.
#[tokio::test(start_paused = true)]
async fn open_streams_continue_after_a_recovery() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    let token = next_grant(&mut holder).await.token;
    let mut waiter = server.lock("k", "b", 0).await;
    assert!(matches!(next_event(&mut waiter).await, Event::Queued(_)));
    server
        .faults
        .fail_acquires(3, &StoreError::Unavailable("simulated".into()));
    server.faults.fail_commits(1, Fault::UnknownNotApplied);
    assert_eq!(server.unlock("k", "a", token).await, Err(ApiError::StoreUnavailable));
    assert_eq!(
        server.unlock("k", "a", token).await,
        Err(ApiError::StoreUnavailable),
        "the shard is not available during the recovery"
    );
    assert!(server.service.ready().is_err());
    server.until_ready().await;
    assert_eq!(
        server.unlock("k", "a", token).await,
        Ok(UnlockReply::Released(Released::default()))
    );
    loop {
        match next_event(&mut waiter).await {
            Event::Queued(_) => {}
            Event::Granted(granted) => break assert!(granted.token > token),
            other => panic!("{other:?}"),
        }
    }
}

/// After a recovery, a stream ends with an error if the store no longer has its ticket. Here the reason is an unlock with an
/// unknown result that was written.
#[tokio::test(start_paused = true)]
async fn a_stream_without_its_ticket_ends() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    let token = next_grant(&mut holder).await.token;
    server.faults.fail_commits(1, Fault::UnknownApplied);
    assert_eq!(server.unlock("k", "a", token).await, Err(ApiError::StoreUnavailable));
    assert_eq!(holder.next().await, Some(Err(ApiError::StoreUnavailable)));
    assert_eq!(holder.next().await, None);
    assert!(server.get("k").await.holders.is_empty());
}

/// If another server has acquired the shard, the request fails, and this server acquires the shard again.
#[tokio::test(start_paused = true)]
async fn a_fenced_shard_is_acquired_again() {
    let server = start_service().await;
    server.faults.fail_commits(1, Fault::Fenced);
    let answer = server.service.try_lock(request("k", "a", 1)).await;
    assert_eq!(answer, Err(ApiError::StoreUnavailable));
    server.until_ready().await;
    assert!(matches!(
        server.service.try_lock(request("k", "a", 1)).await,
        Ok(TryReply::Granted(_))
    ));
}

/// Q3: a client that disconnects while its `Lock` request is being committed leaves no ticket behind.
#[tokio::test(start_paused = true)]
async fn a_disconnect_during_a_commit_leaves_no_ticket() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    next_grant(&mut holder).await;
    server.faults.hold_commits(server.shard_of("k"));
    {
        let mut lock = pin!(server.lock("k", "b", 2));
        assert!(poll_once(lock.as_mut()).is_pending());
    }
    server.faults.release_all_commits();
    let view = server.get("k").await;
    assert_eq!((view.waiters_total, view.holders.len()), (0, 1));
    let waiter = server.lock("k", "c", 3).await;
    drop(waiter);
    assert_eq!(server.get("k").await.waiters_total, 0);
    drop(holder);
    assert!(server.get("k").await.holders.is_empty());
    assert_eq!(server.service.live_streams(), 0);
}

/// A client that disconnects while the shard recovers leaves no ticket behind, because the server repeats the detach after the
/// recovery.
#[tokio::test(start_paused = true)]
async fn a_disconnect_during_a_recovery_leaves_no_ticket() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    next_grant(&mut holder).await;
    let waiter = server.lock("k", "b", 2).await;
    server
        .faults
        .fail_acquires(1, &StoreError::Unavailable("simulated".into()));
    server.faults.fail_commits(1, Fault::UnknownNotApplied);
    assert!(
        server.service.try_lock(request("k", "c", 0)).await.is_ok(),
        "a refused try needs no commit"
    );
    let third = server.service.lock(request("k", "c", 3), closed_by_client()).await;
    assert_eq!(third.err(), Some(ApiError::StoreUnavailable));
    drop(waiter);
    drop(holder);
    server.until_ready().await;
    let view = server.get("k").await;
    assert_eq!((view.waiters_total, view.holders.len()), (0, 0));
}

/// An observer that panics when the key `bad` changes.
struct PanickingObserver;

impl Observer for PanickingObserver {
    fn key_changed(&self, _: u32, key_event: &KeyEvent, _: Time) {
        assert!(&*key_event.spec.key != "bad", "a simulated panic");
    }
}

/// If a shard panics, the client receives `Bug`. The shard recovers, and no other locks are lost.
#[tokio::test(start_paused = true)]
async fn a_panic_only_affects_its_shard() {
    let server = start_service_with(ServerConfig::default(), Arc::new(PanickingObserver)).await;
    let shard = server.shard_of("bad");
    let mut names = (0..).map(|number| format!("near/{number}"));
    let near = names
        .find(|name| server.shard_of(name) == shard)
        .expect("there are four shards");
    let mut stream = server.lock(&near, "a", 1).await;
    let token = next_grant(&mut stream).await.token;
    assert_eq!(
        server.service.try_lock(request("bad", "a", 2)).await,
        Err(ApiError::Bug)
    );
    server.until_ready().await;
    assert_eq!(
        server.unlock(&near, "a", token).await,
        Ok(UnlockReply::Released(Released::default()))
    );
}

/// If the store has lost committed changes, no token is issued twice.
#[tokio::test(start_paused = true)]
async fn tokens_increase_although_the_store_has_lost_changes() {
    let server = start_service().await;
    let token = next_grant(&mut server.lock("k", "a", 1).await).await.token;
    server.faults.forget_records();
    server.faults.fail_commits(1, Fault::UnknownNotApplied);
    assert!(server.service.try_lock(request("k", "b", 2)).await.is_err());
    server.until_ready().await;
    assert!(next_grant(&mut server.lock("k", "c", 3).await).await.token > token);
}
