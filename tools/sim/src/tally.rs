//! Counts rare events, to show that the runs really include them.

use std::cell::RefCell;

#[derive(Clone, Copy)]
pub(crate) enum Event {
    WarmTakeover,
    ColdTakeover,
    Rollback,
    Fork,
    FormerPrimaryRead,
    LostAfterRead,
    TailOvertaken,
    Restore,
}

/// The plural of each event, in the same order.
pub const NAMES: [&str; 8] = [
    "warm takeovers",
    "cold takeovers",
    "rollbacks",
    "forks",
    "reads from a former primary",
    "standbys that had read lost entries",
    "tails overtaken by trimming",
    "restores under running servers",
];

thread_local!(static COUNTS: RefCell<[u64; NAMES.len()]> = RefCell::default());

pub(crate) fn count(event: Event) {
    COUNTS.with_borrow_mut(|counts| {
        if let Some(count) = counts.get_mut(event as usize) {
            *count += 1;
        }
    });
}

/// Returns the counts of this thread in the order of [`NAMES`], and resets them.
#[must_use]
pub fn take() -> [u64; NAMES.len()] {
    COUNTS.take()
}
