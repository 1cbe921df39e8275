//! Manual holds: locks that an operator has taken by hand, without a client (rule T8).
//!
//! Such a request has no stream, and its `wait_timeout` is the time until its end, whether it waits or holds the lock
//! then.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::job::Interruption;
use crate::shard::state::TicketIndex;
use crate::shard::{Shard, Step};
use crate::types::{LockSpec, Outcome, OutcomeStatus, RefusedReason, TicketId, Time};

/// A change of a manual hold.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ManualChange {
    /// Replaces the time until the end, and the metadata.
    End(Duration, Box<[(String, String)]>),
    /// Ends the hold with this note for the next holder, or removes the request from the queue.
    Release(String),
}

impl Shard {
    /// Changes the manual hold with this ticket, or else the only one of the key. Returns false if there is none. The
    /// step is appended as by [`Shard::apply_into`].
    pub fn change_manual_hold(
        &mut self,
        key: &str,
        ticket: Option<TicketId>,
        change: ManualChange,
        now: Time,
        steps: &mut Step,
    ) -> bool {
        self.add_step(now, steps, |shard, step| {
            let Some(index) = shard.find_manual(key, ticket) else {
                return false;
            };

            match change {
                ManualChange::End(left, metadata) => {
                    shard.set_manual_end(index, left);
                    shard.replace_spec(index, left, metadata);
                }
                ManualChange::Release(note) if shard.tickets[index].hold.is_some() => {
                    shard.end_manual(index, note, step)
                }
                ManualChange::Release(_) => shard.end_wait(index, RefusedReason::Cancelled, step),
            }
            true
        })
    }

    /// Restores the ends of manual holds (T8). Call this directly after [`Shard::recover`].
    /// `left` returns the time until the end of a manual hold by the wall clock, which
    /// includes the downtime. That clock may be wrong, so it never prolongs a hold.
    pub fn restore_manual_ends(&mut self, left: impl Fn(&LockSpec) -> Option<Duration>) {
        let indexes: Vec<TicketIndex> = self.manual_tickets.iter().copied().collect();
        for index in indexes {
            if let Some(left) = left(&self.tickets[index].spec) {
                let recovered_left = self.tickets[index].wait.timeout_at.since(self.now);
                self.set_manual_end(index, left.min(recovered_left));
            }
        }
    }

    /// Ends a manual hold as if it was unlocked. The next holder receives the note.
    pub(crate) fn end_manual(&mut self, index: TicketIndex, note: String, step: &mut Step) {
        // The status is not a success, because waiting clients may skip their work after one.
        let status = OutcomeStatus::Unspecified;
        self.end_unlocked(index, Outcome { status, note }, Interruption::default(), step);
    }

    /// Returns the manual ticket of the key with this number. Without a number, the key must have exactly one.
    fn find_manual(&self, key: &str, id: Option<TicketId>) -> Option<TicketIndex> {
        let key = self.find_key(key)?;
        let mut found = self.manual_tickets.iter().copied().filter(|&index| {
            let ticket = &self.tickets[index];
            ticket.key == key && id.is_none_or(|id| id == ticket.id)
        });
        let first = found.next()?;
        let is_only_one = found.next().is_none();
        is_only_one.then_some(first)
    }

    fn set_manual_end(&mut self, index: TicketIndex, left: Duration) {
        self.tickets[index].wait.timeout_at = self.now.after(left);
        self.arm_ticket_timer(index, self.now);
    }

    /// Writes the new duration and metadata of a manual hold to its request, so that they are stored and shown.
    fn replace_spec(&mut self, index: TicketIndex, left: Duration, metadata: Box<[(String, String)]>) {
        let ticket = &mut *self.tickets[index];
        let spec = Arc::make_mut(&mut ticket.spec);
        spec.wait_timeout = Some(left);
        spec.metadata = metadata;
        // An older server that does not know manual holds treats the record as a lease of this length.
        ticket.ttl = left;
        for claim in &mut ticket.claims {
            claim.spec = ticket.spec.clone();
            claim.ttl = left;
        }
        self.mark_dirty(index);
    }
}
