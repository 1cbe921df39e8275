//! Keeps an unresponsive session from draining a semaphore (rule G10).
//!
//! No lease depends on this rule. It only chooses among grants that are all safe.

use crate::session::ClientSession;
use crate::shard::Shard;
use crate::shard::lock::state::{Hold, Ticket, TicketIndex};
use crate::shard::sessions::ack::Ack;
use crate::types::{Mode, Time, Token};

/// A session counts as recently active for `ack_timeout` divided by this value, 20 ms by default. The window is short
/// because a process can take 100 ms to exit, with its connection still open.
pub(super) const RECENTLY_ACTIVE_DIVISOR: u32 = 50;
/// Bound: how many holders one lookup checks.
const SEARCHED_MAX: usize = 64;

impl Shard {
    /// Returns true if this waiter matches G10, so that its grant is brief: never final, and without `ack_patience`.
    pub(crate) fn asks_for_additional_permits(&self, index: TicketIndex, now: Time) -> bool {
        let ticket = &self.tickets[index];
        if !ticket.accepts_brief_grant() || self.created_ticket == Some(index) {
            return false;
        }
        let Some(session) = ticket.session() else { return false };
        let Some(latest) = self.latest_hold_of_session(ticket) else {
            return false;
        };

        let heard_at = session.heard_at();
        if now.since(heard_at) > self.config.ack_timeout / RECENTLY_ACTIVE_DIVISOR {
            return true;
        }
        // Exempt a recently active session where possible. On a contended key, a round trip for each additional permit
        // would cost much of the throughput.
        heard_at <= latest.since && !self.has_holder_of_another_session(ticket)
    }

    /// Returns true if this waiter must be dropped when its turn comes, because its session has missed a brief grant.
    /// Otherwise, each request of an unresponsive session would tie up its permits for another `ack_timeout`.
    pub(crate) fn is_dropped_at_turn(&self, index: TicketIndex, now: Time) -> bool {
        let session = self.tickets[index].session();
        session.is_some_and(ClientSession::has_missed_grant) && self.asks_for_additional_permits(index, now)
    }

    pub(crate) fn latest_hold_of_session(&self, waiter: &Ticket) -> Option<&Hold> {
        let owner = &waiter.spec.owner;
        let all_tokens = (owner.clone(), Token(0))..=(owner.clone(), Token(u64::MAX));
        let of_owner = self.keys[waiter.key].holders_by_owner.range(all_tokens);
        let mut holders = of_owner
            .rev()
            .take(SEARCHED_MAX)
            .map(|(_, &index)| &self.tickets[index]);
        let latest = holders.find(|holder| holder.session() == waiter.session())?;
        Some(latest.hold())
    }

    /// Returns true if a ticket outside the waiter's session holds the key. Holders that still owe an ack do not count,
    /// because they may be unresponsive too.
    fn has_holder_of_another_session(&self, waiter: &Ticket) -> bool {
        let mut holders = self.keys[waiter.key].holders.iter(&self.tickets).take(SEARCHED_MAX);
        holders.any(|(_, holder)| holder.session() != waiter.session() && !holder.hold().ack.is_pending())
    }
}

impl Ticket {
    /// Flags the session if this holder's grant is brief and the session has sent nothing since it was made. Call this
    /// before withdrawing the grant.
    pub(crate) fn note_missed_grant(&self) {
        let hold = self.hold();
        if let Some(session) = self.session()
            && matches!(hold.ack, Ack::Pending { is_brief: true, .. })
            && session.heard_at() <= hold.since
        {
            session.set_missed_grant();
        }
    }

    /// Returns true if this is a request for permits that would lose only its queue position by missing a grant.
    fn accepts_brief_grant(&self) -> bool {
        let is_for_permits = matches!(self.spec.mode, Mode::Permits { .. });
        let is_ordinary = self.job.is_none() && !self.spec.newest && self.promotion.is_none();
        is_for_permits && is_ordinary && self.claims.iter().all(|claim| claim.options.queues_again)
    }

    pub(crate) fn session(&self) -> Option<&ClientSession> {
        self.claims.first()?.options.session.as_deref()
    }
}
