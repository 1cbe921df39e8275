//! Goal: freezes, thaws and promotions say what they have done.

#![expect(clippy::indexing_slicing, reason = "tests")]

use test_support::calls::{code_and_reason, granted, proto_duration, queued, request};
use ticketlock_proto::v1;
use ticketlock_proto::v1::OutcomeStatus::Success;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;
use tonic::Code;

use super::{freeze, pool, reason_of};
use crate::access::with_token;
use crate::site::{Site, recorded, refused, within};

fn thaw(prefix: &str) -> v1::ThawRequest {
    v1::ThawRequest {
        prefix: Some(prefix.into()),
        by: "ann".into(),
        ..Default::default()
    }
}

fn promote(key: &str, ticket: u64, skip_overtaken: bool) -> v1::PromoteRequest {
    v1::PromoteRequest {
        key: key.into(),
        ticket,
        reason: "hotfix".into(),
        by: "eve".into(),
        skip_overtaken,
    }
}

fn freeze_by(by: &str, reason: &str, seconds: i64) -> v1::FreezeRequest {
    v1::FreezeRequest {
        by: by.into(),
        reason: reason.into(),
        duration: proto_duration(seconds, 0),
        ..freeze("deploy/")
    }
}

async fn listed(site: &Site) -> Vec<v1::Freeze> {
    let response = site
        .control()
        .await
        .list_freezes(v1::ListFreezesRequest::default())
        .await;
    response.expect("listed").into_inner().freezes
}

#[tokio::test]
async fn only_the_same_operator_and_reason_update_a_freeze() {
    let site = Site::start("");
    let mut control = site.control().await;
    let mut set = async |by, reason, seconds| {
        let response = control.freeze(freeze_by(by, reason, seconds)).await;
        response.expect("frozen").into_inner()
    };

    let first = set("ann", "release", 600).await;
    let of_bob = set("bob", "release", 60).await;
    assert_eq!(of_bob.replaced, None);
    assert_eq!(of_bob.others, Vec::from_iter(first.freeze.clone()));
    let other_reason = set("ann", "incident", 900).await;
    let updated = set("ann", "release", 3_600).await;
    assert_eq!(updated.replaced, first.freeze);
    assert_eq!(site.audited("Freeze")[3]["result"]["replaced"]["reason"], "release");

    let expected = [updated, other_reason, of_bob].map(|response| response.freeze.expect("a freeze"));
    assert_eq!(expected[0].id, first.freeze.expect("a freeze").id);
    assert_eq!(listed(&site).await, expected);
    assert_eq!(listed(&site.restart()).await, expected);
}

#[tokio::test]
async fn no_replace_is_rejected() {
    let site = Site::start("");
    let mut guarded = freeze("deploy/");
    guarded.no_replace = true;
    let status = site.control().await.freeze(guarded).await.expect_err("rejected");
    assert_eq!(
        code_and_reason(&status),
        (Code::InvalidArgument, "INVALID_FREEZE".into())
    );
    assert_eq!(listed(&site).await, []);
}

