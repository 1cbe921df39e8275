//! Goal: the checker finds a violation of each property, and reports none for similar histories that are valid.

#![expect(
    clippy::indexing_slicing,
    clippy::expect_used,
    clippy::print_stderr,
    reason = "tests"
)]

mod lock_model;

use std::sync::Arc;
use std::time::Duration;

use lock_model::{NEVER, Random};
use rustix::time::{ClockId, clock_gettime};
use ticketlock_history::{Event, EventKind, History, Mode, Property, Time, UnlockAnswer};

fn s(seconds: u64) -> Time {
    Duration::from_secs(seconds)
}

/// The complete history of one key, from tuples of the time in seconds, the request and the event.
fn history(events: &[(u64, u64, EventKind)]) -> History {
    let key: Arc<str> = "key".into();
    let event = |(at, request, kind): &(u64, u64, EventKind)| Event {
        at: s(*at),
        key: Arc::clone(&key),
        request: *request,
        kind: kind.clone(),
    };
    History {
        events: events.iter().map(event).collect(),
        complete: true,
    }
}

const REQUESTED: EventKind = EventKind::Requested(Mode::Exclusive);
const SHARED: EventKind = EventKind::Requested(Mode::Shared);
const RELEASED: EventKind = EventKind::Unlocked(UnlockAnswer::Released);

fn granted(token: u64) -> EventKind {
    EventKind::Granted {
        token,
        valid_until: NEVER,
    }
}

fn granted_until(token: u64, valid_until: u64) -> EventKind {
    EventKind::Granted {
        token,
        valid_until: s(valid_until),
    }
}

fn read(sent_at: u64, tokens: &[u64]) -> EventKind {
    EventKind::Read {
        sent_at: s(sent_at),
        tokens: tokens.to_vec(),
    }
}

#[track_caller]
fn assert_violates(events: &[(u64, u64, EventKind)], property: Property) {
    let violations = history(events).violations();
    let properties: Vec<Property> = violations.iter().map(|it| it.property).collect();
    assert!(properties.contains(&property), "{property} is not among {violations:?}");
}

#[track_caller]
fn assert_valid(events: &[(u64, u64, EventKind)]) {
    assert_eq!(history(events).violations(), []);
}

#[test]
fn overlapping_exclusive_holds() {
    let both = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 2, REQUESTED),
        (4, 2, granted(2)),
    ];
    assert_violates(&both, Property::MutualExclusion);
}

#[test]
fn read_with_two_exclusive_holders() {
    let mut events = vec![
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (4, 2, REQUESTED),
    ];
    events.extend([(5, 2, granted(2)), (6, 1, RELEASED), (7, 3, read(2, &[1, 2]))]);
    assert_violates(&events, Property::MutualExclusion);
}

#[test]
fn unlock_of_an_expired_lock_after_the_next_grant() {
    let mut events = vec![
        (1, 1, REQUESTED),
        (2, 1, granted_until(1, 2)),
        (3, 2, REQUESTED),
        (4, 2, granted(2)),
    ];
    events.extend([(5, 1, EventKind::Unlocking), (6, 1, RELEASED)]);
    assert_violates(&events, Property::MutualExclusion);
}

#[test]
fn unlock_after_the_next_grant() {
    let late = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 2, REQUESTED),
        (4, 2, granted(2)),
        (5, 1, EventKind::Unlocking),
        (6, 1, RELEASED),
    ];
    assert_violates(&late, Property::MutualExclusion);
}

#[test]
fn shared_and_exclusive_holds_overlap() {
    let both = [
        (1, 1, SHARED),
        (2, 1, granted(1)),
        (3, 2, REQUESTED),
        (4, 2, granted(2)),
    ];
    assert_violates(&both, Property::MutualExclusion);
    let readers = [(1, 1, SHARED), (2, 1, granted(1)), (3, 2, SHARED), (4, 2, granted(2))];
    assert_valid(&readers);
}

