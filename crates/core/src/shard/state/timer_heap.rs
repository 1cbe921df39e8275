//! The timers of a shard in a binary heap. Most timers are later than all others, and are cancelled within a moment. They never leave
//! the bottom of the heap, so their cost does not depend on the number of other timers.

use alloc::vec::Vec;

use crate::shard::state::{KeyIndex, TicketIndex};
use crate::types::{TicketId, Time};

/// The ticket or key that a timer belongs to. If several timers have the same time, older tickets come first, and keys come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// For the wait timeout, the lease, the grace period, the acknowledgement and the `Expiring` event.
    Ticket(TicketId, TicketIndex),
    /// For lock delays, and for `Queued` and `Contended` updates.
    Key(KeyIndex),
}

impl Timer {
    fn slot(self) -> usize {
        match self {
            Self::Ticket(_, index) => 2 * index,
            Self::Key(key) => 2 * key + 1,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct TimerHeap {
    /// Invariant: no entry is less than its parent, so the first one fires next.
    pub entries: Vec<(Time, Timer)>,
    /// By the slot of a timer: its position in `entries`, if it is set.
    positions: Vec<u32>,
}

impl TimerHeap {
    pub(crate) fn position(&self, timer: Timer) -> Option<usize> {
        let position = *self.positions.get(timer.slot())? as usize;
        (self.entries.get(position)?.1 == timer).then_some(position)
    }

    /// Makes sure that the timer fires no later than `deadline`. An earlier time stays.
    pub(crate) fn arm(&mut self, timer: Timer, deadline: Time) {
        match self.position(timer) {
            Some(position) if deadline < self.entries[position].0 => self.settle(position, (deadline, timer)),
            None if deadline != Time::NEVER => {
                self.positions.resize(self.positions.len().max(timer.slot() + 1), 0);
                self.entries.push((deadline, timer));
                self.settle(self.entries.len() - 1, (deadline, timer));
            }
            _ => {}
        }
    }

    pub(crate) fn cancel(&mut self, timer: Timer) {
        if let Some(position) = self.position(timer)
            && let Some(last) = self.entries.pop().filter(|last| last.1 != timer)
        {
            self.settle(position, last);
        }
    }

    /// Replaces the entry at `free`, and restores the invariant.
    fn settle(&mut self, mut free: usize, entry: (Time, Timer)) {
        loop {
            let parent = free
                .checked_sub(1)
                .map(|it| it / 2)
                .filter(|&it| entry < self.entries[it]);
            let children = 2 * free + 1..self.entries.len().min(2 * free + 3);
            let child = || {
                children
                    .min_by_key(|&it| &self.entries[it])
                    .filter(|&it| self.entries[it] < entry)
            };
            let next = parent.or_else(child);
            self.entries[free] = next.map_or(entry, |next| self.entries[next]);
            self.positions[self.entries[free].1.slot()] = free as u32;
            let Some(next) = next else { return };
            free = next;
        }
    }
}
