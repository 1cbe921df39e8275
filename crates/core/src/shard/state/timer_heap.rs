//! The timers of a shard in a binary heap. Most timers are later than all others, and are cancelled within a moment.
//! They never leave the bottom of the heap, so their cost does not depend on the number of other timers.

use alloc::vec::Vec;

use crate::shard::state::{KeyIndex, TicketIndex};
use crate::types::{TicketId, Time};

/// The ticket or key that a timer belongs to. If several timers have the same time, older tickets come first, and keys
/// come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// For the wait timeout, the lease, the grace period, the acknowledgement and the `Expiring` event.
    Ticket(TicketId, TicketIndex),
    /// For lock delays, and for `Queued` and `Contended` updates.
    Key(KeyIndex),
}

impl Timer {
    /// Returns the index of this timer in `TimerHeap::positions`. Tickets have the even ones, and keys the odd ones.
    fn slot(self) -> usize {
        match self {
            Self::Ticket(_, index) => 2 * index,
            Self::Key(key) => 2 * key + 1,
        }
    }
}

/// A timer with the time at which it fires. Entries are ordered by this time first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerEntry {
    pub at: Time,
    pub timer: Timer,
}

#[derive(Debug, Default)]
pub(crate) struct TimerHeap {
    /// Invariant: no entry is less than its parent, so the first one fires next.
    pub entries: Vec<TimerEntry>,
    /// For the slot of each timer, its position in `entries`. The value is outdated if the timer is not set.
    positions: Vec<u32>,
}

impl TimerHeap {
    /// Returns the entry that fires next.
    #[inline]
    pub(crate) fn first(&self) -> Option<TimerEntry> {
        self.entries.first().copied()
    }

    /// Returns the position of a timer in `entries`, or `None` if it is not set.
    pub(crate) fn position(&self, timer: Timer) -> Option<usize> {
        let position = *self.positions.get(timer.slot())? as usize;
        let entry = self.entries.get(position)?;
        (entry.timer == timer).then_some(position)
    }

    /// Makes sure that the timer fires no later than `deadline`. An earlier time stays.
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

    /// Replaces the entry at `free` by `entry`, and moves that up or down until the invariant is restored.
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

    /// Returns the earlier one of the children of a position, if it fires before `entry`.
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
