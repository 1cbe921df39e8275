//! Goal: the memory of runs and skips is large enough, stays within its limits, and is fair (R1, R4).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::job::{HistoryLimits, Job};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, OutcomeStatus};

use super::{once, run, run_as, sequence};
use crate::harness::ShardHarness;

/// Returns a shard that keeps one latest run of each key, and whose owners have identities.
fn harness_with(change: impl FnOnce(&mut HistoryLimits)) -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.change_run_limits(|limits| {
        limits.runs_per_key_max = 1;
        limits.has_identities = true;
        change(limits);
    });
    harness
}

fn run_for(harness: &mut ShardHarness, identity: &str, key: &str, id: usize) -> bool {
    let spec = LockSpec::exclusive(key, format!("{identity}/host-{id}").as_str());
    run_as(harness, spec, once(&id.to_string()), OutcomeStatus::Success)
}

fn keys_of(harness: &ShardHarness) -> Vec<String> {
    harness
        .shard
        .jobs()
        .runs_below("")
        .map(|runs| runs[0].key().to_owned())
        .collect()
}

fn has_gap(harness: &ShardHarness, key: &str) -> bool {
    harness.shard.jobs().runs_of(key).iter().any(|run| run.follows_gap)
}

#[test]
fn the_identity_with_the_most_keys_makes_room() {
    for (has_identities, expected) in [
        (true, ["ann", "bob-7", "bob-8", "bob-9"]),
        (false, ["bob-6", "bob-7", "bob-8", "bob-9"]),
    ] {
        let mut harness = harness_with(|limits| {
            limits.keys_max = 4;
            limits.has_identities = has_identities;
        });
        run_for(&mut harness, "ann", "ann", 0);
        for id in 0..10 {
            run_for(&mut harness, "bob", &format!("bob-{id}"), id);
        }
        assert_eq!(keys_of(&harness), expected);
        assert!((0..10).all(|id| !run_for(&mut harness, "bob", &format!("bob-{id}"), id)));
    }
}

#[test]
fn only_a_forgotten_run_leaves_a_gap() {
    let mut harness = harness_with(|limits| limits.runs_per_key_max = 3);
    for _ in 0..3 {
        run(&mut harness, "k", Job::default());
    }
    assert!(!has_gap(&harness, "k"));
    run(&mut harness, "k", Job::default());
    harness.restart();
    assert!(has_gap(&harness, "k"));
}

#[test]
fn a_move_does_not_make_old_runs_look_new() {
    let mut source = ShardHarness::new(Config::default());
    run(&mut source, "moved", once("monday"));
    let mut target = harness_with(|limits| limits.keys_max = 2);
    target.wall_clock += Duration::from_secs(3600);
    run(&mut target, "own", once("monday"));
    target.import_runs(&source.runs());
    target.restart();
    run(&mut target, "new", once("monday"));
    assert_eq!(keys_of(&target), ["new", "own"]);
}

#[test]
fn skips_have_limits_of_their_own() {
    let mut harness = harness_with(|limits| limits.keys_max = 15);
    for key in ["first", "second"] {
        run(&mut harness, key, once("monday"));
    }
    let runs: Vec<Arc<_>> = harness.runs();
    for key in ["first", "second"] {
        for _ in 0..30 {
            assert!(!run(&mut harness, key, once("monday")));
        }
    }
    harness.restart();
    assert_eq!(harness.runs(), runs);
    assert_eq!(harness.shard.jobs().summary("first").skips, 5);
    assert_eq!(harness.shard.jobs().summary("second").skips, 10);
    assert!(!harness.shard.jobs().may_have_forgotten_keys());
}

#[test]
fn each_shard_has_room_for_its_share_of_the_keys() {
    for shards in [1, 32, 1_024] {
        let (limits, mut keys) = (HistoryLimits::default(), vec![0; shards as usize]);
        for number in 0..limits.keys_max {
            keys[ShardCount::new(shards).unwrap().shard_of(&format!("jobs/{number}")) as usize] += 1;
        }
        assert!(keys.into_iter().max() <= Some(limits.for_one_of(shards as usize).keys_max));
    }
}

#[test]
fn the_store_follows_lower_limits_without_new_jobs() {
    let mut harness = harness_with(|limits| limits.runs_per_key_max = 10);
    for number in 0..300 {
        run(&mut harness, &(number % 30).to_string(), Job::default());
    }
    harness.set_run_limits(10, 2);
    harness.trim_history();
    assert_eq!(harness.runs().len(), 20);
    assert!(harness.shard.jobs().may_have_forgotten_keys() && has_gap(&harness, "29"));
}

#[test]
fn ids_and_the_highest_sequence_outlive_their_details() {
    let mut harness = harness_with(|limits| limits.keys_max = 1);
    run(&mut harness, "import", once("monday"));
    let succeeded = harness.unix_time().as_secs();
    for number in 1..=5 {
        run(&mut harness, "deploy", sequence(number));
    }
    run(&mut harness, "other", once("monday"));
    harness.restart();
    assert_eq!((keys_of(&harness), harness.runs().len()), (vec!["other".to_owned()], 3));

    assert!(!run(&mut harness, "import", once("monday")));
    let skip = harness.shard.jobs().summary("import").latest_skip.unwrap();
    assert_eq!(skip.cause.winner().unwrap().unix_seconds, succeeded);
    assert!(!run(&mut harness, "deploy", sequence(4)));
    assert!(run(&mut harness, "deploy", sequence(6)));
}

#[test]
fn a_key_with_details_keeps_its_latest_success() {
    let mut harness = harness_with(|_| {});
    run(&mut harness, "k", Job::default());
    for _ in 0..5 {
        run_as(
            &mut harness,
            LockSpec::exclusive("k", "o"),
            Job::default(),
            OutcomeStatus::Failure,
        );
    }
    let results = harness.shard.jobs().runs_of("k").iter().map(|run| run.is_success);
    assert_eq!(Vec::from_iter(results), [true, false]);
}
