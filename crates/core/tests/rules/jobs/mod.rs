//! Goal: the rules for jobs hold for more waiters and keys than one step can handle, and for the runs of other
//! partitions.

mod corrections;
mod memory;
mod protection;
mod protection_model;
mod records;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Unlock};
use ticketlock_core::job::Job;
use ticketlock_core::types::{LockSpec, Outcome, OutcomeStatus, StreamKind};

use crate::harness::{ShardHarness, request};

pub fn once(id: &str) -> Job {
    Job {
        once: Some(id.into()),
        ..Job::default()
    }
}

pub fn sequence(number: u64) -> Job {
    Job {
        sequence: Some(number),
        ..Job::default()
    }
}

/// Sends a request on a new stream.
pub fn lock(harness: &mut ShardHarness, spec: LockSpec, job: Option<Job>) {
    let mut request = request(spec);
    request.stream = Some(harness.new_stream(StreamKind::Plain));
    request.options.job = job.map(Arc::new);
    harness.apply(Command::Lock(request));
}

fn lock_once(harness: &mut ShardHarness, key: &str, id: &str) {
    lock(harness, LockSpec::exclusive(key, "o"), Some(once(id)));
}

/// Returns the unlock of the latest grant.
fn unlock_of_latest(harness: &ShardHarness, status: OutcomeStatus) -> Unlock {
    let grant = harness.grants.last().unwrap();
    Unlock {
        key: grant.key.clone(),
        owner: grant.owner.clone(),
        token: Some(grant.token),
        outcome: Outcome {
            status,
            note: String::new(),
        },
        ..Unlock::default()
    }
}

pub fn succeed(harness: &mut ShardHarness) {
    harness.apply(Command::Unlock(unlock_of_latest(harness, OutcomeStatus::Success)));
}

/// Requests a job for a free key, and ends it with `status` a second later. Returns false if it was skipped.
fn run_as(harness: &mut ShardHarness, spec: LockSpec, job: Job, status: OutcomeStatus) -> bool {
    let earlier_grants = harness.grants.len();
    lock(harness, spec, Some(job));
    if harness.grants.len() == earlier_grants {
        return false;
    }
    harness.advance(Duration::from_secs(1), |_, _, _| {});
    harness.apply(Command::Unlock(unlock_of_latest(harness, status)));
    true
}

/// As `run_as`, for a job that succeeds.
fn run(harness: &mut ShardHarness, key: &str, job: Job) -> bool {
    run_as(harness, LockSpec::exclusive(key, "o"), job, OutcomeStatus::Success)
}

#[test]
fn a_success_ends_a_long_queue() {
    let mut harness = ShardHarness::new(Config::default());
    (0..=1_100).for_each(|_| lock_once(&mut harness, "k", "monday"));
    succeed(&mut harness);
    harness.advance(Duration::ZERO, |_, _, _| {});
    assert_eq!((harness.grants.len(), harness.done_streams.len()), (1, 1_100));
}

#[test]
fn imported_runs_count_once() {
    let [mut source, mut target] = [(); 2].map(|()| ShardHarness::new(Config::default()));
    lock_once(&mut source, "k", "monday");
    succeed(&mut source);
    let runs = source.runs();
    target.import_runs(&runs);
    target.import_runs(&runs);
    target.restart();
    lock_once(&mut target, "k", "monday");
    assert_eq!((target.runs().len(), target.done_streams.len()), (1, 1));
}

#[test]
fn a_stopped_run_is_neither_a_success_nor_a_failure() {
    for status in [OutcomeStatus::Success, OutcomeStatus::Failure] {
        let mut harness = ShardHarness::new(Config::default());
        lock(&mut harness, LockSpec::exclusive("k", "o"), Some(Job::default()));
        let mut unlock = unlock_of_latest(&harness, status);
        unlock.is_stopped = true;
        harness.apply(Command::Unlock(unlock));
        let run = &harness.runs()[0];
        assert!(!run.has_finished_its_work() && !run.is_failure);
        assert_eq!(run.unpack().end.outcome.status, status);
        assert_eq!(harness.shard.jobs().summary("k").latest_success, None);
    }
}