#[tokio::test]
async fn a_thaw_needs_an_id_unless_the_caller_has_exactly_one_freeze() {
    let site = Site::start("");
    let mut control = site.control().await;
    for (by, reason, seconds) in [("ann", "release", 900), ("ann", "audit", 600), ("bob", "incident", 300)] {
        control.freeze(freeze_by(by, reason, seconds)).await.expect("frozen");
    }
    let all = listed(&site).await;
    let _waiter = site.enqueue(request("deploy/web", "ci")).await;
    let thaw_as = |by: &str, id: Option<&str>| v1::ThawRequest {
        by: by.into(),
        id: id.map(Into::into),
        ..thaw("deploy/")
    };

    for by in ["ann", "eve"] {
        let status = control.thaw(thaw_as(by, None)).await.expect_err("rejected");
        let expected = (Code::FailedPrecondition, "FREEZE_ID_REQUIRED".into());
        assert_eq!(code_and_reason(&status), expected);
        for freeze in &all {
            let entry = format!("ID {} by {}", freeze.id, freeze.by);
            assert!(status.message().contains(&entry), "{status}");
        }
    }
    for id in ["", "release"] {
        assert_eq!(
            reason_of(control.thaw(thaw_as("bob", Some(id))).await),
            "INVALID_FREEZE"
        );
    }
    let unknown = control.thaw(thaw_as("bob", Some("000000000000"))).await;
    assert!(!unknown.expect("answered").get_ref().thawed);
    // Permissions apply to the prefix, so an ID must not reach beyond it.
    let mut narrower = thaw_as("bob", Some(&all[0].id));
    narrower.prefix = Some("deploy/web".into());
    assert!(!control.thaw(narrower).await.expect("answered").get_ref().thawed);
    assert_eq!(listed(&site).await, all);

    let requests = [
        thaw_as("eve", Some(&all[0].id)),
        thaw_as("ann", None),
        thaw_as("bob", None),
    ];
    for (position, request) in requests.into_iter().enumerate() {
        let thawed = control.thaw(request).await.expect("thawed").into_inner();
        assert_eq!(thawed.ended, all[position..=position]);
        assert_eq!(thawed.remaining, all[position + 1..]);
        assert_eq!(thawed.waiters_total, u64::from(thawed.remaining.is_empty()));
    }
}

#[tokio::test]
async fn an_operator_is_the_same_on_the_socket_but_not_under_another_identity() {
    let site = Site::with_tokens("");
    let mut remote = ControlServiceClient::new(site.channel().await);
    let mut socket = site.control().await;

    remote
        .freeze(with_token(Some("ops"), freeze("k")))
        .await
        .expect("frozen");
    let of_team = remote.thaw(with_token(Some("team"), thaw("k"))).await;
    assert_eq!(reason_of(of_team), "FREEZE_ID_REQUIRED");
    assert!(socket.thaw(thaw("k")).await.expect("thawed").get_ref().thawed);

    // A 0.13.0 CLI has no IDs, so it passes the owner from the error.
    remote
        .freeze(with_token(Some("ops"), freeze("k")))
        .await
        .expect("frozen");
    let mut as_owner = thaw("k");
    as_owner.by = "ops/ann".into();
    let thawed = remote.thaw(with_token(Some("team"), as_owner)).await;
    assert!(thawed.expect("thawed").get_ref().thawed);
}

#[tokio::test]
async fn a_shortened_freeze_that_another_outlasts_is_an_error() {
    let site = Site::start("");
    let mut control = site.control().await;
    control.freeze(freeze_by("ann", "release", 600)).await.expect("frozen");
    control.freeze(freeze_by("bob", "audit", 3_600)).await.expect("frozen");

    let mut shorter = freeze_by("bob", "audit", 60);
    shorter.shorten = true;
    let status = control.freeze(shorter).await.expect_err("outlasted");
    assert_eq!(
        code_and_reason(&status),
        (Code::FailedPrecondition, "STILL_FROZEN".into())
    );
    assert!(status.message().contains("by ann"), "{status}");
    let longest_first = Vec::from_iter(listed(&site).await.into_iter().map(|it| it.by));
    assert_eq!(longest_first, ["ann", "bob"]);
}

#[tokio::test]
async fn the_freezes_of_the_same_keys_are_limited_and_fit_into_an_error() {
    let site = Site::start("shards = 2");
    let mut control = site.control().await;
    let numbered = |number| freeze_by("ann", &format!("{number}{}", "é".repeat(120)), 600);
    for number in 0..100 {
        control.freeze(numbered(number)).await.expect("frozen");
    }
    assert_eq!(reason_of(control.freeze(numbered(100)).await), "TOO_MANY_DEFINITIONS");
    control.freeze(numbered(0)).await.expect("updated");
    assert_eq!(reason_of(control.thaw(thaw("deploy/")).await), "FREEZE_ID_REQUIRED");
}

