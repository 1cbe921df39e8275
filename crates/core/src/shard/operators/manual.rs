//! Manual holds: locks that are taken by an operator and have no client (rule T8).
//!
//! A manual hold has no stream. Its `wait_timeout` is the time until it expires, whether it is still waiting or holds
//! the lock by then.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::job::Interruption;
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::state::TicketIndex;
use crate::types::{LockSpec, Outcome, OutcomeStatus, RefusedReason, TicketId, Time};

/// A change to a manual hold.
#[derive(Clone, Debug)]
pub enum ManualChange {
    /// Sets the time until the hold expires, and replaces its metadata.
    End(Duration, Box<[(String, String)]>),
    /// Releases the lock with this note for the next holder, or removes the request from the queue if it is still
    /// waiting.
    Release(String),
    /// Like `Release`, but records this metadata in the history.
    ReleaseWithMetadata(String, Box<[(String, String)]>),
}

/// A manual hold, which may still be waiting in the queue.
#[derive(Clone, Debug)]
pub struct ManualHold {
    pub ticket: TicketId,
    pub spec: Arc<LockSpec>,
    /// The time until the manual hold expires.
    pub left: Duration,
}

impl Shard {
    /// Calls `choose` to select one of the key's manual holds and a change, and applies the change. Returns the hold as
    /// it was before. Appends a step like [`Shard::apply`].
    pub fn change_chosen_hold(
        &mut self,
        key: &str,
        choose: impl FnOnce(Vec<ManualHold>) -> Option<(TicketId, ManualChange)>,
        now: Time,
        steps: &mut Step,
    ) -> Option<ManualHold> {
        self.add_step(now, steps, |shard, step| {
            let indexes = shard.manual_tickets_of(key);
            let (ticket, change) = choose(indexes.iter().map(|&index| shard.manual_hold(index)).collect())?;
            let index = indexes.into_iter().find(|&index| shard.tickets[index].id == ticket)?;
            let before = shard.manual_hold(index);

            match change {
                ManualChange::End(left, metadata) => {
                    shard.set_manual_end(index, left);
                    shard.replace_spec(index, left, metadata);
                }
                ManualChange::Release(note) => shard.release_manual(index, note, step),
                ManualChange::ReleaseWithMetadata(note, metadata) => {
                    shard.replace_spec(index, shard.tickets[index].ttl, metadata);
                    // Order: write the record before deleting it, because the store builds the history from the last
                    // version of the record.
                    shard.write_records(step);
                    shard.release_manual(index, note, step);
                }
            }
            Some(before)
        })
    }

    /// Restores the expiry of recovered manual holds (T8).
    ///
    /// `left` returns a hold's remaining time according to the wall clock, which accounts for downtime. The wall clock
    /// may be wrong, so it never extends a hold.
    pub(crate) fn restore_manual_ends(&mut self, left: impl Fn(&LockSpec) -> Option<Duration>) {
        let indexes: Vec<TicketIndex> = self.manual_tickets.iter().copied().collect();
        for index in indexes {
            if let Some(left) = left(&self.tickets[index].spec) {
                let recovered_left = self.tickets[index].wait.timeout_at.since(self.now);
                self.set_manual_end(index, left.min(recovered_left));
            }
        }
    }

    /// Ends a manual hold as if it had been unlocked, and passes `note` to the next holder.
    pub(crate) fn end_manual(&mut self, index: TicketIndex, note: String, step: &mut Step) {
        // Do not report success, because a waiting client may skip its own job if the previous holder succeeded.
        let status = OutcomeStatus::Unspecified;
        self.end_unlocked(index, Outcome { status, note }, Interruption::default(), step);
    }

    fn release_manual(&mut self, index: TicketIndex, note: String, step: &mut Step) {
        if self.tickets[index].hold.is_some() {
            self.end_manual(index, note, step);
        } else {
            self.end_wait(index, RefusedReason::Cancelled, step);
        }
    }

    fn manual_tickets_of(&self, key: &str) -> Vec<TicketIndex> {
        let key = self.find_key(key);
        let all = self.manual_tickets.iter().copied();
        all.filter(|&index| Some(self.tickets[index].key) == key).collect()
    }

    fn manual_hold(&self, index: TicketIndex) -> ManualHold {
        let ticket = &self.tickets[index];
        ManualHold {
            ticket: ticket.id,
            spec: Arc::clone(&ticket.spec),
            left: ticket.wait.timeout_at.since(self.now),
        }
    }

    fn set_manual_end(&mut self, index: TicketIndex, left: Duration) {
        self.tickets[index].wait.timeout_at = self.now.after(left);
        self.arm_ticket_timer(index, self.now);
    }

    /// Writes a manual hold's new duration and metadata to its `LockSpec`, so that they are persisted and visible to
    /// reads.
    fn replace_spec(&mut self, index: TicketIndex, left: Duration, metadata: Box<[(String, String)]>) {
        let ticket = &mut *self.tickets[index];
        let spec = Arc::make_mut(&mut ticket.spec);
        spec.wait_timeout = Some(left);
        spec.metadata = metadata;
        // The record of a manual hold has the time until its end as its TTL.
        ticket.ttl = left;
        for claim in &mut ticket.claims {
            claim.spec = ticket.spec.clone();
            claim.ttl = left;
        }
        self.mark_dirty(index);
    }
}
