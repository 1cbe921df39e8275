//! Goal: each job leaves one record with its cause, whether it has run or not (R6, T9).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::cause::Cause;
use ticketlock_core::command::Command;
use ticketlock_core::job::Job;
use ticketlock_core::types::{EndReason, LockSpec, OutcomeStatus, RefusedReason};

use super::{lock, lock_once, once, run, succeed, unlock_of_latest};
use crate::harness::{ShardHarness, request_id};

const SECOND: Duration = Duration::from_secs(1);

fn waiter(wait: Duration) -> LockSpec {
    LockSpec {
        request_id: Some(request_id(1)),
        wait_timeout: Some(wait),
        ..LockSpec::exclusive("k", "waiter")
    }
}

fn reasons(harness: &ShardHarness) -> Vec<EndReason> {
    let reasons = harness
        .shard
        .jobs()
        .misses()
        .of_key("k")
        .iter()
        .map(|skip| match &*skip.cause {
            Cause::Missed(miss) => miss.reason.clone(),
            cause => panic!("{cause:?} is no miss"),
        });
    reasons.collect()
}

#[test]
fn a_miss_is_recorded_once_and_is_no_run() {
    for (wait, reason) in [
        (SECOND, RefusedReason::WaitTimeout),
        (Duration::ZERO, RefusedReason::WouldWait),
    ] {
        let mut harness = ShardHarness::new(Config::default());
        lock_once(&mut harness, "k", "monday");
        for _ in 0..2 {
            lock(&mut harness, waiter(wait), Some(once("tuesday")));
            harness.advance(wait, |_, _, _| {});
            harness.restart();
        }

        assert_eq!(reasons(&harness), [EndReason::Refused(reason)]);
        assert_eq!(*harness.shard.jobs().misses().of_key("k")[0].job, once("tuesday"));
        assert!(harness.runs().is_empty() && harness.shard.jobs().skips().of_key("k").is_empty());
    }
}

#[test]
fn a_retry_that_runs_or_is_skipped_replaces_its_miss() {
    for id in ["monday", "tuesday"] {
        let mut harness = ShardHarness::new(Config::default());
        lock_once(&mut harness, "k", "monday");
        lock(&mut harness, waiter(Duration::ZERO), Some(once(id)));
        succeed(&mut harness);
        lock(&mut harness, waiter(Duration::ZERO), Some(once(id)));
        assert_eq!(reasons(&harness), []);
    }
}

#[test]
fn misses_only_push_out_misses() {
    let mut harness = ShardHarness::new(Config::default());
    assert!(run(&mut harness, "k", once("monday")));
    assert!(!run(&mut harness, "k", once("monday")));
    lock_once(&mut harness, "k", "tuesday");

    for count in 1..=12 {
        let spec = LockSpec {
            request_id: None,
            ..waiter(Duration::ZERO)
        };
        lock(&mut harness, spec, Some(Job::default()));
        let misses = harness.shard.jobs().misses().of_key("k");
        assert_eq!(misses.len(), count.min(10));
        assert_eq!(
            harness.shard.jobs().skips_forgotten_until(misses.iter()).is_some(),
            count > 10
        );
    }
    assert_eq!(harness.shard.jobs().skips().of_key("k").len(), 1);
}

#[test]
fn a_run_names_the_revoke_that_has_stopped_it() {
    for (job, status, stated, is_revoked) in [
        (Job::default(), OutcomeStatus::Failure, None, true),
        (Job::default(), OutcomeStatus::Failure, Some(false), false),
        (Job::default(), OutcomeStatus::Success, None, false),
        (Job::default(), OutcomeStatus::Success, Some(true), true),
        (once("monday"), OutcomeStatus::Success, Some(true), false),
    ] {
        let mut harness = ShardHarness::new(Config::default());
        lock(&mut harness, LockSpec::exclusive("k", "o"), Some(job));
        harness.request_revoke("k", harness.grants[0].token, SECOND);
        let mut unlock = unlock_of_latest(&harness, status);
        unlock.is_stopped_by_revoke = stated;
        harness.apply(Command::Unlock(unlock));

        let run = harness.runs()[0].unpack();
        assert_eq!(run.revoked.is_some(), is_revoked, "{status:?} {stated:?}");
        assert_eq!(run.end.outcome.status, status);
    }
}