#[tokio::test]
async fn a_freeze_is_only_shortened_on_request() {
    let site = Site::start("");
    let mut control = site.control().await;
    let lasting = |seconds| freeze_by("ann", "release", seconds);
    let end_of = |freeze: Option<v1::Freeze>| freeze.and_then(|freeze| freeze.until).expect("a freeze").seconds;
    control.freeze(lasting(3_600)).await.expect("frozen");

    let status = control.freeze(lasting(60)).await.expect_err("rejected");
    let expected = (Code::FailedPrecondition, "WOULD_SHORTEN_FREEZE".into());
    assert_eq!(code_and_reason(&status), expected);

    // A request for the same expiry can arrive a little early. It shortens nothing.
    let repeated = control.freeze(lasting(3_599)).await.expect("frozen").into_inner();
    let end = end_of(repeated.freeze);
    assert!(end >= end_of(repeated.replaced));

    let mut shorter = lasting(60);
    shorter.shorten = true;
    let shortened = control.freeze(shorter.clone()).await.expect("shortened").into_inner();
    assert!(end_of(shortened.freeze) < end - 3_000);

    shorter.at_least = shorter.duration.take();
    assert_eq!(reason_of(control.freeze(shorter).await), "INVALID_TTL");
}

#[tokio::test]
async fn a_freeze_names_the_keys_that_it_covers() {
    let site = Site::start("permanent-prefixes = ['deploy/leader/', 'other/']");
    let mut control = site.control().await;
    site.run(recorded("deploy/webhooks", "ann"), Success).await;
    control.set_pool(pool("deploy/web/hosts", 2)).await.expect("set");
    let _outer = site.acquire(within(&[], "backup", "ann")).await;
    let _holder = site.acquire(request("deploy/web", "bob")).await;
    let (_inner, ticket) = site.enqueue(within(&["backup"], "deploy/web", "ann")).await;
    let mut covered_by = async |request| {
        let response = control.freeze(request).await.expect("frozen");
        response.into_inner().covered.expect("keys")
    };

    let nested = v1::NestedWait {
        key: "deploy/web".into(),
        ticket,
        owner: "ann".into(),
        held_key: "backup".into(),
    };
    let expected = v1::FrozenKeys {
        keys_total: 3,
        is_total_exact: true,
        longer_keys: vec!["deploy/webhooks".into()],
        permanent_prefixes: Vec::new(),
        held_keys: vec!["deploy/web".into()],
        nested_waits: vec![nested],
        promoted_keys: Vec::new(),
    };
    assert_eq!(covered_by(freeze("deploy/web")).await, expected);
    assert_eq!(
        covered_by(freeze("deploy/")).await.permanent_prefixes,
        ["deploy/leader/"]
    );
    assert_eq!(covered_by(freeze("deploy/*/prod")).await.keys_total, 0);
    let mut exact = freeze("deploy/web");
    exact.is_exact = true;
    assert_eq!(covered_by(exact).await.keys_total, 1);
}

#[tokio::test]
async fn a_thaw_counts_the_waiters_that_no_other_freeze_stops() {
    let site = Site::start("");
    let mut control = site.control().await;
    control.freeze(freeze("deploy/")).await.expect("frozen");
    control.freeze(freeze("deploy/db")).await.expect("frozen");
    let mut waiting = Vec::new();
    for key in ["deploy/web", "deploy/web", "deploy/api", "deploy/db"] {
        waiting.push(site.enqueue(request(key, "ann")).await);
    }
    assert_eq!(site.metric("ticketlock_freezes").await, 2.0);
    assert_eq!(site.metric("ticketlock_frozen_waiters").await, 4.0);
    let thawed = control.thaw(thaw("deploy/")).await.expect("thawed").into_inner();
    assert_eq!((thawed.waiters_total, thawed.keys_total), (3, 2));
    assert_eq!(thawed.remaining[0].prefix, "deploy/db");
    assert_eq!(site.metric("ticketlock_frozen_waiters").await, 1.0);
    let repeated = control.thaw(thaw("deploy/")).await.expect("answered").into_inner();
    assert_eq!((repeated.thawed, repeated.waiters_total), (false, 0));
}

