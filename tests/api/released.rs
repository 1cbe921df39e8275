//! Goal: an application can serve locks with the functions in the files `released.rs`, which the server does not use.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use test_support::calls::{request, unlock};
use test_support::server::{config, start_server};
use ticketlock::access::Caller;
use ticketlock::grpc::audit::AuditLog;
use ticketlock::grpc::{requests, responses, session_responses};
use ticketlock::service::{CallReply, DetachProbe, LockItem, ServiceError, Session, SessionItem};
use ticketlock::status::{ErrorReason, Failure};
use ticketlock_core::command::{ForceReply, Renew, TryReply, UnlockReply};
use ticketlock_core::output::Event;
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{DetachCause, Mode, RefusedReason, Token};
use ticketlock_proto::v1;

const BYTES_MAX: usize = 10_000;

fn probe() -> DetachProbe {
    Arc::new(|| DetachCause::Closed)
}

fn attempt(owner: &str) -> v1::TryLockRequest {
    v1::TryLockRequest {
        key: "k".into(),
        owner: owner.into(),
        ..Default::default()
    }
}

/// Returns the last of the next items of a session.
async fn latest_item(session: &mut Session) -> SessionItem {
    let mut items = Vec::new();
    poll_fn(|context| session.poll_items(context, &mut items))
        .await
        .expect("open");
    let (_call, item) = items.pop().expect("an item");
    item
}

#[tokio::test]
async fn a_lock_is_tried_read_renewed_and_unlocked() {
    let server = start_server(config(|config| {
        config.shards = ShardCount::new(1).expect("a power of two")
    }))
    .await;
    let service = &server.service;
    let limits = service.limits();
    assert_eq!(service.check_active(), Ok(()));

    let try_as = |owner| service.try_lock(requests::try_lock_request(attempt(owner), &limits).expect("valid"));
    let Ok(TryReply::Granted(grant)) = try_as("ann").await else {
        panic!("a grant was expected")
    };
    let token = Token(responses::granted(grant).fencing_token);
    let Ok(TryReply::Refused { reason, obstacle }) = try_as("bob").await else {
        panic!("a refusal was expected")
    };
    let refused = responses::refused(reason, obstacle, &Caller::default());
    assert_eq!(refused.reason(), v1::RefusedReason::WouldWait);

    assert!(service.get("k", 0, Some("ann")).await.expect("read").is_held_by_caller);
    assert!(service.check_token("k", token).await.expect("read").holder.is_some());
    assert_eq!(service.list("", None, 10, 0).await.expect("read").len(), 1);
    let mut watch = service.watch("".into()).expect("open");
    let first = watch.next().await.expect("an event").expect("no error");
    let first = responses::watch_response(first, BYTES_MAX).event;
    assert!(matches!(first, Some(v1::watch_locks_response::Event::Snapshot(info)) if info.key == "k"));

    let ttl = Some(Duration::from_secs(600));
    let renew = Renew {
        key: "k".into(),
        owner: "ann".into(),
        token,
        ttl,
    };
    assert_eq!(service.renew(vec![renew]).await, Ok(vec![ttl]));

    let release = requests::unlock_request(unlock("k", "ann", token.0), &limits).expect("valid");
    assert_eq!(service.unlock(release).await, Ok(UnlockReply::Released { claims: 0 }));
    let past = service.history(None, "".into(), 10).await.expect("read");
    assert_eq!(responses::history(past, BYTES_MAX).events.len(), 1);
}

