//! Goal: the memory of runs and skips is large enough, stays within its limits, and is fair (R1, R4).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::job::{Job, RunLimits};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, OutcomeStatus};

use super::{once, run, run_as};
use crate::harness::ShardHarness;

/// Returns a shard that keeps one latest run of each key and protects no IDs, and whose owners have identities.
fn harness_with(change: impl FnOnce(&mut RunLimits)) -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.change_run_limits(|limits| {
        limits.runs_per_key_max = 1;
        limits.protected_max = 0;
        limits.has_identities = true;
        change(limits);
    });
    harness
}

fn run_for(harness: &mut ShardHarness, identity: &str, key: &str, id: usize) -> bool {
    let spec = LockSpec::exclusive(key, format!("{identity}/host-{id}").as_str());
    run_as(harness, spec, once(&id.to_string()), OutcomeStatus::Success)
}

fn ids_of(harness: &ShardHarness, key: &str) -> Vec<usize> {
    let ids = harness
        .shard
        .runs_of(key)
        .iter()
        .filter_map(|run| run.job.once.as_ref());
    ids.map(|id| id.parse().unwrap()).collect()
}

fn keys_of(harness: &ShardHarness) -> Vec<String> {
    harness
        .shard
        .runs_below("")
        .map(|runs| runs[0].spec.key.to_string())
        .collect()
}

fn has_gap(harness: &ShardHarness, key: &str) -> bool {
    harness.shard.runs_of(key).iter().any(|run| run.follows_gap)
}

fn forgotten_ids(harness: &ShardHarness) -> usize {
    harness
        .finished_runs()
        .map(|finished| finished.forgotten_ids.len())
        .sum()
}

#[test]
fn a_key_remembers_a_thousand_unprotected_ids() {
    let mut harness = ShardHarness::new(Config::default());
    harness.change_run_limits(|limits| limits.protected_max = 0);
    for id in 0..1_000 {
        assert!(run(&mut harness, "k", once(&id.to_string())));
    }
    harness.restart();
    assert!(!run(&mut harness, "k", once("0")));
    assert!(!has_gap(&harness, "k"));

    assert!(run(&mut harness, "k", once("1000")));
    assert_eq!(ids_of(&harness, "k"), Vec::from_iter(1..=1_000));
    assert_eq!(harness.shard.job_record("k").ids, 1_000);
    assert_eq!(forgotten_ids(&harness), 1);
    assert!(has_gap(&harness, "k"));
}

#[test]
fn failures_push_out_no_ids() {
    let mut harness = harness_with(|limits| limits.ids_per_key_max = 3);
    for id in 0..3 {
        run_for(&mut harness, "ann", "k", id);
    }
    for _ in 0..5 {
        run_as(
            &mut harness,
            LockSpec::exclusive("k", "o"),
            once("9"),
            OutcomeStatus::Failure,
        );
    }
    assert_eq!(ids_of(&harness, "k"), [0, 1, 2, 9]);
    assert_eq!(forgotten_ids(&harness), 0);
}

#[test]
fn the_oldest_ids_of_all_keys_make_room() {
    let mut harness = harness_with(|limits| limits.ids_max = 3);
    for id in 0..8 {
        run_for(&mut harness, "ann", ["even", "odd"][id % 2], id);
    }
    assert_eq!(ids_of(&harness, "even"), [4, 6]);
    assert_eq!(ids_of(&harness, "odd"), [3, 5, 7]);
    assert_eq!(forgotten_ids(&harness), 3);
    assert!(has_gap(&harness, "even") && has_gap(&harness, "odd"));
}

#[test]
fn the_identity_with_the_most_ids_makes_room() {
    let mut harness = harness_with(|limits| limits.ids_max = 6);
    for id in 0..3 {
        run_for(&mut harness, "ann", "few", id);
    }
    harness.restart();
    for id in 0..20 {
        run_for(&mut harness, "bob", "many", id);
    }
    assert_eq!(ids_of(&harness, "few"), [0, 1, 2]);
    assert_eq!(ids_of(&harness, "many"), [15, 16, 17, 18, 19]);
    assert!(!has_gap(&harness, "few"));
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
        let forgotten = harness.finished_runs().flat_map(|finished| &finished.forgotten_keys);
        assert_eq!(forgotten.count(), 7);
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
    let published = harness.finished_runs().last().map(|finished| &finished.run);
    assert_eq!(published, harness.shard.runs_of("k").last());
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
    assert_eq!(harness.shard.job_record("first").skips, 5);
    assert_eq!(harness.shard.job_record("second").skips, 10);
    assert!(!harness.shard.may_have_forgotten_keys());
}

#[test]
fn the_memory_follows_a_lower_limit() {
    let mut harness = harness_with(|_| {});
    for number in 0..100 {
        if number == 40 {
            harness.set_run_limits(10, 1);
        }
        run(&mut harness, &number.to_string(), once("monday"));
    }
    assert_eq!(harness.runs().len(), 10);
    assert!(harness.shard.may_have_forgotten_keys());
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
