//! Lets an owner take a lock that it already holds, as an additional claim on the same hold (rule C2).
//!
//! A re-entry implicitly acknowledges the grant (G3), because its response carries the fencing token.

use alloc::sync::Arc;

use crate::command::{CommandError, LockRequest};
use crate::output::Step;
use crate::shard::Shard;
use crate::shard::lock::request::new_claim;
use crate::shard::lock::state::{Claim, TicketIndex};
use crate::types::{LockSpec, SameOwner, Time, Token};

impl Shard {
    /// Returns true if the request would reenter a hold of the same owner, and so needs no new ticket (C2).
    #[must_use]
    pub fn is_reentry(&self, spec: &LockSpec) -> bool {
        let holder = self.find_holder(&spec.key, &spec.owner);
        spec.same_owner == SameOwner::Reenter && holder.is_some_and(|index| !self.tickets[index].spec.is_manual)
    }

    /// Applies the `same_owner` policy if the owner already holds the key (C2). Returns the holder's ticket if the
    /// request reentered its hold.
    pub(crate) fn reenter(
        &mut self,
        request: &LockRequest,
        hash: u64,
        step: &mut Step,
    ) -> Result<Option<TicketIndex>, CommandError> {
        if request.spec.same_owner == SameOwner::Wait {
            return Ok(None);
        }
        let holder = self.find_holder(&request.spec.key, &request.spec.owner);
        let Some(index) = holder.filter(|&index| !self.tickets[index].spec.is_manual) else {
            return Ok(None);
        };
        if self.end_if_due(index, step) {
            return Ok(None);
        }

        let ticket = &self.tickets[index];
        if request.spec.same_owner == SameOwner::Refuse {
            let token = ticket.hold().token;
            return Err(CommandError::LockBySelf { token });
        }
        if ticket.spec.mode != request.spec.mode {
            return Err(CommandError::ModeMismatch);
        }
        if ticket.claims.len() >= self.config.claims_max as usize {
            return Err(CommandError::TooManyClaims {
                limit: self.config.claims_max,
            });
        }

        // A re-entry needs an fsync. If a power loss dropped the claim, its client could still renew with the token,
        // and would not notice that it no longer has a claim on the hold (S1).
        self.sync_step(step);
        // Make renewals wait for this commit only if the record does not cover the lease yet. If every re-entry delayed
        // heartbeats, a series of them could let the lease expire.
        if !self.is_lease_recorded(index, request.ttl) {
            self.mark_lease_dirty(index, step);
        }

        let ticket = &mut self.tickets[index];
        ticket.ttl = ticket.ttl.max(request.ttl);
        ticket.claims.push(new_claim(request, hash));
        ticket.seen_in = self.period;
        if let Some(hold) = &mut ticket.hold {
            hold.lease_end = hold.lease_end.max(step.now.after(ticket.ttl));
            hold.heard_at = step.now;
            // The client receives this grant in response to its request, so no acknowledgment is needed (G3).
            hold.ack.acknowledge();
        }

        self.index_claims(index, self.newest_claim(index));
        self.mark_dirty(index);
        self.arm_ticket_timer(index, step.now);
        Ok(Some(index))
    }

    /// Returns the owner's oldest hold on the key, if any.
    pub(crate) fn find_holder(&self, key: &str, owner: &Arc<str>) -> Option<TicketIndex> {
        let key = &self.keys[self.find_key(key)?];
        let mut from_owner = key.holders_by_owner.range((owner.clone(), Token::default())..);
        let index = match from_owner.next() {
            Some((_, &index)) => index,
            // Exclusive holders are not in `holders_by_owner`.
            None => key.holders.head()?,
        };
        (self.tickets[index].spec.owner == *owner).then_some(index)
    }

    pub(crate) fn newest_claim(&self, index: TicketIndex) -> usize {
        self.tickets[index].claims.len() - 1
    }

    /// Removes a claim from a hold that has several. The hold's TTL becomes the longest TTL of the other claims, but
    /// the current lease is not shortened.
    pub(crate) fn remove_claim(&mut self, index: TicketIndex, claim_index: usize, now: Time) -> Claim {
        let ticket = &mut self.tickets[index];
        let claim = ticket.claims.remove(claim_index);
        let ttl = ticket.claims.iter().map(|claim| claim.ttl).max();
        ticket.set_ttl(ttl.unwrap_or(ticket.ttl));
        self.keys[ticket.key].update_subscribers -= u32::from(claim.wants_updates());
        self.live_requests.remove(claim.hash, index);
        self.mark_dirty(index);
        self.arm_ticket_timer(index, now);
        claim
    }
}
