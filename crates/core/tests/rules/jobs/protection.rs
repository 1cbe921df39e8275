//! Goal: an ID that clients still request is not evicted, and recurring jobs and new keys are never rejected (R7).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, CommandError, Reply, TryReply};
use ticketlock_core::job::{DaysOfUse, Forget, RunLimits};
use ticketlock_core::record::NumberedRecord;
use ticketlock_core::types::{LockSpec, OutcomeStatus};

use super::{once, run_as, succeed};
use crate::control::Control;
use crate::harness::{ShardHarness, request};

pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a shard whose ordinary limits retain only the latest run of each of two keys.
pub fn harness_with(change: impl FnOnce(&mut RunLimits)) -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.change_run_limits(|limits| {
        limits.keys_max = 2;
        limits.runs_per_key_max = 1;
        limits.ids_per_key_max = 1;
        limits.has_identities = true;
        change(limits);
    });
    harness
}

/// Requests a job and lets it succeed. Returns false if it was skipped. The key's first segment is the identity.
pub fn try_job(harness: &mut ShardHarness, key: &str, id: usize) -> Result<bool, CommandError> {
    let mut lock = request(LockSpec::exclusive(key, key));
    lock.options.job = Some(Arc::new(once(&id.to_string())));
    let (Reply::TryLock(reply), _) = harness.apply(Command::TryLock(lock)) else {
        unreachable!("the reply matches the command");
    };
    let is_granted = matches!(reply?, TryReply::Granted(_));
    if is_granted {
        succeed(harness);
    }
    Ok(is_granted)
}

/// Requests each ID, and returns how many ran.
fn pass(harness: &mut ShardHarness, key: &str, ids: Range<usize>) -> usize {
    ids.filter(|&id| try_job(harness, key, id).unwrap()).count()
}

fn restart_after(harness: &mut ShardHarness, time: Duration) {
    harness.wall_clock += time;
    harness.restart();
}

fn id_count(harness: &ShardHarness, key: &str) -> usize {
    harness.shard.job_record(key).ids
}

#[test]
fn passes_over_more_ids_than_the_ordinary_limit_run_each_once() {
    let mut harness = harness_with(|_| {});
    assert_eq!(pass(&mut harness, "k", 0..20), 20);
    for (day, pause) in (1..).zip([0, 1, 1, 3, 7, 34, 1]) {
        restart_after(&mut harness, pause * DAY);
        assert_eq!(pass(&mut harness, "k", 20 + day..21 + day), 1);
        assert_eq!(pass(&mut harness, "k", 0..20), 0);
    }
}

#[test]
fn protection_ends_after_two_days_of_use_without_a_request() {
    let mut harness = harness_with(|_| {});
    pass(&mut harness, "k", 0..10);
    for day in 0..2 {
        restart_after(&mut harness, DAY);
        pass(&mut harness, "k", 10 + day..11 + day);
    }
    assert_eq!(id_count(&harness, "k"), 12);

    restart_after(&mut harness, DAY);
    pass(&mut harness, "k", 20..30);
    assert_eq!(id_count(&harness, "k"), 13);
}

/// The pass of each day only writes skips, and moves all requested IDs to that day.
#[test]
fn days_with_only_skips_count_after_a_restart() {
    let mut harness = harness_with(|_| {});
    pass(&mut harness, "k", 0..10);
    for _ in 0..3 {
        restart_after(&mut harness, DAY);
        pass(&mut harness, "k", 0..2);
    }
    harness.restart();
    pass(&mut harness, "k", 20..30);
    assert_eq!(id_count(&harness, "k"), 13);
    assert_eq!(pass(&mut harness, "k", 0..2), 0);
}

#[test]
fn passes_that_fail_at_their_first_job_end_no_protection() {
    let mut harness = harness_with(|_| {});
    pass(&mut harness, "k", 0..10);
    for _ in 0..5 {
        restart_after(&mut harness, DAY);
        let spec = LockSpec::exclusive("k", "o");
        run_as(&mut harness, spec, once("10"), OutcomeStatus::Failure);
    }
    assert_eq!(pass(&mut harness, "k", 0..11), 1);
}

#[test]
fn an_idle_key_is_protected_for_35_days() {
    let mut harness = harness_with(|limits| limits.ids_max = 0);
    pass(&mut harness, "idle", 0..5);
    for day in 1..=40 {
        harness.wall_clock += DAY;
        pass(&mut harness, &format!("other-{day}"), 0..1);
        assert_eq!(id_count(&harness, "idle") == 5, day < 35, "day {day}");
    }
    assert_eq!(id_count(&harness, "idle"), 0);
}

