//! Ends the holds of a key whose recovered holders conflict with each other (rule T4).

use alloc::vec::Vec;

use crate::record::TicketRecord;
use crate::shard::Shard;
use crate::shard::lock::state::KeyIndex;
use crate::types::{LockSpec, Token};

impl Shard {
    /// Returns the key of `record` if it is a holder that conflicts with those recovered so far. Only a damaged store, or
    /// one that mixes two histories, has such holders.
    pub(crate) fn key_in_conflict_with(&self, record: &TicketRecord) -> Option<KeyIndex> {
        let hold = record.hold.as_ref()?;
        let index = self.find_key(&record.spec.key)?;
        let key = &self.keys[index];
        let shares_slot = hold.permit_slot.is_some_and(|slot| key.is_slot_taken(slot));
        (shares_slot || !key.occupied.is_compatible(record.spec.mode)).then_some(index)
    }

    /// Makes the first step end all holds of a key, so that none of them is confirmed again. Each leaves a lock delay for
    /// as long as any of their clients may still be working. A manual hold has no client, and stays.
    pub(crate) fn end_conflicting_holds(&mut self, key: KeyIndex, on_conflict: fn(&LockSpec, Token)) {
        let mut leased = Vec::new();
        let mut work_end = self.now;
        for (index, ticket) in self.keys[key].holders.iter(&self.tickets) {
            on_conflict(&ticket.spec, ticket.hold().token);
            if !ticket.spec.is_manual {
                leased.push(index);
                work_end = work_end.max(ticket.hold_end(self.now).lease.after(ticket.spec.lock_delay));
            }
        }

        for index in leased {
            if let Some(hold) = &mut self.tickets[index].hold {
                hold.min_hold_end = hold.min_hold_end.max(work_end);
                hold.max_hold_end = self.now;
            }
            self.arm_ticket_timer(index, self.now);
        }
    }
}
