//! Goal: a holder learns all its members, and a key is only called free if a request would be granted.

#![expect(clippy::indexing_slicing, reason = "tests")]

use serde_json::json;
use test_support::calls::{proto_duration, request};
use test_support::test_session::TestSession;
use ticketlock_core::control::{MEMBERS_MAX, POOL_TEXT_BYTES_MAX};
use ticketlock_proto::v1;
use ticketlock_proto::v1::Availability;
use ticketlock_proto::v1::OutcomeStatus::Success;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;

use super::{freeze, pool, reason_of};
use crate::access::with_token;
use crate::site::{Site, members, unlock_with};

/// Checks the availability of a key in all reads, and that a try agrees with it.
async fn check_availability(site: &Site, key: &str, expected: Availability) {
    let info = site.get(key).await;
    assert_eq!(info.availability(), expected);
    let request = v1::GetKeyReportRequest { key: key.into() };
    let report = site.operator().await.get_key_report(request).await.expect("answered");
    assert_eq!(report.into_inner().summary.expect("a summary").availability(), expected);
    let mut attempt = v1::TryLockRequest {
        key: key.into(),
        owner: "probe".into(),
        ..Default::default()
    };
    if info.has_pool {
        attempt.set_mode(v1::LockMode::Permits);
        attempt.permits = 1;
        let request = v1::GetPoolRequest {
            key: key.into(),
            offset: 0,
        };
        let response = site.control().await.get_pool(request).await.expect("answered");
        let pool = response.into_inner().pool.expect("a pool");
        assert_eq!(pool.availability(), expected);
        assert_eq!(pool.available_total > 0, expected == Availability::Free);
    }
    let tried = site.locks().await.try_lock(attempt).await.expect("answered");
    match tried.into_inner().result.expect("a result") {
        v1::try_lock_response::Result::Granted(grant) => {
            assert_eq!(expected, Availability::Free);
            site.unlock(unlock_with(key, &grant, Success)).await;
        }
        v1::try_lock_response::Result::Refused(_) => assert_ne!(expected, Availability::Free),
    }
}

#[tokio::test]
async fn a_refused_reservation_names_its_own_field() {
    let site = Site::start("");
    site.control().await.set_pool(pool("ci", 2)).await.expect("set");
    for (key, expected) in [
        ("ci", "permits: expected at most 2 (the pool's size), got 3"),
        ("ic", "permits: unknown pool"),
    ] {
        let reservation = v1::HoldRequest {
            key: key.into(),
            permits: 3,
            duration: proto_duration(60, 0),
            reason: "demo".into(),
            ..Default::default()
        };
        let status = site.operator().await.hold(reservation).await.expect_err("refused");
        assert!(status.message().contains(expected), "{status:?}");
    }
}

#[tokio::test]
async fn a_holder_has_one_member_for_each_permit() {
    let site = Site::start("");
    let definition = pool("ci", 5);
    site.control().await.set_pool(definition.clone()).await.expect("set");
    let lasting = |owner| v1::LockRequest {
        on_disconnect: v1::OnDisconnect::Lease.into(),
        ttl: proto_duration(3_600, 0),
        ..members("ci", owner, 2)
    };
    let (_stream, of_ann) = site.acquire(lasting("ann")).await;
    assert_eq!(of_ann.members, definition.members[..2]);
    assert_eq!(of_ann.member, of_ann.members[0]);
    let mut session = TestSession::open(&mut site.locks().await, "bob", 1).await;
    session.send_calls([(1, v1::session_call::Call::Lock(lasting("bob")))]);
    let (_, of_bob) = session.next_grant(1).await;
    assert_eq!(of_bob.members, definition.members[2..4]);

    let site = site.restart();
    let mut held = Vec::from_iter(
        site.get("ci")
            .await
            .holders
            .into_iter()
            .flat_map(|holder| holder.members),
    );
    held.sort();
    assert_eq!(held, definition.members[..4]);
    let (_stream, of_eve) = site.acquire(members("ci", "eve", 1)).await;
    assert_eq!(of_eve.members, definition.members[4..]);
    site.unlock(unlock_with("ci", &of_ann, Success)).await;
    let run = site.history("ci", |_| {}).await.events.remove(0).run;
    assert_eq!(run.expect("a run").members, of_ann.members);
}

