//! Goal: a correction holds when its key moves between partitions, and for waiters that were about to be skipped (R5).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::job::{Forget, Job};

use super::{lock_once, once, run, sequence, succeed};
use crate::control::Control;
use crate::harness::ShardHarness;

fn forget(harness: &mut ShardHarness, what: Forget) {
    let (refusal, _) = Control::Forget("k".into(), what).run(harness);
    assert_eq!(refusal, None);
}

/// Copies the runs as a move does. The earlier owner keeps them.
fn hand_over(from: &ShardHarness, to: &mut ShardHarness) {
    to.shard.continue_after(from.shard.last_number());
    to.import_runs(&from.runs());
    to.restart();
}

fn two_partitions() -> [ShardHarness; 2] {
    [(); 2].map(|()| ShardHarness::new(Config::default()))
}

#[test]
fn a_forgotten_id_stays_forgotten_after_a_move_back() {
    let [mut first, mut second] = two_partitions();
    second.set_run_limits(10, 1);
    run(&mut first, "k", once("monday"));
    run(&mut first, "k", once("tuesday"));
    hand_over(&first, &mut second);
    forget(&mut second, Forget::Once("monday".into()));
    for _ in 0..3 {
        run(&mut second, "k", Job::default());
    }
    hand_over(&second, &mut first);
    assert!(!run(&mut first, "k", once("tuesday")));
    assert!(run(&mut first, "k", once("monday")));
    assert!(!run(&mut first, "k", once("monday")));
}

#[test]
fn a_repeated_import_undoes_no_correction() {
    let [mut first, mut second] = two_partitions();
    run(&mut first, "k", once("monday"));
    run(&mut first, "k", sequence(9_000));
    hand_over(&first, &mut second);
    forget(&mut second, Forget::Once("monday".into()));
    forget(&mut second, Forget::Above(5));
    let corrected = second.runs();
    hand_over(&first, &mut second);
    assert_eq!(second.runs(), corrected);
}

/// The first partition still has a higher number that the second one had pushed out before the correction.
#[test]
fn a_lowered_number_also_lowers_the_runs_that_stayed_behind() {
    let [mut first, mut second] = two_partitions();
    second.set_run_limits(10, 1);
    run(&mut first, "k", sequence(9_000));
    hand_over(&first, &mut second);
    run(&mut second, "k", sequence(9_001));
    assert_eq!(second.runs().len(), 1);
    forget(&mut second, Forget::Above(5));
    run(&mut second, "k", sequence(7));
    hand_over(&second, &mut first);
    let numbers = Vec::from_iter(first.runs().iter().map(|run| run.head().sequence.unwrap()));
    assert_eq!(numbers, [5, 5, 7]);
    assert!(!run(&mut first, "k", sequence(6)));
    assert!(run(&mut first, "k", sequence(8)));
}

/// Each step handles one timer here, so the correction comes between the success and the end of the last waiter.
#[test]
fn a_dismissed_waiter_runs_if_the_success_is_forgotten() {
    let mut harness = ShardHarness::new(Config {
        batch_max: 1,
        ..Config::default()
    });
    for _ in 0..4 {
        lock_once(&mut harness, "k", "monday");
    }
    succeed(&mut harness);
    forget(&mut harness, Forget::Once("monday".into()));
    harness.advance(Duration::from_secs(1), |_, _, _| {});
    let totals = harness.shard.totals();
    assert_eq!((harness.done_streams.len(), totals.holders, totals.waiters), (1, 1, 1));
    succeed(&mut harness);
    harness.advance(Duration::ZERO, |_, _, _| {});
    assert_eq!((harness.done_streams.len(), harness.grants.len()), (2, 2));
}
