//! Manual holds: locks that an operator has taken by hand, without a client (rule T8).
//!
//! Such a request has no stream, and its `wait_timeout` is the time until its end, whether it waits or holds the lock then.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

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
    /// Changes the manual hold with this ticket, or else the only one of the key. Returns false if there is none. The step is appended as
    /// by [`Shard::apply_into`].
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
                ManualChange::Release(_) => shard.end_wait(index, RefusedReason::Cancelled, None, step),
            }
            true
        })
    }

    /// Call this directly after [`Shard::recover`]. `left` returns the time until the end of a manual hold by the wall clock, which
    /// includes the downtime. That clock may be wrong, so it never prolongs a hold.
    pub fn restore_manual_ends(&mut self, left: impl Fn(&LockSpec) -> Option<Duration>) {
        for index in Vec::from_iter(self.manual_tickets.iter().copied()) {
            if let Some(left) = left(&self.tickets[index].spec) {
                self.set_manual_end(index, left.min(self.tickets[index].wait.timeout_at.since(self.now)));
            }
        }
    }

    pub(crate) fn end_manual(&mut self, index: TicketIndex, note: String, step: &mut Step) {
        // Waiting clients may skip their work after a success.
        let status = OutcomeStatus::Unspecified;
        self.end_unlocked(index, Outcome { status, note }, step);
    }

    fn find_manual(&self, key: &str, id: Option<TicketId>) -> Option<TicketIndex> {
        let key = self.find_key(key)?;
        let mut found = self.manual_tickets.iter().copied().filter(|&index| {
            let ticket = &self.tickets[index];
            ticket.key == key && id.is_none_or(|id| id == ticket.id)
        });
        found.next().filter(|_| found.next().is_none())
    }

    fn set_manual_end(&mut self, index: TicketIndex, left: Duration) {
        self.tickets[index].wait.timeout_at = self.now.after(left);
        self.arm_ticket_timer(index, self.now);
    }

    fn replace_spec(&mut self, index: TicketIndex, left: Duration, metadata: Box<[(String, String)]>) {
        let ticket = &mut *self.tickets[index];
        let spec = Arc::make_mut(&mut ticket.spec);
        (spec.wait_timeout, spec.metadata) = (Some(left), metadata);
        // A release without this rule treats the hold as a lease.
        ticket.ttl = left;
        for claim in &mut ticket.claims {
            (claim.spec, claim.ttl) = (ticket.spec.clone(), left);
        }
        self.mark_dirty(index);
    }
}
