//! Tests of lock streams, sessions, pages and the shutdown of the service.

use test_support::wait::wait_until_async;

use super::*;

/// Returns the time until the end of the stream. The next item must announce the shutdown.
async fn next_draining(stream: &mut LockStream) -> Duration {
    match stream.next().await {
        Some(Ok(LockUpdate::Draining(left))) => left,
        other => panic!("a drain was expected, not {other:?}"),
    }
}

/// Reads the items of a session until it contains a grant.
async fn wait_for_grant(session: &mut Session) {
    let mut is_granted = false;
    while !is_granted {
        let mut items = Vec::new();
        let poll = poll_fn(|context| session.poll_unread(context, &mut items));
        with_timeout(poll).await.expect("the session has not ended");
        is_granted = items.iter().any(|(_, item)| {
            matches!(
                item,
                StreamItem::Lock {
                    event: Event::Granted(_),
                    ..
                }
            )
        });
    }
}

/// Goal: a client that had to wait for a grant must acknowledge it within a timeout. If the grant is sent again on another
/// session, this timeout starts again, even if the store commits without delay.
#[tokio::test(start_paused = true)]
async fn a_resent_grant_has_the_full_acknowledgement_timeout() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    let token = next_grant(&mut holder).await.token;
    let named = |owner: &str, id| LockRequest {
        spec: Arc::new(LockSpec {
            request_id: Some(RequestId([id; 16])),
            on_disconnect: OnDisconnect::Grace(Duration::from_secs(30)),
            ..LockSpec::exclusive("k", owner)
        }),
        ..request("k", owner, id)
    };
    let unreachable_client = || -> DetachProbe { Arc::new(|| DetachCause::Unreachable) };
    let mut session = server.service.session(unreachable_client());
    session.lock(StreamKind::Session, 1, named("b", 2));
    let mut next = server.lock("k", "c", 3).await;
    assert!(matches!(next_event(&mut next).await, Event::Queued(_)));
    server.unlock("k", "a", token).await.expect("it is held");
    wait_for_grant(&mut session).await;
    drop(session);
    let ack = server.service.config().core.ack_timeout;
    tokio::time::advance(ack * 4 / 5).await;
    let mut again = server.service.session(unreachable_client());
    again.lock(
        StreamKind::Session,
        1,
        LockRequest {
            attach_number: 1,
            ..named("b", 2)
        },
    );
    wait_for_grant(&mut again).await;
    let resent_at = tokio::time::Instant::now();
    next_grant(&mut next).await;
    assert!(resent_at.elapsed() >= ack, "after {:?}", resent_at.elapsed());
}

/// Goal: the clients of one address have a limited number of tickets together. They can still repeat requests that have a ticket, and
/// a lock that ends makes room for another one.
#[tokio::test(start_paused = true)]
async fn one_address_has_a_limited_number_of_tickets() {
    let mut config = ServerConfig::default();
    config.limits.tickets_per_address_max = 2;
    let server = start_service_with(config, Arc::new(NoObserver)).await;
    let counter = Arc::new(());
    let try_lock = |id: u8| {
        server.service.try_lock(LockRequest {
            client_tickets: Some(Arc::clone(&counter)),
            ..request(&format!("k{id}"), "a", id)
        })
    };
    let Ok(TryReply::Granted(first)) = try_lock(1).await else {
        panic!("the lock is free");
    };
    assert!(matches!(try_lock(2).await, Ok(TryReply::Granted(_))));
    let refused = Err(ApiError::LimitReached {
        reason: ErrorReason::TooManyLocks,
        limit: 2,
    });
    assert_eq!(try_lock(3).await, refused);
    assert!(
        matches!(try_lock(1).await, Ok(TryReply::Granted(_))),
        "a repeated request"
    );
    server.unlock("k1", "a", first.token).await.expect("it is held");
    assert!(matches!(try_lock(3).await, Ok(TryReply::Granted(_))));
}

