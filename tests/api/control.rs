//! Tests of `ControlService`: what streams see, its limits, and its audit records. `tests/python/operations/test_operators.py` has its permissions.

mod failed_commits;
mod freezes;
mod pools;
mod reads;

use test_support::calls::{self, expect_error, granted, lock, request};
use test_support::server::{config, start_server};
use ticketlock::internals::config::AdminAccess;
use ticketlock::internals::status::ErrorReason;
use ticketlock_core::sharding::ShardCount;
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;

pub fn freeze(prefix: &str) -> v1::FreezeRequest {
    v1::FreezeRequest {
        prefix: Some(prefix.into()),
        duration: Some(prost_types::Duration {
            seconds: 3600,
            nanos: 0,
        }),
        reason: "release".into(),
        by: "ann".into(),
        ..v1::FreezeRequest::default()
    }
}

pub fn pool(key: &str, members: usize) -> v1::SetPoolRequest {
    v1::SetPoolRequest {
        key: key.into(),
        members: (0..members).map(|it| format!("device-{it:040}")).collect(),
        ..v1::SetPoolRequest::default()
    }
}

fn reason_of<T: std::fmt::Debug>(result: Result<T, tonic::Status>) -> String {
    let status = result.expect_err("a refusal");
    let reason = status
        .metadata()
        .get("ticketlock-reason")
        .and_then(|it| it.to_str().ok());
    reason.unwrap_or_default().to_owned()
}

/// Goal: a stream and a try learn the freeze and their member, and each change is in the audit log.
#[tokio::test]
async fn clients_see_freezes_and_members() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("audit");
    let server = start_server(config(|it| {
        (it.admin, it.audit_log) = (AdminAccess::AllClients, Some(path.clone()))
    }))
    .await;
    let (mut locks, mut control) = (server.locks().await, ControlServiceClient::new(server.channel().await));
    control.set_pool(pool("ci/k", 2)).await.expect("set");
    let frozen = control.freeze(freeze("ci/")).await.expect("frozen").into_inner().freeze;
    let (mut waiting, mut trying) = (request("ci/k", "a"), v1::TryLockRequest::default());
    (waiting.mode, waiting.permits) = (v1::LockMode::Permits.into(), 1);
    (trying.key, trying.owner, trying.mode, trying.permits) = ("ci/k".into(), "b".into(), waiting.mode, 1);
    let tried = locks
        .try_lock(trying.clone())
        .await
        .expect("answered")
        .into_inner()
        .result;
    assert!(
        matches!(tried, Some(v1::try_lock_response::Result::Refused(it)) if it.freeze.as_deref() == frozen.as_ref())
    );
    let mut stream = lock(&mut locks, waiting).await.expect("in the queue");
    let first = stream.message().await.expect("open").expect("an event");
    assert!(matches!(first.event, Some(v1::lock_response::Event::Queued(it)) if it.reason() == v1::WaitReason::Frozen));
    assert_eq!(first.wait_details.and_then(|it| it.freeze), frozen);
    let mut thaw = v1::ThawRequest::default();
    expect_error(control.thaw(thaw.clone()).await, ErrorReason::InvalidPrefix);
    thaw.prefix = Some("ci/".into());
    thaw.id = frozen.map(|it| it.id);
    assert!(control.thaw(thaw).await.expect("answered").into_inner().thawed);
    assert!(granted(&mut stream).await.member.ends_with('0'));
    let tried = locks.try_lock(trying).await.expect("answered").into_inner().result;
    assert!(matches!(tried, Some(v1::try_lock_response::Result::Granted(it)) if it.member.ends_with('1')));
    let mut next = lock(&mut locks, request("ci/k", "c")).await.expect("in the queue");
    let (key, ticket) = ("ci/k".to_owned(), calls::queued(&mut next).await.ticket);
    let promote = v1::PromoteRequest {
        skip_overtaken: false,
        key,
        ticket,
        reason: "hotfix".into(),
        by: "bob".into(),
    };
    assert!(!control.promote(promote).await.expect("answered").into_inner().is_held);
    let log = std::fs::read_to_string(&path).expect("written");
    for text in [
        "\"SetPool\"",
        "\"Freeze\"",
        "\"Thaw\"",
        "\"Promote\"",
        "\"by\":\"ann\"",
        "\"reason\":\"hotfix\"",
    ] {
        assert!(log.contains(text), "{text} is missing in {log}");
    }
}

/// Goal: each limit can be reached, all that is defined can be read in pages, and one more is refused.
#[tokio::test]
async fn the_limits_hold() {
    let server = start_server(config(|it| {
        (it.admin, it.shards) = (AdminAccess::AllClients, ShardCount::ONE)
    }))
    .await;
    let mut control = ControlServiceClient::new(server.channel().await);
    for number in 0..1_000 {
        control.freeze(freeze(&format!("f/{number}"))).await.expect("frozen");
    }
    assert_eq!(reason_of(control.freeze(freeze("more")).await), "TOO_MANY_DEFINITIONS");
    control.freeze(freeze("f/1")).await.expect("replaced");
    assert_eq!(reason_of(control.set_pool(pool("p", 10_001)).await), "INVALID_POOL");
    for number in 0..20 {
        control
            .set_pool(pool(&format!("p/{number}"), 10_000))
            .await
            .expect("set");
    }
    assert_eq!(
        reason_of(control.set_pool(pool("more", 1)).await),
        "TOO_MANY_DEFINITIONS"
    );
    let client = ticketlock_client::Client::connect(format!("http://{}", server.address))
        .await
        .expect("connects");
    assert_eq!(client.freezes("f/").await.expect("listed").0.len(), 1_000);
    assert_eq!(client.pools("p/1").await.expect("listed").0.len(), 11);
    assert_eq!(
        client.pool("p/1").await.expect("read").map(|it| it.members.len()),
        Some(10_000)
    );
}
