//! Estimates how many changes the store can write in a short time, so that renewals and unlocks never wait long behind new locks.
//!
//! The writer limits each entry to this number. New locks are refused while the changes of two such entries wait.

use std::time::Duration;

/// The intended duration of an entry under overload. Compaction can triple it, and a standby takes over after two seconds.
const ENTRY_TIME: Duration = Duration::from_millis(300);
/// With this, a store with a long latency still writes many changes at once.
const ENTRY_CHANGES_MIN: usize = 256;
/// Entries that take less time, or have fewer changes, show the latency of the store rather than its throughput.
const SLOW_TIME: Duration = Duration::from_millis(100);
const SLOW_CHANGES: usize = 64;
/// A store accepts a burst of this size after a quiet time, unless it is known to be slow.
pub(super) const BURST_CHANGES: usize = 2_048;

#[derive(Default)]
pub(super) struct Capacity {
    /// The changes that fit into [`ENTRY_TIME`], at the speed of the latest entry.
    measured: usize,
    /// True if the latest entry with many changes was slow.
    is_slow: bool,
}

impl Capacity {
    pub(super) fn record(&mut self, changes: usize, took: Duration) {
        let measured = changes as u128 * ENTRY_TIME.as_micros() / took.as_micros().max(1);
        self.measured = usize::try_from(measured).unwrap_or(usize::MAX);
        if changes >= SLOW_CHANGES {
            self.is_slow = took >= SLOW_TIME;
        }
    }

    pub(super) fn entry_max(&self) -> usize {
        self.measured.max(ENTRY_CHANGES_MIN)
    }

    pub(super) fn backlog_max(&self) -> usize {
        let burst = if self.is_slow { 0 } else { BURST_CHANGES };
        self.entry_max().saturating_mul(2).max(burst)
    }
}