#[test]
fn permits_beyond_the_capacity() {
    let of = |permits| EventKind::Requested(Mode::Permits { permits, capacity: 3 });
    let over = [(1, 1, of(2)), (2, 1, granted(1)), (3, 2, of(2)), (4, 2, granted(2))];
    assert_violates(&over, Property::MutualExclusion);
    let within = [(1, 1, of(2)), (2, 1, granted(1)), (3, 2, of(1)), (4, 2, granted(2))];
    assert_valid(&within);
}

#[test]
fn token_granted_to_two_requests() {
    let twice = [
        (1, 1, REQUESTED),
        (2, 1, granted(7)),
        (3, 1, EventKind::Unlocking),
        (4, 1, RELEASED),
        (5, 2, REQUESTED),
        (6, 2, granted(7)),
    ];
    assert_violates(&twice, Property::TokenGrowth);
}

#[test]
fn decreasing_token() {
    let shrank = [
        (1, 1, REQUESTED),
        (2, 1, granted(7)),
        (3, 1, EventKind::Unlocking),
        (4, 1, RELEASED),
        (5, 2, REQUESTED),
        (6, 2, granted(6)),
    ];
    assert_violates(&shrank, Property::TokenGrowth);
}

#[test]
fn overtaken_request() {
    let overtaken = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 2, REQUESTED),
        (4, 2, EventKind::Queued),
        (5, 3, REQUESTED),
        (6, 3, EventKind::Queued),
        (7, 1, EventKind::Unlocking),
        (8, 1, RELEASED),
        (9, 3, granted(2)),
        (10, 3, EventKind::Unlocking),
        (11, 3, RELEASED),
        (12, 2, granted(3)),
    ];
    assert_violates(&overtaken, Property::Fifo);
    // If both requests were sent before either was queued, their order is unknown.
    let mut together = overtaken.clone();
    together[4].0 = 3;
    assert_valid(&together);
    // An interrupted request may be overtaken.
    let mut interrupted = overtaken.to_vec();
    interrupted.push((5, 2, EventKind::Interrupted));
    assert_valid(&interrupted);
}

#[test]
fn overtaken_request_that_is_never_granted() {
    let overtaken = [
        (1, 1, REQUESTED),
        (2, 1, EventKind::Queued),
        (3, 2, REQUESTED),
        (4, 2, granted(1)),
        (6, 1, EventKind::Leaving),
    ];
    assert_violates(&overtaken, Property::Fifo);
    let mut left = overtaken.clone();
    left[4].0 = 3;
    assert_valid(&left);
    // Shared locks are granted together, and a client may leave before it is notified.
    let mut together = overtaken.clone();
    together[0].2 = SHARED;
    together[2].2 = SHARED;
    assert_valid(&together);
}

#[test]
fn lock_lost_before_its_lease() {
    let early = [(1, 1, REQUESTED), (2, 1, granted_until(1, 30)), (9, 1, EventKind::Lost)];
    assert_violates(&early, Property::LeaseKept);
    // An unlock request after the loss does not excuse it.
    let mut late = early.to_vec();
    late.push((9, 1, EventKind::Unlocking));
    assert_violates(&late, Property::LeaseKept);
    // A client may stop relying on its lock at any time.
    let mut gave_up = early.clone();
    gave_up[2].2 = EventKind::GaveUp;
    assert_valid(&gave_up);
    let mut in_time = early.clone();
    in_time[2].0 = 31;
    assert_valid(&in_time);
}

#[test]
fn lock_ended_before_its_unlock() {
    let gone = [
        (1, 1, REQUESTED),
        (2, 1, granted_until(1, 30)),
        (3, 1, EventKind::Unlocking),
        (4, 1, EventKind::Unlocked(UnlockAnswer::AlreadyReleased)),
    ];
    assert_violates(&gone, Property::LeaseKept);
    // The first of two unlock requests may have released the lock, although its response was lost.
    let mut repeat = gone.to_vec();
    repeat.insert(3, (4, 1, EventKind::Unlocking));
    assert_valid(&repeat);
}