#[tokio::test]
async fn a_key_is_free_if_a_request_would_be_granted() {
    let site = Site::start("");
    check_availability(&site, "key", Availability::Free).await;
    let mut delayed = request("key", "ann");
    delayed.min_hold = proto_duration(600, 0);
    let (_stream, grant) = site.acquire(delayed).await;
    check_availability(&site, "key", Availability::Held).await;
    site.unlock(unlock_with("key", &grant, Success)).await;
    check_availability(&site, "key", Availability::LockDelay).await;
    site.control().await.freeze(freeze("frozen")).await.expect("frozen");
    check_availability(&site, "frozen", Availability::Frozen).await;
}

#[tokio::test]
async fn a_pool_is_free_if_a_request_would_be_granted() {
    let site = Site::start("");
    let mut control = site.control().await;
    for key in ["busy", "out"] {
        control.set_pool(pool(key, 2)).await.expect("set");
    }
    let _holder = site.acquire(members("busy", "ann", 1)).await;
    check_availability(&site, "busy", Availability::Free).await;
    let _waiter = site.enqueue(members("busy", "bob", 2)).await;
    check_availability(&site, "busy", Availability::Waiters).await;

    for member in pool("out", 2).members {
        let take_out = v1::SetMemberRequest {
            key: "out".into(),
            member,
            is_out: Some(true),
            reason: "broken".into(),
            by: "eve".into(),
            expected_version: None,
        };
        control.set_member(take_out).await.expect("taken out");
    }
    check_availability(&site, "out", Availability::TooFewMembers).await;
    control.set_pool(pool("out", 1)).await.expect("set");
    let site = site.restart();
    site.control().await.set_pool(pool("out", 2)).await.expect("set");
    check_availability(&site, "out", Availability::TooFewMembers).await;
}

/// Goal: a conditional change applies only to the version of the pool that the caller has seen, even after a restart.
#[tokio::test]
async fn a_conditional_change_overwrites_nothing() {
    let site = Site::start("");
    let set = |members, version| v1::SetPoolRequest {
        expected_version: Some(version),
        ..pool("gpu", members)
    };
    let take_out = |version| v1::SetMemberRequest {
        key: "gpu".into(),
        member: pool("gpu", 1).members.remove(0),
        is_out: Some(true),
        reason: "broken".into(),
        expected_version: Some(version),
        ..Default::default()
    };
    let remove = |version| v1::RemovePoolRequest {
        key: "gpu".into(),
        expected_version: Some(version),
        ..Default::default()
    };

    let created = site.control().await.set_pool(set(2, 0)).await.expect("created");
    let seen = created.into_inner().pool.expect("a pool").version;
    let site = site.restart();
    let mut control = site.control().await;
    assert_eq!(reason_of(control.set_pool(set(3, 0)).await), "POOL_CHANGED");
    control.set_member(take_out(seen)).await.expect("taken out");

    assert_eq!(reason_of(control.set_pool(set(3, seen)).await), "POOL_CHANGED");
    assert_eq!(reason_of(control.set_member(take_out(seen)).await), "POOL_CHANGED");
    assert_eq!(reason_of(control.remove_pool(remove(seen)).await), "POOL_CHANGED");

    let read = v1::GetPoolRequest {
        key: "gpu".into(),
        offset: 0,
    };
    let present = control
        .get_pool(read)
        .await
        .expect("read")
        .into_inner()
        .pool
        .expect("a pool");
    assert_eq!((present.capacity, present.out_total), (2, 1));
    control.remove_pool(remove(present.version)).await.expect("removed");
}

/// Goal: after one team has used all members of the server, another one can still define the largest pool, also over HTTP.
#[tokio::test]
async fn an_identity_with_few_pools_can_always_add_one() {
    let site = Site::with_tokens("store = 'memory:'\nshards = 1");
    let mut control = ControlServiceClient::new(site.channel().await);
    for number in 0..20 {
        let request = v1::SetPoolRequest {
            key: format!("team/{number}"),
            capacity: 10_000,
            ..Default::default()
        };
        control.set_pool(with_token(Some("team"), request)).await.expect("set");
    }
    let one_more = |identity| with_token(Some(identity), pool("more", 1));
    assert_eq!(
        reason_of(control.set_pool(one_more("team")).await),
        "TOO_MANY_DEFINITIONS"
    );

    let width = POOL_TEXT_BYTES_MAX / MEMBERS_MAX;
    let names = Vec::from_iter((0..MEMBERS_MAX).map(|number| format!("{number:0width$}")));
    let body = format!("{:#}", json!({ "key": "largest", "members": names }));
    let (status, response) = site.post("ops", "/v1/set-pool", &body).await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(response["pool"]["capacity"], MEMBERS_MAX);
    assert_eq!(
        reason_of(control.set_pool(one_more("ops")).await),
        "TOO_MANY_DEFINITIONS"
    );
}
