//! Goal: a manual hold needs no client, keeps its place in the queue, and lasts exactly until its end (T8).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, LockRequest, Renew, Unlock};
use ticketlock_core::shard::ManualChange;
use ticketlock_core::types::{LockSpec, OnDisconnect, OutcomeStatus, StreamKind};

use crate::harness::{ShardHarness, request};

const HOUR: Duration = Duration::from_secs(3600);
const MOMENT: Duration = Duration::from_millis(1);

pub fn take_by_hand(harness: &mut ShardHarness, key: &str, owner: &str, left: Duration) {
    let spec = LockSpec {
        wait_timeout: Some(left),
        on_disconnect: OnDisconnect::Lease,
        is_manual: true,
        ..LockSpec::exclusive(key, owner)
    };
    harness.apply(Command::Lock(LockRequest::new(spec, left)));
}

pub fn lock(harness: &mut ShardHarness, key: &str, owner: &str) {
    let mut request = request(LockSpec::exclusive(key, owner));
    request.stream = Some(harness.new_stream(StreamKind::Plain));
    harness.apply(Command::Lock(request));
}

/// Lets time pass, and returns the owners of the holder and the waiters.
fn owners_after(harness: &mut ShardHarness, time: Duration) -> String {
    harness.advance(time, |_, _, _| {});
    let view = harness.shard.get("k", 9, None, harness.now);
    let holders = view.holders.iter().map(|it| format!("[{}]", it.spec.owner));
    let waiters = view.waiters.iter().map(|it| it.spec.owner.to_string());
    holders.chain(waiters).collect::<Vec<_>>().join(" ")
}

pub fn unlock(harness: &mut ShardHarness) {
    let token = harness.shard.get("k", 0, None, harness.now).holders[0].token;
    harness.apply(Command::Unlock(Unlock {
        key: "k".into(),
        owner: "".into(),
        token: Some(token),
        ..Unlock::default()
    }));
}

#[test]
fn the_end_does_not_depend_on_the_time_of_the_grant() {
    let mut harness = ShardHarness::new(Config::default());
    lock(&mut harness, "k", "ann");
    take_by_hand(&mut harness, "k", "short", HOUR);
    take_by_hand(&mut harness, "k", "long", 3 * HOUR);
    lock(&mut harness, "k", "bob");
    assert_eq!(owners_after(&mut harness, HOUR - MOMENT), "[ann] short long bob");
    assert_eq!(owners_after(&mut harness, HOUR + MOMENT), "[ann] long bob");
    unlock(&mut harness);
    assert_eq!(owners_after(&mut harness, HOUR - MOMENT), "[long] bob");
    assert_eq!(owners_after(&mut harness, MOMENT), "[bob]");
    let hold = harness.records.tickets[0].hold.as_ref().unwrap();
    assert_ne!(hold.previous_outcome.status, OutcomeStatus::Success);
    harness.drain();
}

#[test]
fn clients_can_neither_unlock_nor_shorten_it() {
    let mut harness = ShardHarness::new(Config::default());
    take_by_hand(&mut harness, "k", "ops", HOUR);
    unlock(&mut harness);
    let token = harness.shard.get("k", 0, None, harness.now).holders[0].token;
    harness.apply(Command::Renew(Renew {
        key: "k".into(),
        owner: "".into(),
        token,
        ttl: Some(MOMENT),
        ..Renew::default()
    }));
    lock(&mut harness, "k", "ops");
    assert_eq!(owners_after(&mut harness, HOUR - MOMENT), "[ops] ops");
    harness.drain();
}

#[test]
fn a_new_end_survives_a_restart() {
    let mut harness = ShardHarness::new(Config::default());
    take_by_hand(&mut harness, "k", "first", HOUR);
    assert!(harness.change_manual_hold("k", ManualChange::End(5 * HOUR, Box::default())));
    take_by_hand(&mut harness, "k", "second", 9 * HOUR);
    assert!(!harness.change_manual_hold("k", ManualChange::Release(String::new())));
    assert_eq!(owners_after(&mut harness, 2 * HOUR), "[first] second");
    let left = |spec: &LockSpec| spec.wait_timeout?.checked_sub(2 * HOUR);
    harness.restart_with(|recovery| recovery.manual_time_left = left);
    assert_eq!(owners_after(&mut harness, 3 * HOUR - MOMENT), "[first] second");
    assert_eq!(owners_after(&mut harness, MOMENT), "[second]");
    assert!(harness.change_manual_hold("k", ManualChange::Release(String::new())));
    assert_eq!(owners_after(&mut harness, Duration::ZERO), "");
    harness.drain();
}

#[test]
fn the_downtime_of_the_server_counts() {
    let mut harness = ShardHarness::new(Config::default());
    take_by_hand(&mut harness, "k", "first", 4 * HOUR);
    assert_eq!(owners_after(&mut harness, HOUR), "[first]");
    // By the wall clock, the server was down for two of the remaining three hours.
    harness.restart_with(|recovery| recovery.manual_time_left = |_| Some(HOUR));
    assert_eq!(owners_after(&mut harness, HOUR - MOMENT), "[first]");
    assert_eq!(owners_after(&mut harness, MOMENT), "");
}

#[test]
fn a_wall_clock_that_was_set_back_does_not_prolong_a_hold() {
    let mut harness = ShardHarness::new(Config::default());
    take_by_hand(&mut harness, "k", "first", 3 * HOUR);
    assert_eq!(owners_after(&mut harness, HOUR), "[first]");
    harness.restart_with(|recovery| recovery.manual_time_left = |_| Some(1_000 * HOUR));
    assert_eq!(owners_after(&mut harness, 2 * HOUR - MOMENT), "[first]");
    assert_eq!(owners_after(&mut harness, MOMENT), "");
}
