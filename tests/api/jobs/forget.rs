//! Goal: a success is forgotten if an operator says so, or if a limit requires it, and never in silence.

#![expect(clippy::indexing_slicing, reason = "tests")]

use serde_json::json;
use test_support::calls::code_and_reason;
use test_support::wait::wait_until_async;
use ticketlock_proto::v1;
use ticketlock_proto::v1::OutcomeStatus::Success;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;
use tonic::Code;

use super::succeed_as;
use crate::access::with_token;
use crate::site::{Site, deployment, once};

fn forget(key: &str, once: Option<&str>, lower_to: Option<u64>) -> v1::ForgetRequest {
    v1::ForgetRequest {
        key: key.into(),
        once: once.map(Into::into),
        lower_to,
        reason: "a mistake".into(),
        by: "eve".into(),
    }
}

/// Returns the number of successful ids that a key remembers.
async fn ids(site: &Site, key: &str) -> u32 {
    site.get(key).await.jobs.map_or(0, |record| record.ids_total)
}

#[tokio::test]
async fn corrections_survive_a_restart() {
    let site = Site::start("");
    site.run(once("job", "ann", "monday"), Success).await;
    site.run(once("job", "ann", "tuesday"), Success).await;
    site.run(deployment("web", "ann", 4_200), Success).await;
    let mut control = site.control().await;
    for request in [forget("job", Some("monday"), None), forget("web", None, Some(42))] {
        let first = control.forget(request.clone()).await.expect("answered").into_inner();
        assert_eq!(first.corrected.as_ref().expect("a run").owner, "ann");
        assert_eq!(control.forget(request).await.expect("answered").into_inner(), first);
    }
    for unknown in [forget("job", Some("sunday"), None), forget("web", None, Some(50))] {
        let response = control.forget(unknown).await.expect("answered");
        assert_eq!(response.into_inner().corrected, None);
    }

    let site = site.restart();
    let run = site.history("web", |_| {}).await.events.remove(0).run.expect("a run");
    assert_eq!(run.sequence, Some(4_200));
    let correction = run.correction.expect("a correction");
    assert_eq!(
        (correction.by.as_str(), correction.reason.as_str()),
        ("eve", "a mistake")
    );
    assert_eq!(
        (correction.lowered_from, correction.lowered_to),
        (Some(4_200), Some(42))
    );
    let older = site.refusal(deployment("web", "bob", 41)).await;
    assert_eq!(older.winner.expect("a winner").sequence, Some(42));
    site.run(deployment("web", "bob", 43), Success).await;

    site.run(once("job", "bob", "monday"), Success).await;
    for id in ["monday", "tuesday"] {
        let refused = site.refusal(once("job", "bob", id)).await;
        assert_eq!(refused.reason(), v1::RefusedReason::AlreadyDone);
    }
}

#[tokio::test]
async fn invalid_corrections_name_their_field() {
    let site = Site::start("");
    let mut without_reason = forget("job", Some("monday"), None);
    without_reason.reason.clear();
    for (request, reason, field) in [
        (forget("", Some("monday"), None), "INVALID_KEY", "key: "),
        (forget("job", None, None), "INVALID_JOB", "once: "),
        (forget("job", Some(""), None), "INVALID_JOB", "once: "),
        (forget("job", Some("monday"), Some(1)), "INVALID_JOB", "lower_to: "),
        (forget("job", None, Some(1 << 53)), "INVALID_JOB", "lower_to: "),
        (without_reason, "INVALID_REASON", "reason: "),
    ] {
        let status = site.control().await.forget(request).await.expect_err("refused");
        assert_eq!(code_and_reason(&status), (Code::InvalidArgument, reason.to_owned()));
        assert!(status.message().starts_with(field), "{status}");
    }
}

#[tokio::test]
async fn a_correction_needs_its_permission_and_is_audited() {
    let site = Site::with_tokens("");
    succeed_as(&site, "team", "job", "monday").await;
    succeed_as(&site, "team", "job", "tuesday").await;
    let mut control = ControlServiceClient::new(site.channel().await);
    let monday = |identity| with_token(Some(identity), forget("job", Some("monday"), None));
    let tuesday = r#"{"key": "job", "once": "tuesday", "reason": "no report"}"#;

    let denied = control.forget(monday("team")).await.expect_err("refused");
    assert_eq!(denied.code(), Code::PermissionDenied);
    assert_eq!(site.post("team", "/v1/forget", tuesday).await.0, 403);
    assert_eq!(ids(&site, "job").await, 2);

    control.forget(monday("ops")).await.expect("answered");
    let (status, response) = site.post("ops", "/v1/forget", tuesday).await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(response["corrected"]["correction"]["forgotten_once"], "tuesday");
    assert_eq!(ids(&site, "job").await, 0);

    let records = site.audited("Forget");
    assert_eq!(records.len(), 2);
    assert_eq!(records[0]["identity"], "ops");
    let request = json!({ "key": "job", "once": "monday", "lower_to": null, "by": "ops/eve", "reason": "a mistake" });
    assert_eq!(records[0]["request"], request);
    assert_eq!(records[0]["result"]["owner"], "team/ann");
}

#[tokio::test]
async fn a_key_remembers_more_ids_than_runs() {
    let site = Site::start("runs-per-key-max = 3");
    for id in 0..7 {
        site.run(once("job", "ann", &format!("customer{id}")), Success).await;
    }
    let site = site.restart();
    for id in 0..7 {
        site.refusal(once("job", "bob", &format!("customer{id}"))).await;
    }
    assert_eq!(site.metric("ticketlock_job_ids").await, 7.0);
}

/// Goal: one-off keys make room for each other, although the IDs of another identity are older.
#[tokio::test]
async fn one_identity_cannot_erase_the_successes_of_another() {
    let site = Site::with_tokens("shards = 1\njob-keys-max = 1\nremembered-ids-max = 20");
    for day in 0..5 {
        succeed_as(&site, "team", "nightly", &day.to_string()).await;
    }
    for number in 0..22 {
        succeed_as(&site, "blind", &format!("order/{number}"), "paid").await;
    }
    wait_until_async("the server is within its limit", async || {
        site.metric("ticketlock_job_ids").await == 20.0
    })
    .await;
    wait_until_async("the forgotten ID is logged", async || {
        site.log().contains("too many one-off keys")
    })
    .await;
    assert_eq!(ids(&site, "nightly").await, 5);
    assert_eq!(ids(&site, "order/0").await, 0);
    assert!(site.metric("ticketlock_forgotten_recent_job_ids_total").await > 0.0);
}

#[tokio::test]
async fn the_numbers_of_the_audit_log_grow_across_a_restart() {
    let body = r#"{"key": "job", "once": "monday", "reason": "empty"}"#;
    let site = Site::with_tokens("");
    site.post("ops", "/v1/forget", body).await;
    let site = site.restart();
    site.post("ops", "/v1/forget", body).await;

    let records = site.audited("Forget");
    assert!(
        records[0]["number"].as_u64() < records[1]["number"].as_u64(),
        "{records:?}"
    );
}
