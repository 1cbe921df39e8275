//! The numbers at which the counters of tickets and tokens continue after a take-over (J5), and after a restore.
//!
//! A counter starts at the wall clock, with 2^20 numbers for each second, and then falls behind it, because no shard is
//! that fast. So the clock is greater than all numbers in entries that a database has lost, or that a backup does not
//! contain.
//!
//! Invariant: a counter that is ahead of the clock gains little more than the time that has passed, unless the clock
//! goes back.

use std::time::Duration;

use crate::system::random::IdSource;

/// The numbers that a counter has for each second of the wall clock.
const SECOND: u64 = 1 << 20;
/// Added to a counter if the clock cannot tell how many numbers may be lost. A random part of the same size follows.
const JUMP: u64 = 16 * SECOND;
/// The least that a take-over adds to a counter that is ahead of the clock.
const STEP_MIN: u64 = SECOND / 64;
/// A restore adds this for clocks that differ, and for the jumps of the original store since the backup.
const RESTORE_MARGIN: u64 = 3_600 * SECOND;
/// Bound: the age of a backup that counts. Its clock may have been wrong by decades.
const AGE_MAX: u64 = 30 * 24 * 3_600 * SECOND;

/// Converts a time since 1970 into a value of a counter.
pub(super) fn number_at(unix_time: Duration) -> u64 {
    let fraction = u64::from(unix_time.subsec_micros()) * SECOND / 1_000_000;
    unix_time.as_secs().saturating_mul(SECOND).saturating_add(fraction)
}

/// Returns the start of a counter after a take-over. `mark` is its stored value, and `now` the result of [`number_at`]
/// for the present time. `written_at` is the second in which the newest entry was written, or zero.
pub(super) fn after_take_over(mark: u64, written_at: u64, now: u64, ids: &IdSource) -> u64 {
    let written = written_at.saturating_mul(SECOND);
    let was_ahead = written_at > 0 && mark > written.saturating_add(SECOND);
    let jump = JUMP + ids.draw() % JUMP;

    match now.checked_sub(written) {
        // The clock does not cover the numbers of lost entries, so the counter advances by the time that has passed.
        Some(passed) if was_ahead => {
            let step = passed.saturating_sub(SECOND).clamp(STEP_MIN, jump);
            now.max(mark + step)
        }
        // This is the usual case: the counter has fallen behind the clock.
        _ if mark <= now => now,
        // The counter is only slightly ahead, or the time of the newest entry is unknown.
        Some(_) => mark + SECOND,
        // The clock has gone back.
        None => mark + jump,
    }
}

/// Returns the start of all counters after a restore. It grows with the age of the backup, so that this can be restored
/// several times.
pub(super) fn after_restore(highest: u64, written_at: u64, now: u64) -> u64 {
    let written = written_at.saturating_mul(SECOND);
    let age = if written_at > 0 { now.saturating_sub(written) } else { 0 };
    // The counters of the original store may have reached this number since the backup.
    let of_original = highest.max(written).saturating_add(age.min(AGE_MAX));
    now.max(of_original).saturating_add(RESTORE_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000 * SECOND;
    const HOUR: u64 = 3_600 * SECOND;

    /// Restarts a server ten times per second for an hour. Returns its last mark.
    fn restart_often(mut mark: u64, start: u64) -> u64 {
        let ids = IdSource::seeded(1);
        for now in (start..start + HOUR).step_by(SECOND as usize / 10) {
            let next = after_take_over(mark, now / SECOND, now + SECOND / 20, &ids);
            assert!(next >= mark);
            mark = next + 4_096;
        }
        mark
    }

    /// Goal: a restore starts above all that the original has issued since the backup, however often it was restarted,
    /// and whatever the clocks of earlier servers were.
    #[test]
    fn a_restore_overtakes_the_original() {
        for lead in [0, 10 * SECOND, 1_000 * HOUR] {
            let original = restart_often(START + lead, START);
            assert!(original <= START + lead + HOUR + 2 * SECOND, "{lead}");
            let restored = after_restore(START + lead, START / SECOND, START + HOUR);
            assert!(restored > original, "{lead}");
            let again = after_restore(START + lead, START / SECOND, START + 2 * HOUR);
            assert!(again > restart_often(restored, START + HOUR), "{lead}");
        }
    }

    /// Goal: the clock of the backup counts if it is ahead of that of the restore.
    #[test]
    fn a_backup_from_the_future_keeps_its_time() {
        assert!(after_restore(0, (START + 99 * HOUR) / SECOND, START) > START + 99 * HOUR);
    }

    /// Goal: a counter that is ahead of the clock passes the numbers of lost entries.
    #[test]
    fn a_counter_ahead_of_the_clock_passes_lost_numbers() {
        let mark = START + HOUR;
        let ids = IdSource::seeded(1);
        assert!(after_take_over(mark, START / SECOND, START + 3 * SECOND, &ids) >= mark + 2 * SECOND);
        assert!(after_take_over(mark, START / SECOND, START - SECOND, &ids) >= mark + JUMP);
    }
}