#[tokio::test]
async fn a_wait_is_explained_and_ended_by_an_operator() {
    let server = start_server(config(|_| {})).await;
    let service = &server.service;
    let limits = service.limits();
    let lock_as = |owner| {
        service.lock(
            requests::lock_request(request("k", owner), &limits).expect("valid"),
            probe(),
        )
    };

    let mut holder = lock_as("ann").await.expect("accepted");
    let first = holder.next().await.expect("an item").expect("no error");
    let Some(v1::lock_response::Event::Granted(grant)) = responses::lock_event(first, &Caller::default()) else {
        panic!("a grant was expected")
    };
    let mut waiter = lock_as("bob").await.expect("accepted");
    let Some(Ok(LockItem::Event {
        ticket,
        event: Event::Queued(place),
    })) = waiter.next().await
    else {
        panic!("a wait was expected")
    };
    assert_eq!(responses::queued(ticket, &place).reason(), v1::WaitReason::Held);

    assert_eq!(service.most_contended("", 10).await, Ok(vec!["k".into()]));
    let explanation = service.explain_wait("k", |_| true).await.expect("read");
    let explanation = responses::explanation(explanation, BYTES_MAX);
    let key = explanation.steps[0].lock.as_ref().expect("a key");
    assert_eq!(key.holders[0].owner, "ann");
    assert_eq!(key.availability(), v1::Availability::Unspecified);

    let cancelled = service.cancel_ticket("k".into(), ticket, "eve".into(), "stuck".into());
    assert_eq!(cancelled.await, Ok(Some("bob".into())));
    let token = Token(grant.fencing_token);
    let revoked = service.force_unlock("k".into(), token, "eve".into(), "stuck".into(), Duration::ZERO);
    assert_eq!(revoked.await, Ok(ForceReply::Revoked { owner: "ann".into() }));
}

#[tokio::test]
async fn a_session_returns_the_released_items() {
    let server = start_server(config(|_| {})).await;
    let limits = server.service.limits();
    let mut session = server.service.session(probe());
    assert!(!session.is_busy());

    let lock = requests::lock_request_for("ann".into(), request("k", ""), &limits);
    session.lock(1, lock.expect("valid"));
    let SessionItem::Lock { ticket, event, .. } = latest_item(&mut session).await else {
        panic!("an event was expected")
    };
    let event = session_responses::lock_event(ticket, event, &Caller::default());
    let Some(v1::session_event::Event::Granted(grant)) = event else {
        panic!("a grant was expected")
    };

    session.get(2, "k", 0, "ann");
    let item = latest_item(&mut session).await;
    assert!(matches!(item, SessionItem::Reply(CallReply::Get(Ok(read))) if read.0.is_held_by_caller));
    session.list(3, "".into(), None, 5, 0);
    let item = latest_item(&mut session).await;
    assert!(matches!(item, SessionItem::Reply(CallReply::List(5, Ok(keys), _)) if keys.len() == 1));

    let release = requests::unlock_request_for("ann".into(), unlock("k", "", grant.fencing_token), &limits);
    session.unlock(4, release.expect("valid"));
    let item = latest_item(&mut session).await;
    assert!(matches!(
        item,
        SessionItem::Reply(CallReply::Unlock(Ok(UnlockReply::Released { .. })))
    ));
}

#[tokio::test]
async fn a_failure_is_sent_counted_and_audited() {
    let failure = Failure::from(ServiceError::NotActive("http://other".into()));
    let sent = session_responses::session_error(failure.clone());
    assert_eq!(
        sent.message,
        "this server is a standby; the active server is http://other"
    );
    assert_eq!(sent.metadata["active_server"], "http://other");

    let server = start_server(config(|_| {})).await;
    server.telemetry.log_refusal("ann", &sent.reason, &sent.message);
    server.telemetry.count_failure(ErrorReason::NotActive);
    server
        .telemetry
        .count_refusal(Mode::Exclusive, RefusedReason::WouldWait);
    let metrics = server.telemetry.render(&server.service);
    assert!(metrics.contains(r#""NOT_ACTIVE"} 1"#), "{metrics}");
    assert!(metrics.contains(r#""would_wait"} 1"#), "{metrics}");

    let file = tempfile::NamedTempFile::new().expect("a file");
    let log = AuditLog::open(Some(file.path())).expect("writable");
    let operation = log.start_for("ann", "Drain", serde_json::json!({})).expect("written");
    assert_eq!(operation.end(Err(failure.clone()), |()| "done".into()), Err(failure));
    let records = std::fs::read_to_string(file.path()).expect("readable");
    assert!(records.contains(r#""error":"NOT_ACTIVE""#), "{records}");
}
