//! Issues the numbers of tickets, fencing tokens and records (rules G2, P3).

use crate::config::Config;
use crate::output::Step;
use crate::record::{Change, Records};

/// How far ahead of the counter the mark is set, so that few commits have to raise it.
const MARK_AHEAD: u64 = 4096;
/// Replaces `MARK_AHEAD` with background fsync. It is larger because raising the mark needs an fsync, which delays
/// requests on all shards.
const UNSYNCED_MARK_AHEAD: u64 = 65_536;

#[derive(Debug)]
pub(crate) struct Counter {
    /// The last number that was issued.
    pub last: u64,
    /// Every new number is greater than this value (P3).
    pub floor: u64,
    /// The highest number that may be issued. A `Change::Mark` raises it before a higher number is used (G2).
    pub mark: u64,
    /// The initial value of this store's counter. Every number ever issued is greater.
    pub base: u64,
    mark_ahead: u64,
}

impl Counter {
    /// Continues after the persisted mark, because any number up to it may have been issued.
    pub(crate) fn recover(records: &Records, config: &Config) -> Self {
        Self {
            last: records.mark,
            floor: 0,
            mark: records.mark,
            base: records.base,
            mark_ahead: match config.unsynced_lease_max {
                Some(_) => UNSYNCED_MARK_AHEAD,
                None => MARK_AHEAD,
            },
        }
    }

    /// Returns a new number. If it exceeds the mark, the same step raises the mark (G2).
    pub(crate) fn next(&mut self, step: &mut Step) -> u64 {
        self.last = self.last.max(self.floor) + 1;
        // Bound: clients may store these numbers as doubles, which represent integers exactly up to 2^53.
        assert!(
            self.last < 1 << 53,
            "the shard has run out of ticket numbers and fencing tokens (the limit is 2^53)"
        );
        if self.last > self.mark {
            self.mark = self.last + self.mark_ahead;
            step.changes.push(Change::Mark(self.mark));
        }
        self.last
    }
}
