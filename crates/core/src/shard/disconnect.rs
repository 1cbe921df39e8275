//! The end of a stream, and of a claim whose client is gone (rules T3, T6, T7).

use crate::output::Event;
use crate::record::EndReason;
use crate::shard::state::{Claim, TicketIndex};
use crate::shard::{Shard, Step};
use crate::types::{
    DetachCause, KeptBy, LostReason, OnDisconnect, RefusedReason, StreamId, StreamKind, TicketId, Time,
};

impl Shard {
    /// Handles the end of a stream (T3). If another stream has replaced it, it no longer belongs to a claim, and nothing changes
    /// (I1).
    pub(super) fn detach(&mut self, key: &str, id: TicketId, stream: StreamId, cause: DetachCause, step: &mut Step) {
        let now = step.now;
        let Some(&index) = self.tickets_by_number.get(&id.0) else {
            return;
        };
        let ticket = &mut self.tickets[index];
        if ticket.id != id || *self.keys[ticket.key].name != *key {
            return;
        }
        let has_stream = |claim: &Claim| claim.stream.is_some_and(|it| it.id == stream);
        let Some(claim_index) = ticket.claims.iter().position(has_stream) else {
            return;
        };
        let promised_end = match &ticket.hold {
            // Until the grant is acknowledged, the client may only rely on it for `ack_timeout` (G3).
            Some(hold) => hold.ack_deadline.unwrap_or(hold.promised_end),
            None => Time::default(),
        };
        let lease_end = ticket
            .hold
            .as_ref()
            .filter(|hold| hold.ack_deadline.is_none())
            .map(|hold| hold.lease_end);
        let Some(claim) = ticket.claims.get_mut(claim_index) else {
            return;
        };
        let kind = claim.stream.take().map(|stream| stream.kind);
        // Every lease on a session is the answer to a message, so the client may rely on it. On a plain stream, this is only true
        // for renewals by the client (T2).
        let promised_end = match (kind, lease_end) {
            (Some(StreamKind::Session), Some(lease_end)) => promised_end.max(lease_end),
            _ => promised_end,
        };
        let is_held = ticket.hold.is_some();
        claim.kept_until = match (claim.spec.on_disconnect, cause, is_held) {
            (OnDisconnect::Grace(grace), _, true) => {
                let limit = lease_end.filter(|_| claim.kept_by == KeptBy::Nothing);
                promised_end.max(limit.unwrap_or(now.after(grace)))
            }
            (OnDisconnect::Grace(grace), _, false) => now.after(grace),
            (OnDisconnect::Lease, _, true) => Time::NEVER,
            (OnDisconnect::Release, DetachCause::Unreachable, true) => promised_end,
            (OnDisconnect::Release | OnDisconnect::Lease, _, _) => now,
        };
        let is_over = claim.kept_until <= now;
        match (is_over, is_held) {
            (true, true) => self.end_lost_claim(index, claim_index, step),
            (true, false) => self.end_wait(index, RefusedReason::Disconnected, step),
            (false, true) => self.arm_ticket_timer(index, now),
            (false, false) => {
                self.arm_ticket_timer(index, now);
                // If earlier disconnects have used up the `away_wait` of this ticket, the next one can be granted immediately.
                let key = self.tickets[index].key;
                self.grant_waiters(key, false, step);
            }
        }
    }

    /// Ends a claim whose client is gone. The hold ends with its last claim.
    pub(super) fn end_lost_claim(&mut self, index: TicketIndex, claim_index: usize, step: &mut Step) {
        if self.tickets[index].claims.len() == 1 {
            self.end_lost(index, LostReason::Disconnected, step);
            return;
        }
        let claim = self.remove_claim(index, claim_index, step.now);
        let ticket = &self.tickets[index];
        if let (Some(stream), Some(hold)) = (claim.stream, &ticket.hold) {
            let (token, reason) = (hold.token, LostReason::Disconnected);
            Self::push_event(step, stream.id, ticket.id, Event::Lost { token, reason });
        }
        self.remember_end(
            index,
            claim.spec.request_id,
            None,
            EndReason::Lost(LostReason::Disconnected),
            step,
        );
    }
}
