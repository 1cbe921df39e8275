//! Goal: a wait that ends has one cause, which its stream, its retries and the watchers all get. The harness compares
//! it with the store.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::cause::{Cause, WinnerState};
use ticketlock_core::control::Scope;
use ticketlock_core::job::Job;
use ticketlock_core::output::{Event, KeyEventKind};
use ticketlock_core::types::LockSpec;

use crate::control::{Control, notice};
use crate::harness::{ShardHarness, request_id};
use crate::jobs::{lock, once, sequence, succeed};

const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

fn newest(owner: &str) -> LockSpec {
    LockSpec {
        newest: true,
        ..LockSpec::exclusive("k", owner)
    }
}

/// Lets a job wait behind a holder with the same options, until `end_wait` ends that. Returns the cause.
fn check(job: Job, end_wait: impl FnOnce(&mut ShardHarness)) -> Cause {
    let mut harness = ShardHarness::new(Config::default());
    let waiter = LockSpec {
        request_id: Some(request_id(1)),
        wait_timeout: Some(WAIT_TIMEOUT),
        ..newest("waiter")
    };
    lock(&mut harness, newest("holder"), Some(job.clone()));
    lock(&mut harness, waiter.clone(), Some(job.clone()));
    end_wait(&mut harness);
    harness.advance(WAIT_TIMEOUT, |_, _, _| {});
    let cause = take_sent_cause(&mut harness);

    lock(&mut harness, waiter.clone(), Some(job.clone()));
    assert_eq!(take_sent_cause(&mut harness), cause, "a retry");
    harness.restart();
    lock(&mut harness, waiter, Some(job));
    assert_eq!(take_sent_cause(&mut harness), cause, "a retry after a restart");

    let published = Vec::from_iter(harness.published.iter().filter_map(|event| match &event.kind {
        KeyEventKind::Left { refused, .. } => refused.cause.as_ref(),
        _ => None,
    }));
    assert_eq!(published, [&cause]);
    let of_skips = Vec::from_iter(harness.shard.jobs().skips().of_key("k").iter().map(|skip| &skip.cause));
    match cause.winner() {
        Some(_) => assert_eq!(of_skips, [&cause]),
        None => assert!(of_skips.is_empty()),
    }
    Cause::clone(&cause)
}

/// Returns the only cause that was sent to a stream since the last call.
fn take_sent_cause(harness: &mut ShardHarness) -> Arc<Cause> {
    let mut causes = Vec::from_iter(harness.sent.drain(..).filter_map(|event| match event {
        Event::Refused(refused) => refused.cause,
        _ => None,
    }));
    assert_eq!(causes.len(), 1, "{causes:?}");
    causes.remove(0)
}

#[test]
fn a_finished_job_names_its_success() {
    let mut succeeded_at = 0;
    let cause = check(once("monday"), |harness| {
        succeeded_at = harness.unix_time().as_secs();
        succeed(harness);
    });
    let Cause::Done(winner) = cause else {
        panic!("{cause:?}")
    };
    assert_eq!((&*winner.owner, winner.state), ("holder", WinnerState::Succeeded));
    assert_eq!(winner.unix_seconds, succeeded_at);
}

#[test]
fn a_replaced_job_names_the_higher_number() {
    let cause = check(sequence(5), |harness| lock(harness, newest("later"), Some(sequence(6))));
    let Cause::Replaced(winner) = cause else {
        panic!("{cause:?}")
    };
    assert_eq!((&*winner.owner, winner.state), ("later", WinnerState::Waiting));
    assert_eq!(winner.job.sequence, Some(6));
}

#[test]
fn an_overtaken_job_names_the_operator() {
    let cause = check(Job::default(), |harness| {
        lock(harness, LockSpec::exclusive("k", "hotfix"), None);
        let promote = Control::Promote {
            key: "k".into(),
            position: 1,
            skips_overtaken: true,
        };
        promote.run(harness);
    });
    assert_eq!(cause, Cause::Cancelled(notice()));
}

#[test]
fn a_wait_that_ends_in_a_freeze_names_it() {
    let scope = Scope::new("k", false);
    let cause = check(Job::default(), |harness| {
        Control::Freeze(scope.clone(), "op".into(), 2 * WAIT_TIMEOUT).run(harness);
    });
    let Cause::Frozen(freeze) = cause else {
        panic!("{cause:?}")
    };
    assert_eq!((&freeze.scope, &freeze.notice), (&scope, &notice()));
}
