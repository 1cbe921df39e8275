//! Goal: an ID that clients still request is not evicted, and recurring jobs and new keys are not rejected for a flood (R7, R8).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, CommandError, Reply, TryReply};
use ticketlock_core::job::{DaysOfUse, HistoryLimits};
use ticketlock_core::record::NumberedRecord;
use ticketlock_core::types::{LockSpec, OutcomeStatus};

use super::{once, run_as, succeed};
use crate::harness::{ShardHarness, request};

pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a shard that keeps the details of only the latest run of each of two keys.
pub fn harness_with(change: impl FnOnce(&mut HistoryLimits)) -> ShardHarness {
    let mut harness = ShardHarness::new(Config::default());
    harness.change_run_limits(|limits| {
        limits.keys_max = 2;
        limits.runs_per_key_max = 1;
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
    harness.trim_history();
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
    harness.shard.jobs().summary(key).ids
}

fn protected(harness: &mut ShardHarness) -> usize {
    let now = harness.unix_time().as_secs();
    let ids = harness.shard.jobs_mut().census(now).ids;
    ids.recurring + ids.one_offs
}

/// Requests new IDs until one is rejected, and returns how many ran.
fn flood(harness: &mut ShardHarness, key: &str) -> usize {
    (0..).take_while(|&id| try_job(harness, key, id).is_ok()).count()
}

#[test]
fn passes_run_each_id_once() {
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
    assert_eq!(protected(&mut harness), 12);

    restart_after(&mut harness, DAY);
    pass(&mut harness, "k", 20..30);
    assert_eq!(protected(&mut harness), 12);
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
    assert_eq!(protected(&mut harness), 12);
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
    assert_eq!(protected(&mut harness), 10);
}

#[test]
fn a_key_that_is_full_of_requested_ids_rejects_new_ones_until_they_expire() {
    let mut harness = harness_with(|limits| limits.repeated_ids_per_key_max = Some(5));
    pass(&mut harness, "k", 0..5);
    restart_after(&mut harness, DAY);
    assert_eq!(pass(&mut harness, "k", 0..5), 0);

    let refusal = CommandError::TooManyIdsOfKey { limit: 5 };
    for _ in 0..3 {
        assert_eq!(try_job(&mut harness, "k", 5), Err(refusal));
        assert_eq!(id_count(&harness, "k"), 5);
        restart_after(&mut harness, DAY);
    }
    assert_eq!(try_job(&mut harness, "k", 5), Ok(true));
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
    assert_eq!(protected(&mut first), 15);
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
    assert_eq!(protected(&mut harness), 20);
}

#[test]
fn an_idle_key_is_protected_for_35_days_but_remembered_until_the_server_is_full() {
    let mut harness = harness_with(|limits| limits.ids_max = 20);
    pass(&mut harness, "idle", 0..5);
    for day in 1..=40 {
        harness.wall_clock += DAY;
        assert_eq!(protected(&mut harness) == 5, day < 35, "day {day}");
    }
    pass(&mut harness, "other", 0..15);
    assert_eq!(id_count(&harness, "idle"), 5);
    pass(&mut harness, "other", 15..17);
    assert_eq!((id_count(&harness, "idle"), id_count(&harness, "other")), (3, 17));
}

#[test]
fn a_flood_does_not_stop_small_keys() {
    let mut harness = harness_with(|limits| {
        limits.ids_max = 200;
        limits.has_identities = false;
    });
    assert_eq!(flood(&mut harness, "flood"), 180);
    harness.restart();
    assert_eq!(pass(&mut harness, "cron", 0..2), 2);
    assert_eq!(pass(&mut harness, "flood", 0..180), 0);
}

#[test]
fn the_largest_identity_is_rejected_first() {
    let mut harness = harness_with(|limits| limits.ids_max = 200);
    pass(&mut harness, "ann/k", 0..50);
    assert_eq!(flood(&mut harness, "bob/k"), 130);
    assert_eq!(pass(&mut harness, "ann/k", 0..60), 10);
}

#[test]
fn a_lower_limit_forgets_no_protected_id() {
    let mut harness = harness_with(|_| {});
    pass(&mut harness, "k", 0..30);
    harness.change_run_limits(|limits| limits.ids_max = 10);
    assert!(harness.trim_history().is_empty());
    assert!(try_job(&mut harness, "new", 0).is_err());
    assert_eq!(pass(&mut harness, "k", 0..30), 0);
}

#[test]
fn one_off_keys_displace_each_other_instead_of_being_rejected() {
    let mut harness = harness_with(|limits| limits.ids_max = 20);
    pass(&mut harness, "k", 0..10);
    for key in 0..50 {
        harness.wall_clock += Duration::from_secs(1);
        assert_eq!(pass(&mut harness, &format!("order-{key}"), 0..1), 1);
    }
    let remembered = (0..50).filter(|key| id_count(&harness, &format!("order-{key}")) == 1);
    assert_eq!(Vec::from_iter(remembered), Vec::from_iter(40..50));
    assert_eq!(pass(&mut harness, "k", 0..10), 0);
}

#[test]
fn jobs_are_accepted_again_after_a_clock_that_was_a_year_ahead() {
    let mut harness = harness_with(|limits| limits.ids_max = 20);
    restart_after(&mut harness, 365 * DAY);
    pass(&mut harness, "daily", 0..2);
    flood(&mut harness, "flood");
    harness.wall_clock -= 365 * DAY;
    for day in 1..30 {
        restart_after(&mut harness, DAY);
        assert_eq!(pass(&mut harness, "daily", 2 * day..2 * day + 2), 2);
    }
    assert_eq!(protected(&mut harness), 6);
}