#[test]
fn next_grant_within_the_lease() {
    let early = [
        (1, 1, REQUESTED),
        (2, 1, granted_until(1, 30)),
        (3, 2, REQUESTED),
        (29, 2, granted(2)),
    ];
    assert_violates(&early, Property::MutualExclusion);
    let mut in_time = early.clone();
    in_time[3].0 = 30;
    assert_valid(&in_time);
    // If the client is notified after its lease, another client may already hold the lock.
    let mut late = early.clone();
    late[1] = (30, 1, granted_until(1, 30));
    assert_valid(&late);
    let mut renewed = in_time.to_vec();
    renewed.push((20, 1, EventKind::StillHeld { valid_until: s(40) }));
    assert_violates(&renewed, Property::MutualExclusion);
}

#[test]
fn unknown_token() {
    let forgotten = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (4, 1, EventKind::Unlocked(UnlockAnswer::NotFound)),
    ];
    assert_violates(&forgotten, Property::NothingLost);
}

#[test]
fn released_lock_is_held_again() {
    let undone = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (4, 1, RELEASED),
        (6, 9, read(5, &[1])),
    ];
    assert_violates(&undone, Property::NothingLost);
    // A read that was sent before the answer to the unlock request may still show the lock.
    let mut concurrent = undone.clone();
    concurrent[4].2 = read(3, &[1]);
    assert_valid(&concurrent);
}

#[test]
fn hold_missing_in_a_read() {
    let hidden = [(1, 1, REQUESTED), (2, 1, granted(1)), (5, 9, read(4, &[]))];
    assert_violates(&hidden, Property::NothingLost);
    let shown = [(1, 1, REQUESTED), (2, 1, granted(1)), (5, 9, read(4, &[1]))];
    assert_valid(&shown);
}

#[test]
fn token_released_twice() {
    let twice = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (4, 1, RELEASED),
        (5, 1, EventKind::Unlocking),
        (6, 1, RELEASED),
    ];
    assert_violates(&twice, Property::ExactlyOnce);
}

#[test]
fn request_granted_twice() {
    let twice = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (4, 1, RELEASED),
        (5, 1, REQUESTED),
        (6, 1, granted(2)),
    ];
    assert_violates(&twice, Property::ExactlyOnce);
    // A retry that returns the same token is not a second grant.
    let repeat = [
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (5, 1, REQUESTED),
        (6, 1, granted(1)),
    ];
    assert_valid(&repeat);
}

#[test]
fn waiter_without_a_final_response() {
    let left = [(1, 1, REQUESTED), (2, 1, EventKind::Queued)];
    assert_violates(&left, Property::NoLostWaiter);
    let mut refused = left.to_vec();
    refused.push((9, 1, EventKind::Refused));
    assert_valid(&refused);
}

#[test]
fn unanswered_requests_may_have_taken_effect() {
    // Neither the unlock of request 1 nor request 2 was answered.
    assert_valid(&[
        (1, 1, REQUESTED),
        (2, 1, granted(1)),
        (3, 1, EventKind::Unlocking),
        (3, 2, REQUESTED),
        (4, 2, EventKind::Leaving),
        (5, 3, REQUESTED),
        (6, 3, granted(9)),
    ]);
}

#[test]
fn a_million_events_are_checked_in_seconds() {
    let mut random = Random(1);
    let mut events = Vec::new();
    for key in 0..20 {
        let mut of_key = lock_model::history(&mut random, &format!("key {key}"), 4, 150_000);
        for event in &mut of_key {
            event.request += key << 32;
        }
        events.append(&mut of_key);
    }
    assert!(events.len() > 1_000_000, "{} events", events.len());
    let history = History {
        events,
        complete: false,
    };
    // Other programs can take the processor away, so only the time of this thread counts.
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("not negative");
    let started = used();
    assert_eq!(history.violations(), []);
    let elapsed = used() - started;
    eprintln!("{} events checked in {elapsed:?}", history.events.len());
    assert!(elapsed < Duration::from_secs(20), "checked in {elapsed:?}");
}
