//! Goal: a callback is cancelled one margin before its unconfirmed lease expires, but only after a renewal has failed.

use futures_util::FutureExt as _;
use ticketlock_proto::v1::session_call::Call;

use super::timeline::{Timeline, guard, millis, work};
use crate::Error;
use crate::lock::options::LockOptions;
use crate::types::{LostReason, SameOwner};

fn reentry(options: LockOptions) -> LockOptions {
    LockOptions {
        same_owner: SameOwner::Reenter,
        ..options
    }
}

#[test]
fn the_renewal_and_the_loss_are_earlier_by_the_margin() {
    for (options, renewal, loss, unlock) in [
        (work(30_000), 5_000, 24_400, 30_000),
        (work(3_000), 500, 2_440, 3_000),
        (work(1_500), 500, 1_470, 1_470),
        (guard(30_000), 10_000, 29_400, 29_400),
    ] {
        for is_plain in [false, true] {
            let mut timeline = Timeline::new(is_plain);
            let status = timeline.hold(options.clone());
            assert_eq!(timeline.run_until_lost(&status), loss);
            assert_eq!(timeline.first_renewal(), Some(renewal));

            timeline.run_until(unlock);
            let calls = timeline.calls_since(loss);
            let is_abandoned = matches!(&*calls, [(at, Call::Unlock(call))] if call.abandoned && *at == unlock);
            assert!(is_abandoned, "{calls:?}");
        }
    }
}

#[test]
fn a_lease_that_ends_with_max_hold_has_no_margin_and_needs_no_unlock() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let status = timeline.hold(LockOptions {
            max_hold: Some(millis(30_000)),
            ..work(30_000)
        });
        assert_eq!(timeline.run_until_lost(&status), 29_400);
        assert_eq!(timeline.first_renewal(), Some(10_000));

        timeline.run_until(31_000);
        let calls = timeline.calls_since(29_400);
        assert!(calls.is_empty(), "{calls:?}");
    }
}

#[test]
fn a_program_that_has_stalled_renews_first() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold(work(30_000));
    timeline.wake_at(26_000);
    assert_eq!(timeline.first_renewal(), Some(26_000));
    timeline.run_until(26_990);
    timeline.answer_heartbeat();
    assert_eq!(timeline.run_until_lost(&status), 26_000 + 24_400);
}

#[test]
fn a_stall_during_the_last_renewal_is_excused_once() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold(work(30_000));
    timeline.run_until(23_500);
    timeline.wake_at(25_000);
    assert_eq!(status.read().lost_reason, None);
    timeline.wake_at(27_000);
    assert_eq!(status.read().lost_reason, Some(LostReason::Unconfirmed));
}

#[test]
fn work_does_not_begin_in_the_margin() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold_after(work(30_000), 27_000);
    assert!(!status.read().is_confirmed);
    timeline.run_until(27_010);
    timeline.answer_heartbeat();
    assert!(status.read().is_confirmed);
}

#[test]
fn other_locks_get_renew_calls_in_place_of_heartbeats() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold(work(3_000));
    timeline.hold(LockOptions {
        key: "other".to_owned(),
        ..guard(30_000)
    });
    let loss = timeline.run_until_lost(&status);
    timeline.answer_heartbeat();
    assert_eq!(status.read().promised_until, Some(millis(2_940)), "the loss is final");

    let calls = timeline.calls_since(loss);
    assert!(
        matches!(&*calls, [(_, Call::Renew(item))] if item.key == "other"),
        "{calls:?}"
    );
    assert!(
        timeline
            .sent
            .iter()
            .all(|(at, message)| *at < loss || !message.heartbeat)
    );
}

#[test]
fn a_reentry_keeps_the_rule_of_the_first_request() {
    for (first, second, loss) in [
        (work(30_000), guard(30_000), 24_400),
        (guard(30_000), work(30_000), 29_400),
    ] {
        let mut timeline = Timeline::new(false);
        let first = timeline.hold(first);
        let second = timeline.hold(reentry(second));
        assert_eq!(timeline.run_until_lost(&second), loss);
        assert!(first.read().lost_reason.is_some());
    }
}

#[test]
fn no_reentry_revives_a_lock_that_was_given_up() {
    let mut timeline = Timeline::new(false);
    let first = timeline.hold(work(30_000));
    let (_, unanswered) = timeline.request(reentry(guard(30_000)));
    timeline.run_until_lost(&first);
    let (_, later) = timeline.request(reentry(guard(30_000)));
    for status in [unanswered, later] {
        let answer = status.grant().now_or_never();
        assert!(matches!(answer, Some(Err(Error::Lost(_)))), "{answer:?}");
    }
}
