//! Goal: a lock on plain streams, which have no heartbeats, gets each rule in which it differs from a session's lock.

use futures_util::FutureExt as _;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;

use super::timeline::{Timeline, granted, guard, millis, unavailable};
use crate::lock::options::LockOptions;
use crate::types::{LostReason, OnDisconnect, Unlocked};

const TTL_MS: u64 = 30_000;

/// Queues a request, and returns its ID.
fn enqueue(timeline: &mut Timeline, options: LockOptions) -> u64 {
    let (id, _) = timeline.request(options);
    let id = id.expect("accepted");
    timeline.receive(id, 0, Event::Queued(v1::Queued::default()));
    id
}

/// Starts to unlock the only lock, and returns the call ID of the unlock.
fn unlock(timeline: &mut Timeline) -> u64 {
    let id = timeline.only_lock();
    timeline.state.abandon(id, millis(timeline.now));
    timeline.send();
    *timeline.state.pending_calls.keys().max().expect("an unlock")
}

#[test]
fn the_lease_is_renewed_with_calls() {
    let mut timeline = Timeline::new(true);
    let _status = timeline.hold(guard(TTL_MS));
    timeline.run_until(15_000);
    let calls = timeline.calls_since(1);
    assert!(matches!(&*calls, [(10_000, Call::Renew(_))]), "{calls:?}");
}

/// The server may reject the new `Lock` stream, for example at its limit of streams, and still accept renewals.
#[test]
fn a_renewal_that_is_lost_with_the_stream_is_repeated_without_a_new_grant() {
    let mut timeline = Timeline::new(true);
    let _status = timeline.hold(guard(TTL_MS));
    timeline.run_until(11_000);
    timeline.reconnect();
    timeline.run_until(12_000);
    let calls = timeline.calls_since(11_000);
    assert!(
        matches!(&*calls, [(_, Call::Lock(_)), (_, Call::Renew(_))]),
        "{calls:?}"
    );
}

#[test]
fn a_waiter_needs_no_response_to_heartbeats() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let id = enqueue(&mut timeline, guard(TTL_MS));
        timeline.run_until(20_000);
        let now = millis(timeline.now);
        assert_eq!(timeline.state.should_replace_stream(now), !is_plain);
        assert_eq!(timeline.state.is_waiting_in_queue(id, now), is_plain);
    }
}

/// The grant itself guarantees no lease there, so it cannot be what marks the lock as connected.
#[test]
fn a_repeated_grant_restores_a_lock_that_requires_its_stream() {
    let mut timeline = Timeline::new(true);
    let status = timeline.hold(LockOptions {
        on_disconnect: Some(OnDisconnect::Release),
        ..guard(TTL_MS)
    });
    timeline.reconnect();
    assert!(status.read().lacks_required_stream);

    timeline.receive(timeline.only_lock(), 0, granted());
    assert!(!status.read().lacks_required_stream);
    assert!(!status.read().is_disconnected);
}

#[test]
fn a_caller_waits_one_lease_for_the_confirmation_of_any_grant() {
    for (is_plain, confirm_by) in [(false, None), (true, Some(millis(2_000 + TTL_MS)))] {
        let mut timeline = Timeline::new(is_plain);
        let id = enqueue(&mut timeline, guard(TTL_MS));
        timeline.run_until(2_000);
        timeline.receive(id, 0, granted());
        let hold = timeline.state.locks.get(&id).and_then(|entry| entry.hold());
        assert_eq!(hold.expect("granted").confirm_by, confirm_by);
    }
}

/// A standby closes a session's stream itself. With plain streams, only a new connection finds the active server.
#[test]
fn a_request_that_a_standby_rejects_moves_to_a_new_connection() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let id = enqueue(&mut timeline, guard(TTL_MS));
        timeline.receive(id, 0, unavailable("NOT_ACTIVE"));
        assert_eq!(timeline.state.has_to_reconnect, is_plain);
    }
}

/// If the lock is gone at the first attempt, another process has released it. Later, an earlier attempt may have.
#[test]
fn an_unlock_counts_the_attempts_of_its_transport() {
    for (attempts, expected) in [(1, LostReason::Disconnected.into()), (2, Unlocked::Unlocked)] {
        let mut timeline = Timeline::new(true);
        let status = timeline.hold(guard(TTL_MS));
        let call = unlock(&mut timeline);
        for _ in 0..attempts {
            timeline.state.count_plain_unlock(call);
        }

        let mut response = v1::UnlockResponse::default();
        response.set_result(v1::UnlockResult::AlreadyReleased);
        response.set_released_by(v1::ReleasedBy::Unknown);
        timeline.receive(call, 0, Event::Unlock(response));
        let result = status.unlock_result().now_or_never().flatten().expect("answered");
        assert_eq!(result.expect("no error"), expected);
    }
}

/// Each lock's session keeps the client alive until it ends.
#[test]
fn an_unanswered_unlock_is_given_up_after_an_hour() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let _status = timeline.hold(guard(TTL_MS));
        unlock(&mut timeline);
        timeline.run_until(3_590_000);
        assert!(!timeline.state.locks.is_empty());
        timeline.run_until(3_620_000);
        assert_eq!(timeline.state.locks.is_empty(), is_plain);
    }
}

/// A session stays on a responsive stream while its unlock waits for the store, because its other locks need that stream.
#[test]
fn an_overdue_unlock_moves_to_a_new_connection() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let _status = timeline.hold(guard(TTL_MS));
        let call = unlock(&mut timeline);
        if is_plain {
            timeline.state.count_plain_unlock(call);
        }
        for second in 1..=20 {
            timeline.run_until(second * 1_000);
            timeline.answer_heartbeat();
        }
        assert_eq!(timeline.state.has_to_reconnect, is_plain);
    }
}
