//! Estimates how many changes the store can write in a short time, so that renewals and unlocks never wait long behind new locks.
//!
//! The writer limits each entry to this number. New locks are refused while the changes of two such entries wait.

use std::time::Duration;

/// The intended duration of an entry under overload. It must be well below the time after which a standby takes over.
const ENTRY_TIME: Duration = Duration::from_millis(300);
/// Entries that take less time, or have fewer changes, mostly show the latency of the store and not its throughput.
const SLOW_TIME: Duration = Duration::from_millis(100);
const SLOW_CHANGES: usize = 64;
/// The capacity of a store that was not slow recently, so that it accepts a burst after a quiet time.
pub(super) const USUAL_CAPACITY: usize = 1_024;
/// The lowest capacity. With it, a store with a long latency still writes many changes at once.
const CAPACITY_MIN: usize = 256;

/// Returns the capacity after an entry with this number of changes has taken this time.
pub(super) fn next_capacity(capacity: usize, changes: usize, took: Duration) -> usize {
    let measured = changes as u128 * ENTRY_TIME.as_micros() / took.as_micros().max(1);
    let measured = usize::try_from(measured).unwrap_or(usize::MAX);
    match (took >= SLOW_TIME, changes >= SLOW_CHANGES) {
        (true, true) => measured.max(CAPACITY_MIN),
        (true, false) => capacity.min(USUAL_CAPACITY),
        (false, _) => measured.max(capacity.saturating_mul(2).min(USUAL_CAPACITY)),
    }
}