#[tokio::test]
async fn a_promotion_names_or_skips_those_that_it_overtakes() {
    let site = Site::start("");
    let mut control = site.control().await;
    control.freeze(freeze("")).await.expect("frozen");
    for (key, skips) in [("named", false), ("skipped", true)] {
        let (mut older, _) = site.enqueue(request(key, "older")).await;
        let (mut hotfix, ticket) = site.enqueue(request(key, "hotfix")).await;
        let _newer = site.enqueue(request(key, "newer")).await;
        let response = control.promote(promote(key, ticket, skips)).await;
        let response = response.expect("promoted").into_inner();
        granted(&mut hotfix).await;
        assert_eq!(response.overtaken[0].owner, "older");
        assert_eq!(
            (response.overtaken_total, response.skipped_total),
            (1, u64::from(skips))
        );
        assert_eq!(site.get(key).await.waiters_total, 2 - u64::from(skips));
        if skips {
            assert_eq!(refused(&mut older).await.reason(), v1::RefusedReason::Revoked);
        }
    }
    assert_eq!(site.audited("Promote")[1]["result"]["skipped"], 1);
}

/// Goal: skipping needs the permission `cancel`, and the names of keys and owners need `inspect`.
#[tokio::test]
async fn freezes_and_promotions_respect_other_permissions() {
    let site = Site::with_tokens("");
    let mut control = ControlServiceClient::new(site.channel().await);
    let mut locks = site.locks().await;
    let mut streams = Vec::new();
    let mut ticket = 0;
    for owner in ["holder", "older", "hotfix"] {
        let response = locks.lock(with_token(Some("team"), request("webs", owner))).await;
        let mut stream = response.expect("accepted").into_inner();
        match owner {
            "holder" => drop(granted(&mut stream).await),
            _ => ticket = queued(&mut stream).await.ticket,
        }
        streams.push(stream);
    }
    let frozen = control.freeze(with_token(Some("blind"), freeze("web"))).await;
    let covered = frozen.expect("frozen").into_inner().covered.expect("keys");
    assert_eq!(covered.keys_total, 1);
    assert!(covered.held_keys.is_empty() && covered.longer_keys.is_empty());

    let promote_as = |identity, skips| with_token(Some(identity), promote("webs", ticket, skips));
    assert_eq!(
        reason_of(control.promote(promote_as("team", true)).await),
        "PERMISSION_DENIED"
    );
    assert_eq!(site.get("webs").await.promotions, []);
    let hidden = control.promote(promote_as("blind", false)).await.expect("promoted");
    assert_eq!(hidden.get_ref().overtaken[0].owner, "");
    assert_eq!(hidden.get_ref().lock, None);
    let thawed = control.thaw(with_token(Some("blind"), thaw("web"))).await;
    let thawed = thawed.expect("thawed").into_inner();
    assert_eq!(thawed.waiters_total, 1);
    assert_eq!(thawed.queues, []);

    let skipped = control.promote(promote_as("ops", true)).await.expect("promoted");
    assert_eq!(skipped.get_ref().skipped_total, 1);
}

#[tokio::test]
async fn an_identity_with_few_freezes_can_always_add_one() {
    let site = Site::with_tokens("store = 'memory:'\nshards = 1");
    let mut control = ControlServiceClient::new(site.channel().await);
    let mut freeze_as =
        async |identity, prefix: String| control.freeze(with_token(Some(identity), freeze(&prefix))).await;
    for number in 0..1_000 {
        freeze_as("team", format!("team/{number}")).await.expect("frozen");
    }
    assert_eq!(
        reason_of(freeze_as("team", "more".into()).await),
        "TOO_MANY_DEFINITIONS"
    );
    for number in 0..10 {
        freeze_as("ops", format!("ops/{number}")).await.expect("frozen");
    }
    assert_eq!(reason_of(freeze_as("ops", "more".into()).await), "TOO_MANY_DEFINITIONS");
    site.control()
        .await
        .freeze(freeze(""))
        .await
        .expect("the socket has room");
}
