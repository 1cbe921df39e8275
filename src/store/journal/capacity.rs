//! Estimates how much the store can write in a short time, so that renewals and unlocks never wait long behind new
//! locks.
//!
//! The writer limits the changes in each entry to this size. New locks are refused while those of two such entries
//! wait.

use std::time::Duration;

/// The intended duration of an entry under overload. Compaction can triple it, and a standby takes over after two
/// seconds.
const ENTRY_TIME: Duration = Duration::from_millis(300);
/// With this, a store with a long latency still writes a few hundred changes at once.
const ENTRY_BYTES_MIN: usize = 32 * 1024;
/// The duration of a smaller entry shows the latency of the store rather than its throughput, so it is no reason to
/// refuse locks.
const MEASURABLE_BYTES: usize = 8 * 1024;
/// The backlog that a store accepts before its throughput is known.
pub(super) const FIRST_BACKLOG_BYTES: usize = 256 * 1024;
/// The usual size of a change that creates a ticket.
pub(super) const CHANGE_BYTES: usize = 128;

pub(super) struct Capacity {
    /// The writer adds no further commit to an entry of this size.
    pub(super) entry_bytes: usize,
    /// New locks are refused while changes of this size wait.
    pub(super) backlog_bytes: usize,
}

impl Capacity {
    pub(super) fn new() -> Self {
        Self {
            entry_bytes: ENTRY_BYTES_MIN,
            backlog_bytes: FIRST_BACKLOG_BYTES,
        }
    }

    /// Call this after an entry of this size was written.
    pub(super) fn record(&mut self, bytes: usize, took: Duration) {
        let measured = bytes as u128 * ENTRY_TIME.as_micros() / took.as_micros().max(1);
        self.entry_bytes = usize::try_from(measured).unwrap_or(usize::MAX).max(ENTRY_BYTES_MIN);
        if bytes >= MEASURABLE_BYTES {
            self.backlog_bytes = self.entry_bytes.saturating_mul(2);
        }
    }
}
