//! The slot numbers of a semaphore's holders (rule G6).

use alloc::collections::BTreeSet;

/// Allocates the `permit_slot` numbers of a semaphore's holders (G6).
#[derive(Debug, Default)]
pub(crate) struct PermitSlots {
    /// The free slots below `end`.
    free: BTreeSet<u32>,
    /// Slots below `end` are taken unless they are in `free`. The rest are free unless they are in `taken`.
    end: u32,
    /// The taken slots at or above `end`. This set avoids adding all lower slots to `free` when a high slot is taken.
    taken: BTreeSet<u32>,
}

impl PermitSlots {
    /// Returns the lowest free slot. Without a pool, a new holder always gets this slot, which keeps all slots below
    /// the capacity.
    pub(crate) fn lowest_free(&mut self) -> u32 {
        while self.taken.remove(&self.end) {
            self.end += 1;
        }
        self.free.first().copied().unwrap_or(self.end)
    }

    pub(crate) fn is_taken(&self, slot: u32) -> bool {
        self.taken.contains(&slot) || (slot < self.end && !self.free.contains(&slot))
    }

    /// Marks a slot as taken. It must be free.
    pub(crate) fn reserve(&mut self, slot: u32) {
        if slot == self.end {
            self.end += 1;
        } else if !self.free.remove(&slot) {
            self.taken.insert(slot);
        }
    }

    pub(crate) fn release(&mut self, slot: u32) {
        if !self.taken.remove(&slot) {
            self.free.insert(slot);
        }
    }
}