/// Takes the items of a session that are available.
fn available_items(session: &mut Session) -> Vec<StreamItem> {
    let mut items = Vec::new();
    let _ = session.poll_unread(&Context::from_waker(Waker::noop()), &mut items);
    items.into_iter().map(|(_, item)| item).collect()
}

/// Goal: a client cannot keep the server busy with heartbeats. The locks are renewed in parts of limited size, and several requests
/// for a heartbeat are answered together.
#[tokio::test(start_paused = true)]
async fn heartbeats_are_processed_in_parts() {
    let server = start_service().await;
    let mut session = server.service.session(closed_by_client());
    for call in 1..=5 {
        session.lock(
            StreamKind::Session,
            call,
            request(&format!("k{call}"), "a", u8::try_from(call).expect("small")),
        );
    }
    let mut grants = Vec::new();
    let has_all_grants = async || {
        grants.extend(available_items(&mut session));
        grants.len() >= 5
    };
    wait_until_async("all locks are granted", has_all_grants).await;
    session.received(2);
    (0..100).for_each(|_| session.heartbeat());
    let parts: Vec<usize> = (0..4).map(|_| session.renew_next(2)).collect();
    assert_eq!(parts, [2, 2, 1, 0]);
    let items = available_items(&mut session);
    let [StreamItem::Heartbeat(result)] = items.as_slice() else {
        panic!("one heartbeat was expected, not {items:?}");
    };
    assert_eq!((result.as_of, result.not_renewed.len()), (2, 0));
}

/// Goal: with a store that works, a heartbeat also renews a lock whose own change is not committed yet.
#[tokio::test(start_paused = true)]
async fn a_heartbeat_waits_briefly_for_a_commit() {
    let server = start_service().await;
    let mut session = server.service.session(closed_by_client());
    session.lock(StreamKind::Session, 1, request("k", "a", 1));
    let token = server.get("k").await.holders.first().expect("it is granted").token;
    available_items(&mut session);

    server.faults.hold_all_commits();
    let longer = Renew {
        key: "k".into(),
        owner: "a".into(),
        token,
        ttl: Some(Duration::from_secs(90)),
        ..Renew::default()
    };
    let mut renewal = pin!(server.service.renew_leases(vec![longer]));
    assert!(poll_once(renewal.as_mut()).is_pending());
    session.heartbeat();
    session.renew_next(1);
    tokio::time::advance(Duration::from_millis(50)).await;
    assert!(available_items(&mut session).is_empty());

    server.faults.release_all_commits();
    renewal.await.expect("it is committed");
    let items = available_items(&mut session);
    let [StreamItem::Heartbeat(result)] = items.as_slice() else {
        panic!("one heartbeat was expected, not {items:?}");
    };
    assert!(result.not_renewed.is_empty());
}

/// Goal: the replies that are prepared for a client have a limited size, whatever it reads.
#[tokio::test(start_paused = true)]
async fn a_session_prepares_a_limited_amount_of_replies() {
    let server = start_service().await;
    let mut session = server.service.session(closed_by_client());
    let mut reads = 0;
    while !session.is_full_of_reads() {
        session.get(1, "k", 0, "a");
        reads += 1;
    }
    assert_eq!(reads, 1_000);
    assert_eq!(available_items(&mut session).len(), reads);
    assert!(!session.is_full_of_reads());
    session.list(1, "".into(), None, 1, 0);
    assert!(session.is_full_of_reads(), "a page is prepared on its own");
}

