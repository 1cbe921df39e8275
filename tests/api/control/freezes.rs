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

#[tokio::test]
async fn a_replaced_freeze_is_named_or_kept() {
    let site = Site::start("");
    let mut control = site.control().await;
    let mut of_ann = freeze("deploy/");
    of_ann.no_replace = true;
    let first = control.freeze(of_ann.clone()).await.expect("frozen").into_inner();
    assert_eq!(first.replaced, None);
    let repeated = control.freeze(of_ann.clone()).await.expect("a retry").into_inner();

    let mut of_bob = of_ann;
    of_bob.by = "bob".into();
    of_bob.duration = proto_duration(60, 0);
    let status = control.freeze(of_bob.clone()).await.expect_err("refused");
    assert_eq!(code_and_reason(&status), (Code::AlreadyExists, "ALREADY_FROZEN".into()));
    assert!(status.message().starts_with("ann has already frozen"), "{status}");

    of_bob.no_replace = false;
    of_bob.shorten = true;
    let second = control.freeze(of_bob).await.expect("frozen").into_inner();
    assert_eq!(second.replaced, repeated.freeze);
    let records = site.audited("Freeze");
    assert_eq!(records[2]["result"]["error"], "ALREADY_FROZEN");
    assert_eq!(records[3]["result"]["replaced"]["by"], "ann");
    assert_eq!(records[3]["result"]["replaced"]["reason"], "release");
}

#[tokio::test]
async fn a_freeze_is_only_shortened_on_request() {
    let site = Site::start("");
    let mut control = site.control().await;
    let lasting = |seconds, reason: &str| v1::FreezeRequest {
        duration: proto_duration(seconds, 0),
        reason: reason.into(),
        ..freeze("deploy/")
    };
    let end_of = |freeze: Option<v1::Freeze>| freeze.and_then(|freeze| freeze.until).expect("a freeze").seconds;
    control.freeze(lasting(3_600, "release")).await.expect("frozen");

    for reason in ["release", "maintenance"] {
        let status = control.freeze(lasting(60, reason)).await.expect_err("rejected");
        let expected = (Code::FailedPrecondition, "WOULD_SHORTEN_FREEZE".into());
        assert_eq!(code_and_reason(&status), expected);
    }

    // A request for the same expiry can arrive a little early. It changes the reason, and shortens nothing.
    let renamed = control
        .freeze(lasting(3_599, "audit"))
        .await
        .expect("frozen")
        .into_inner();
    assert_eq!(renamed.replaced.as_ref().expect("replaced").reason, "release");
    let end = end_of(renamed.freeze);
    assert!(end >= end_of(renamed.replaced));

    let mut shorter = lasting(60, "maintenance");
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
