//! Goal: the end of `max_hold` or a revoke's deadline is announced to a callback one margin ahead, and loses no lock.

use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;

use super::timeline::{Timeline, guard, millis, work};
use crate::convert;
use crate::lock::options::LockOptions;
use crate::lock::status::StatusReader;

fn limited(options: LockOptions, max_hold_ms: u64) -> LockOptions {
    LockOptions {
        max_hold: Some(millis(max_hold_ms)),
        ..options
    }
}

fn revoke(timeline: &mut Timeline, within_ms: u64) {
    let request = v1::RevokeRequested {
        time_left: Some(convert::duration_to_wire(millis(within_ms))),
        ..v1::RevokeRequested::default()
    };
    timeline.receive(timeline.only_lock(), 0, Event::RevokeRequested(request));
}

/// Confirms a whole lease every 10 ms until an end is announced. Returns its time and reason.
fn run_until_announced(timeline: &mut Timeline, status: &StatusReader) -> (u64, &'static str) {
    while status.read().end_reason().is_none() {
        assert!(timeline.now < 100_000, "no end is announced");
        timeline.run_until(timeline.now + 10);
        timeline.answer_heartbeat();
    }
    let status = status.read();
    assert_eq!(status.lost_reason, None);
    (timeline.now, status.end_reason().expect("announced").as_str())
}

#[test]
fn the_earliest_margin_applies() {
    for (ttl, max_hold, revokes, expected) in [
        (2_000, 60_000, &[][..], (55_000, "MAX_HOLD")),
        (2_000, 18_000, &[600_000], (15_000, "MAX_HOLD")),
        (2_000, 60_000, &[18_000], (15_000, "REVOKED")),
        (2_000, 60_000, &[18_000, 24_000], (15_000, "REVOKED")),
        (2_000, 60_000, &[24_000, 18_000], (15_000, "REVOKED")),
    ] {
        let mut timeline = Timeline::new(false);
        let status = timeline.hold(limited(work(ttl), max_hold));
        for within in revokes {
            revoke(&mut timeline, *within);
        }
        assert_eq!(run_until_announced(&mut timeline, &status), expected);
    }
}

#[test]
fn a_repeated_revoke_keeps_its_margin() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold(work(600_000));
    revoke(&mut timeline, 12_000);
    timeline.run_until(9_000);
    revoke(&mut timeline, 3_000);
    timeline.run_until(9_990);
    assert_eq!(status.read().coming_end, None);
    timeline.run_until(10_000);
    assert!(status.read().coming_end.is_some());
}

/// The server started `max_hold` when it sent the grant, which may be long before the grant arrived.
#[test]
fn a_late_grant_does_not_use_up_the_margin() {
    for is_plain in [false, true] {
        let mut timeline = Timeline::new(is_plain);
        let status = timeline.hold_after(limited(work(12_000), 12_000), 3_000);
        timeline.run_until(9_750);
        assert_eq!(status.read().coming_end, None);
        timeline.run_until(9_760);
        assert!(status.read().coming_end.is_some());
        assert_eq!(timeline.run_until_lost(&status), 11_760);
    }
}

#[test]
fn a_guard_has_no_margin() {
    let mut timeline = Timeline::new(false);
    let status = timeline.hold(limited(guard(12_000), 12_000));
    timeline.run_until_lost(&status);
    assert_eq!(status.read().coming_end, None);
}
