//! Goal: the history and the metrics tell what has become of each job: run, stopped, unlocked by somebody else, or skipped.

#![expect(clippy::indexing_slicing, reason = "tests")]

use test_support::calls::request;
use ticketlock_proto::v1;
use ticketlock_proto::v1::OutcomeStatus::{Failure, Success};

use crate::site::{Site, deployment, once, owners, recorded, unlock_with};

/// Returns the number of runs with an outcome in the metrics.
async fn runs(site: &Site, outcome: &str) -> f64 {
    site.metric(&format!("ticketlock_runs_total{{outcome=\"{outcome}\"}}"))
        .await
}

/// Runs a job that reports a failure, and that it was stopped.
async fn stop(site: &Site, request: v1::LockRequest) {
    let key = request.key.clone();
    let (_stream, grant) = site.acquire(request).await;
    let mut unlock = unlock_with(&key, &grant, Failure);
    unlock.stopped = true;
    site.unlock(unlock).await;
}

/// Goal: skips stand between the runs in their true order, although all happen within moments, and each limit cuts off the oldest events.
#[tokio::test]
async fn skips_are_in_the_history_and_are_no_runs() {
    let mut site = Site::start("");
    site.run(deployment("web", "failed", 1), Failure).await;
    let (_stream, grant) = site.acquire(deployment("web", "won", 9)).await;
    site.refusal(deployment("web", "early", 2)).await;
    site.unlock(unlock_with("web", &grant, Success)).await;
    site.refusal(deployment("web", "late", 3)).await;
    site.run(request("web", "plain"), Success).await;
    assert_eq!(runs(&site, "success").await, 1.0);
    assert_eq!(runs(&site, "failure").await, 1.0);
    assert_eq!(runs(&site, "unspecified").await, 0.0);

    let all = ["plain", "late", "won", "early", "failed"];
    for is_restarted in [false, true] {
        if is_restarted {
            site = site.restart();
        }
        for limit in 1..=all.len() {
            let history = site.history("web", |it| it.limit = limit as u32).await;
            assert_eq!(owners(&history), all[..limit]);
            assert_eq!(history.has_more, limit < all.len());
        }
        assert_eq!(
            owners(&site.history("web", |it| it.only_runs = true).await),
            ["won", "failed"]
        );
        assert_eq!(
            owners(&site.history("web", |it| it.only_failures = true).await),
            ["failed"]
        );
        let late = &site.history("web", |_| {}).await.events[1];
        assert_eq!(late.skipped.as_ref().expect("a skip").sequence, Some(3));
        assert_eq!(late.run, None);

        let record = site.get("web").await.jobs.expect("a record");
        assert_eq!(record.highest.expect("a success").sequence, Some(9));
        assert_eq!(record.latest_success.expect("a success").owner, "won");
        assert_eq!(record.latest_skip.expect("a skip").owner, "late");
        assert_eq!(record.skips_total, 2);
    }
}

#[tokio::test]
async fn skips_push_out_no_runs() {
    let site = Site::start("runs-per-key-max = 3");
    site.run(once("job", "failed", "monday"), Failure).await;
    site.run(once("job", "ann", "monday"), Success).await;
    for _ in 0..12 {
        site.refusal(once("job", "bob", "monday")).await;
    }
    let history = site.history("job", |_| {}).await;
    assert_eq!(owners(&history), [["bob"; 10].as_slice(), &["ann", "failed"]].concat());
    assert!(!history.may_lack_runs && !history.has_more);
}

/// Goal: a long job that ends last keeps its record in a short history, although later jobs have higher tokens.
#[tokio::test]
async fn the_latest_event_of_a_prefix_has_its_run() {
    let site = Site::start("shards = 1");
    let (_stream, grant) = site.acquire(once("jobs/long", "ann", "monday")).await;
    for key in ["jobs/a", "jobs/b", "jobs/c"] {
        site.run(recorded(key, "bob"), Success).await;
    }
    site.unlock(unlock_with("jobs/long", &grant, Success)).await;
    for only_runs in [false, true] {
        let latest = site.history("", |it| {
            it.prefix = "jobs/".into();
            it.limit = 1;
            it.only_runs = only_runs;
        });
        assert_eq!(latest.await.events[0].run.as_ref().expect("a run").once(), "monday");
    }
}