#[test]
fn a_key_that_is_full_of_requested_ids_rejects_new_ones_until_they_expire() {
    let mut harness = harness_with(|limits| limits.protected_per_key_max = 5);
    pass(&mut harness, "k", 0..5);
    restart_after(&mut harness, DAY);
    assert_eq!(pass(&mut harness, "k", 0..5), 0);

    let refusal = CommandError::TooManyJobIds {
        pinned: 5,
        is_key_full: true,
    };
    for _ in 0..3 {
        assert_eq!(try_job(&mut harness, "k", 5), Err(refusal));
        assert_eq!(id_count(&harness, "k"), 5);
        restart_after(&mut harness, DAY);
    }
    assert_eq!(try_job(&mut harness, "k", 5), Ok(true));
}

#[test]
fn a_full_shard_rejects_only_keys_with_many_requested_ids() {
    let mut harness = harness_with(|limits| {
        limits.protected_max = 11;
        limits.ids_per_key_max = 4;
    });
    pass(&mut harness, "large", 0..10);
    for day in 0..10 {
        restart_after(&mut harness, DAY);
        assert_eq!(pass(&mut harness, "large", 0..10), 0);
        let refusal = CommandError::TooManyJobIds {
            pinned: 10,
            is_key_full: false,
        };
        assert_eq!(try_job(&mut harness, "large", 10), Err(refusal));
        assert_eq!(pass(&mut harness, "daily", day..day + 2), 1 + usize::from(day == 0));
        assert_eq!(pass(&mut harness, &format!("new-{day}"), 0..1), 1);
    }
}

#[test]
fn the_largest_identity_loses_protection_first() {
    let mut harness = harness_with(|limits| {
        limits.protected_max = 24;
        limits.ids_max = 0;
    });
    for id in 0..8 {
        harness.wall_clock += Duration::from_secs(60);
        pass(&mut harness, "ann/k", id..id + 1);
    }
    for key in 0..4 {
        pass(&mut harness, &format!("bob/{key}"), 0..6);
    }
    assert_eq!(pass(&mut harness, "ann/k", 0..8), 0);
    assert!(id_count(&harness, "bob/0") < 6);
}

#[test]
fn passes_over_many_keys_run_each_once() {
    let mut harness = harness_with(|_| {});
    for expected in [10, 0, 0] {
        let ran = (0..10).map(|key| pass(&mut harness, &format!("file-{key}"), 0..1));
        assert_eq!(ran.sum::<usize>(), expected);
        restart_after(&mut harness, DAY);
    }
}

#[test]
fn an_operator_can_clear_a_pinned_id_to_make_room() {
    let mut harness = harness_with(|limits| limits.protected_per_key_max = 3);
    pass(&mut harness, "k", 0..3);
    restart_after(&mut harness, DAY);
    pass(&mut harness, "k", 0..3);
    Control::Forget("k".into(), Forget::Once("1".into())).run(&mut harness);
    harness.restart();
    assert_eq!(pass(&mut harness, "k", 0..3), 1);
}

/// The first partition still has its own, outdated copies when the key comes back.
#[test]
fn protection_moves_with_the_key() {
    let [mut first, mut second] = [(); 2].map(|()| harness_with(|_| {}));
    pass(&mut first, "k", 0..10);
    second.shard.continue_after(first.shard.last_number());
    second.import_runs(&first.runs());
    for day in 0..5 {
        restart_after(&mut second, DAY);
        assert_eq!(pass(&mut second, "k", 0..11 + day), 1);
    }

    first.wall_clock = second.wall_clock;
    first.shard.continue_after(second.shard.last_number());
    first.import_runs(&second.runs());
    assert_eq!(pass(&mut first, "k", 20..30), 10);
    assert_eq!(pass(&mut first, "k", 0..15), 0);
}

/// Version 0.12.0 stores no days, so nobody knows which of its IDs are still requested.
#[test]
fn ids_without_days_are_protected_until_the_first_passes() {
    let mut harness = harness_with(|_| {});
    for id in 0..10 {
        harness.wall_clock += DAY / 10;
        pass(&mut harness, "k", id..id + 1);
    }
    for record in harness.records.numbered.values_mut() {
        if let NumberedRecord::Run(run) = record {
            Arc::make_mut(run).days = DaysOfUse::default();
        }
    }
    restart_after(&mut harness, 7 * DAY);
    assert_eq!(pass(&mut harness, "k", 10..20), 10);
    assert_eq!(pass(&mut harness, "k", 0..10), 0);
}