/// A shutdown notifies all streams. Waiting requests end at once, and holders can unlock until shortly before the end.
#[tokio::test(start_paused = true)]
async fn a_shutdown_notifies_all_streams() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    let token = next_grant(&mut holder).await.token;
    let mut waiter = server.lock("k", "b", 2).await;
    assert!(matches!(next_event(&mut waiter).await, Event::Queued(_)));
    let mut shutdown = pin!(server.service.shutdown(Duration::from_secs(10)));
    assert!(poll_once(shutdown.as_mut()).is_pending());
    assert!(next_draining(&mut waiter).await <= Duration::from_secs(10));
    assert_eq!(
        waiter.next().await,
        Some(Err(ApiError::Draining.with_unknown_outcome()))
    );
    assert_eq!(waiter.next().await, None);
    drop(waiter);
    next_draining(&mut holder).await;
    let refused = server.service.lock(request("new", "c", 3), closed_by_client()).await;
    assert_eq!(refused.err(), Some(ApiError::Draining));
    assert_eq!(
        server.service.try_lock(request("new", "c", 3)).await,
        Err(ApiError::Draining)
    );
    assert_eq!(
        server.service.ready(),
        Err(vec!["the server is shutting down".to_owned()])
    );
    assert_eq!(
        server.unlock("k", "a", token).await,
        Ok(UnlockReply::Released(Released::default()))
    );
    assert_eq!(next_event(&mut holder).await, Event::Unlocked);
    let began = tokio::time::Instant::now();
    drop(holder);
    shutdown.await;
    assert!(
        began.elapsed() < Duration::from_secs(1),
        "the shutdown ends after the last stream"
    );
    assert_eq!(server.unlock("k", "a", token).await, Err(ApiError::Draining));
}

/// An open stream and a commit without a result do not delay the shutdown beyond its timeout.
#[tokio::test(start_paused = true)]
async fn a_shutdown_ends_within_its_timeout() {
    let server = start_service().await;
    let mut holder = server.lock("k", "a", 1).await;
    next_grant(&mut holder).await;
    let other = server.key_of_other_shard("k");
    server.faults.hold_commits(server.shard_of(&other));
    let mut stuck = pin!(server.service.try_lock(request(&other, "b", 2)));
    assert!(poll_once(stuck.as_mut()).is_pending());
    let mut watch = server.service.open_watch("".into()).expect("the server runs");
    let began = tokio::time::Instant::now();
    server.service.shutdown(Duration::from_secs(10)).await;
    let took = began.elapsed();
    assert!(took <= Duration::from_millis(10_010), "{took:?}");
    assert_eq!(stuck.await, Err(ApiError::StoreUnavailable));
    next_draining(&mut holder).await;
    assert_eq!(
        holder.next().await,
        Some(Err(ApiError::Draining.with_unknown_outcome()))
    );
    loop {
        match watch.next().await {
            Some(Ok(_)) => {}
            other => break assert_eq!(other, Some(Err(ApiError::Draining))),
        }
    }
}

/// Unread updates of a ticket replace each other, so that the event queue of a slow client stays small.
#[tokio::test(start_paused = true)]
async fn unread_updates_replace_each_other() {
    let server = start_service().await;
    let mut options = request("k", "a", 1);
    options.events = EventOptions {
        queue_updates: true,
        contended: true,
        expiring: true,
    };
    let mut holder = server
        .service
        .lock(options, closed_by_client())
        .await
        .expect("accepted");
    for round in 0..50 {
        let waiter = server.lock("k", "b", 0).await;
        tokio::time::advance(Duration::from_secs(2)).await;
        tokio::task::yield_now().await;
        drop(waiter);
        assert_eq!(server.get("k").await.waiters_total, 0, "round {round}");
    }
    server.service.shutdown(Duration::ZERO).await;
    let mut items = 0;
    while holder.next().await.is_some() {
        items += 1;
    }
    assert!(items <= 6, "{items} items");
}

/// If the connection of a client is silent, the server keeps the lease that it has promised. If the client closes the stream, the
/// lock is released.
#[tokio::test(start_paused = true)]
async fn only_an_unreachable_client_keeps_its_lease() {
    let server = start_service().await;
    let silent: DetachProbe = Arc::new(|| DetachCause::Unreachable);
    let mut stream = server
        .service
        .lock(request("silent", "a", 1), silent)
        .await
        .expect("accepted");
    server.renew("silent", "a", next_grant(&mut stream).await.token).await;
    drop(stream);
    assert_eq!(server.get("silent").await.holders.len(), 1);
    let mut stream = server.lock("ended", "a", 2).await;
    server.renew("ended", "a", next_grant(&mut stream).await.token).await;
    drop(stream);
    assert!(server.get("ended").await.holders.is_empty());
}