/// Goal: with runs in many shards, a short history is the start of the full one, and says that there is more.
#[tokio::test]
async fn a_limit_keeps_the_latest_runs_of_all_shards() {
    const RUNS: u32 = 24;

    let site = Site::start("shards = 4");
    for number in 0..RUNS {
        site.run(recorded(&format!("jobs/{}", number % 8), "ann"), Success)
            .await;
    }
    let latest = |limit| {
        site.history("", move |it| {
            it.prefix = "jobs/".into();
            it.limit = limit;
            it.only_runs = true;
        })
    };

    let all = latest(RUNS).await.events;
    assert_eq!(all.len(), RUNS as usize);
    for limit in 1..=RUNS {
        let page = latest(limit).await;
        assert_eq!(page.events, all[..limit as usize]);
        assert_eq!(page.has_more, limit < RUNS);
    }
}

/// Goal: a stopped leader is no failure, also when its run has been pushed out. A job with `once` cannot be stopped.
#[tokio::test]
async fn stopped_runs_are_no_failures() {
    let mut site = Site::start("runs-per-key-max = 3\nmonitored-jobs = ['leader', 'nightly']");
    for _ in 0..5 {
        stop(&site, recorded("leader", "ann")).await;
    }
    stop(&site, once("nightly", "bob", "monday")).await;
    assert_eq!(runs(&site, "stopped").await, 5.0);
    assert_eq!(runs(&site, "failure").await, 1.0);

    for is_restarted in [false, true] {
        if is_restarted {
            site = site.restart();
        }
        let history = site.history("leader", |_| {}).await;
        assert_eq!(history.events.len(), 5);
        for event in history.events.into_iter().filter_map(|past| past.event) {
            assert!(event.stopped);
            assert_eq!(event.outcome.expect("an outcome").status(), Failure);
        }
        let request = v1::GetKeyReportRequest { key: "leader".into() };
        let report = site.operator().await.get_key_report(request).await.expect("answered");
        assert!(report.get_ref().holds.iter().all(|hold| hold.stopped));
        assert_eq!(owners(&site.history("", |it| it.only_failures = true).await), ["bob"]);
        let last_failure = |key| format!("ticketlock_job_last_failure_timestamp_seconds{{job_key=\"{key}\"}}");
        assert_eq!(site.metric(&last_failure("leader")).await, 0.0);
        assert!(site.metric(&last_failure("nightly")).await > 0.0);
    }
}

/// Goal: an outcome that the application did not choose is no success of a job with `once`, also when the unlock is retried
/// after a restart. Other locks record no outcome.
#[tokio::test]
async fn a_job_needs_a_chosen_outcome() {
    let site = Site::start("");
    let by_default = |key, grant| v1::UnlockRequest {
        outcome_is_default: true,
        unlock_id: vec![1; 16],
        ..unlock_with(key, grant, Success)
    };
    let (_stream, grant) = site.acquire(once("job", "ann", "monday")).await;
    assert!(site.unlock(by_default("job", &grant)).await.outcome_was_required);
    let site = site.restart();
    assert!(site.unlock(by_default("job", &grant)).await.outcome_was_required);
    let _rerun = site.acquire(once("job", "bob", "monday")).await;

    let recorded = v1::LockRequest {
        record_run: true,
        ..request("other", "ann")
    };
    let (_stream, grant) = site.acquire(recorded).await;
    assert!(!site.unlock(by_default("other", &grant)).await.outcome_was_required);
    assert_eq!(latest_outcome(&site, "other").await, v1::OutcomeStatus::Unspecified);
}

/// Goal: a caller that relies on `outcome_if_detached` cannot record the success of a running job.
#[tokio::test]
async fn the_guard_records_no_success_of_a_running_job() {
    let site = Site::start("");
    let (_stream, grant) = site.acquire(recorded("job", "ann")).await;
    let by_stranger = v1::UnlockRequest {
        outcome_if_detached: true,
        ..unlock_with("job", &grant, Success)
    };
    site.unlock(by_stranger).await;
    assert_eq!(latest_outcome(&site, "job").await, Failure);
}

async fn latest_outcome(site: &Site, key: &str) -> v1::OutcomeStatus {
    let past = site.history(key, |_| {}).await.events.pop().expect("a run");
    past.event.expect("an event").outcome.unwrap_or_default().status()
}

#[tokio::test]
async fn the_history_has_a_gap_once_an_end_is_forgotten() {
    let site = Site::start("");
    for _ in 0..128 {
        site.run(request("k", "ann"), Success).await;
    }
    let site = site.restart();
    assert_eq!(site.history("k", |_| {}).await.gaps, Some(v1::HistoryGaps::default()));

    site.run(request("k", "ann"), Success).await;
    let gaps = site.history("k", |_| {}).await.gaps.expect("known");
    assert!(gaps.others_until.is_some() && gaps.runs_until.is_none(), "{gaps:?}");
}
