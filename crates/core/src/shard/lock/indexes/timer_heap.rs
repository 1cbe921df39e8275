//! A binary min-heap of a shard's timers. Most timers have a later deadline than all existing ones and are cancelled
//! soon after being set. They never leave the bottom of the heap, so their cost does not depend on the number of other
//! timers.

use alloc::vec::Vec;

use crate::shard::lock::state::{KeyIndex, TicketIndex};
use crate::types::{TicketId, Time};

/// The ticket or key that a timer belongs to. Among timers with the same deadline, older tickets fire first and keys
/// fire last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// For the wait timeout, the lease, the grace period, the acknowledgement and the `Expiring` event.
    Ticket(TicketId, TicketIndex),
    /// For lock delays, and for `Queued` and `Contended` updates.
    Key(KeyIndex),
}

impl Timer {
    /// Returns this timer's index in `TimerHeap::positions`: even for tickets, odd for keys.
    fn slot(self) -> usize {
        match self {
            Self::Ticket(_, index) => 2 * index,
            Self::Key(key) => 2 * key + 1,
        }
    }
}

/// A timer and its deadline, which is the primary sort key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerEntry {
    pub at: Time,
    pub timer: Timer,
}

#[derive(Debug, Default)]
pub(crate) struct TimerHeap {
    /// Invariant: no entry is less than its parent, so the first one fires next.
    pub entries: Vec<TimerEntry>,
    /// Maps each timer's `slot` to its position in `entries`. The value is stale if the timer is not armed.
    positions: Vec<u32>,
}

impl TimerHeap {
    /// Returns the entry that fires next.
    #[inline]
    pub(crate) fn first(&self) -> Option<TimerEntry> {
        self.entries.first().copied()
    }

    /// Returns a timer's position in `entries`, or `None` if it is not armed.
    pub(crate) fn position(&self, timer: Timer) -> Option<usize> {
        let position = *self.positions.get(timer.slot())? as usize;
        let entry = self.entries.get(position)?;
        (entry.timer == timer).then_some(position)
    }

    /// Arms the timer to fire no later than `deadline`. If it already has an earlier deadline, nothing changes.
    pub(crate) fn arm(&mut self, timer: Timer, deadline: Time) {
        let entry = TimerEntry { at: deadline, timer };
        match self.position(timer) {
            Some(position) if deadline < self.entries[position].at => self.settle(position, entry),
            None if deadline != Time::NEVER => {
                let slots = self.positions.len().max(timer.slot() + 1);
                self.positions.resize(slots, 0);
                self.entries.push(entry);
                self.settle(self.entries.len() - 1, entry);
            }
            _ => {}
        }
    }

    pub(crate) fn cancel(&mut self, timer: Timer) {
        // The last entry fills the gap, unless it is the cancelled one.
        if let Some(position) = self.position(timer)
            && let Some(last) = self.entries.pop()
            && last.timer != timer
        {
            self.settle(position, last);
        }
    }

    /// Puts `entry` into the hole at `free`, and sifts it up or down to restore the heap invariant.
    fn settle(&mut self, mut free: usize, entry: TimerEntry) {
        while let Some(next) = self
            .later_parent(free, entry)
            .or_else(|| self.earlier_child(free, entry))
        {
            self.put(free, self.entries[next]);
            free = next;
        }
        self.put(free, entry);
    }

    /// Returns the parent of a position, if it fires after `entry`.
    #[inline]
    fn later_parent(&self, position: usize, entry: TimerEntry) -> Option<usize> {
        let parent = position.checked_sub(1)? / 2;
        (entry < self.entries[parent]).then_some(parent)
    }

    /// Returns the earlier child of a position, if it fires before `entry`.
    #[inline]
    fn earlier_child(&self, position: usize, entry: TimerEntry) -> Option<usize> {
        let first_child = 2 * position + 1;
        let children = first_child..self.entries.len().min(first_child + 2);
        let child = children.min_by_key(|&child| &self.entries[child])?;
        (self.entries[child] < entry).then_some(child)
    }

    #[inline]
    fn put(&mut self, position: usize, entry: TimerEntry) {
        self.entries[position] = entry;
        self.positions[entry.timer.slot()] = position as u32;
    }
}
