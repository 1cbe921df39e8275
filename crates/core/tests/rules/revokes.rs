//! Goal: the deadline of an operator is kept until the hold ends, whatever restarts and wall clocks do (T9).

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, ForceReply};
use ticketlock_core::output::Event;
use ticketlock_core::types::{LockSpec, StreamKind};

use crate::harness::{ShardHarness, request};
use crate::manual::{lock, unlock};

const SECOND: Duration = Duration::from_secs(1);

fn seconds_left(harness: &ShardHarness) -> Vec<u64> {
    let pending = harness.shard.pending_revokes();
    // A restart takes a nanosecond.
    let left = pending.map(|it| it.deadline.since(harness.now) + SECOND / 2);
    left.map(|it| it.as_secs()).collect()
}

#[test]
fn the_earliest_deadline_survives_restarts() {
    let mut harness = ShardHarness::new(Config::default());
    lock(&mut harness, "k", "ann");
    let token = harness.grants[0].token;
    for within in [20, 10, 15] {
        let reply = harness.request_revoke("k", token, within * SECOND);
        assert!(matches!(reply, ForceReply::Requested { .. }), "{reply:?}");
    }
    assert_eq!(seconds_left(&harness), [10]);
    let asked_at = harness.wall_clock;
    for (wall_clock, left) in [(asked_at + 4 * SECOND, 6), (asked_at / 2, 10), (asked_at * 2, 0)] {
        harness.wall_clock = wall_clock;
        harness.restart();
        assert_eq!(seconds_left(&harness), [left]);
    }
}

#[test]
fn the_holder_is_told_the_deadline_that_applies() {
    let mut harness = ShardHarness::new(Config::default());
    lock(&mut harness, "k", "ann");
    let token = harness.grants[0].token;
    for (within, told) in [(20, 20), (10, 10), (15, 10)] {
        harness.request_revoke("k", token, within * SECOND);
        let event = harness.sent.last();
        assert!(
            matches!(event, Some(Event::RevokeRequested { left, .. }) if *left == told * SECOND),
            "{event:?}"
        );
    }
}

#[test]
fn the_deadline_ends_with_its_hold() {
    let mut harness = ShardHarness::new(Config::default());
    lock(&mut harness, "k", "ann");
    lock(&mut harness, "k", "bob");
    let token = harness.grants[0].token;
    harness.request_revoke("k", token, SECOND);
    unlock(&mut harness);
    assert_eq!(harness.request_revoke("k", token, SECOND), ForceReply::AlreadyReleased);
    assert_eq!(seconds_left(&harness), []);
    harness.restart();
    assert_eq!(seconds_left(&harness), []);
}

#[test]
fn the_deadline_does_not_shorten_min_hold() {
    for is_released in [false, true] {
        let mut harness = ShardHarness::new(Config::default());
        let mut first = request(LockSpec {
            min_hold: 60 * SECOND,
            ..LockSpec::exclusive("k", "ann")
        });
        first.stream = Some(harness.new_stream(StreamKind::Plain));
        harness.apply(Command::Lock(first));
        lock(&mut harness, "k", "bob");
        let token = harness.grants[0].token;
        harness.request_revoke("k", token, SECOND);

        // The server writes its audit log between finding a deadline and ending the hold.
        let due = harness.shard.pending_revokes().next().expect("a revoke").clone();
        if is_released {
            unlock(&mut harness);
        }
        let (reply, _) = harness.change(|shard, now, step| shard.enforce_revoke(&due, now, step));

        assert_eq!(reply == ForceReply::AlreadyReleased, is_released);
        assert!(harness.shard.get("k", 0, None, harness.now).holders.is_empty());
    }
}
