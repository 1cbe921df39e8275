//! Goal: the rules for jobs hold for more waiters and keys than one step can handle, and for the runs of other partitions.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Unlock};
use ticketlock_core::job::{Job, Run, RunLimits};
use ticketlock_core::options::WithOptions;
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, Outcome, OutcomeStatus, StreamKind};

use crate::harness::{ShardHarness, request};

fn lock_once(harness: &mut ShardHarness, key: &str, id: &str) {
    let (mut request, mut job) = (request(LockSpec::exclusive(key, "o")), Job::default());
    (request.stream, job.once) = (Some(harness.new_stream(StreamKind::Plain)), Some(id.into()));
    let mut command = WithOptions::from(Command::Lock(Box::new(request)));
    command.options.job = Some(Arc::new(job));
    harness.apply(command);
}

fn succeed(harness: &mut ShardHarness, key: &str) {
    let (status, note) = (OutcomeStatus::Success, String::new());
    harness.apply(Command::Unlock(Unlock {
        key: key.into(),
        owner: "o".into(),
        token: harness.grants.last().map(|it| it.token),
        request_id: None,
        outcome: Outcome { status, note },
    }));
}

#[test]
fn a_success_ends_a_long_queue() {
    let mut harness = ShardHarness::new(Config::default());
    (0..=1_100).for_each(|_| lock_once(&mut harness, "k", "monday"));
    succeed(&mut harness, "k");
    harness.advance(Duration::ZERO, |_, _, _| {});
    assert_eq!((harness.grants.len(), harness.done_streams.len()), (1, 1_100));
}

#[test]
fn the_memory_follows_a_lower_limit() {
    let mut harness = ShardHarness::new(Config::default());
    for number in 0..100 {
        if number == 40 {
            harness.set_run_limits(10, 1);
        }
        lock_once(&mut harness, &number.to_string(), "monday");
        succeed(&mut harness, &number.to_string());
    }
    assert_eq!(harness.runs().len(), 10);
    assert!(harness.shard.may_have_forgotten_keys());
}

#[test]
fn imported_runs_count_once() {
    let [mut source, mut target] = [(); 2].map(|()| ShardHarness::new(Config::default()));
    lock_once(&mut source, "k", "monday");
    succeed(&mut source, "k");
    let runs: Vec<Arc<Run>> = source.runs();
    target.import_runs(&runs);
    target.import_runs(&runs);
    target.restart();
    lock_once(&mut target, "k", "monday");
    assert_eq!((target.runs().len(), target.done_streams.len()), (1, 1));
}

#[test]
fn each_shard_has_room_for_its_share_of_the_keys() {
    for shards in [1, 32, 1_024] {
        let (limits, mut keys) = (RunLimits::default(), vec![0; shards as usize]);
        for number in 0..limits.keys_max {
            keys[ShardCount::new(shards).unwrap().shard_of(&format!("jobs/{number}")) as usize] += 1;
        }
        assert!(keys.into_iter().max() <= Some(limits.for_one_of(shards as usize).keys_max));
    }
}
