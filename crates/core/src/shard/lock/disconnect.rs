//! Handles closed streams, and ends the claims of clients that are gone (rules T3, T6, T7, T11).

use crate::output::{Event, Step};
use crate::shard::Shard;
use crate::shard::lock::grant::GrantCause;
use crate::shard::lock::state::{Claim, Hold, Ticket, TicketIndex};
use crate::shard::sessions::ack::Ack;
use crate::types::{
    DetachCause, EndReason, KeptBy, LostReason, OnDisconnect, Outcome, OutcomeStatus, RefusedReason, StreamId,
    StreamKind, TicketId, Time,
};

impl Shard {
    /// Handles a closed stream (T3). Does nothing if a retry has already replaced the stream (C1).
    pub(crate) fn detach(&mut self, key: &str, id: TicketId, stream: StreamId, cause: DetachCause, step: &mut Step) {
        let now = step.now;
        let Some(index) = self.find_ticket(key, id) else {
            return;
        };
        let ticket = &mut *self.tickets[index];
        let has_stream = |claim: &Claim| claim.stream.is_some_and(|open| open.id == stream);
        let Some(claim_index) = ticket.claims.iter().position(has_stream) else {
            return;
        };

        let key = ticket.key;
        let is_holder = ticket.hold.is_some();
        let kept_until = ticket.kept_after_detach(&ticket.claims[claim_index], cause, now);
        let claim = &mut ticket.claims[claim_index];
        if let Some(hold) = &mut ticket.hold
            && (cause == DetachCause::Closed || claim.is_kept_by_stream())
        {
            hold.heard_at = now;
        }
        claim.kept_until = kept_until;
        claim.stream = None;

        if kept_until > now {
            self.arm_ticket_timer(index, now);
            if !is_holder {
                // If earlier disconnects have used up this ticket's `away_wait`, the next waiter can be granted
                // immediately.
                self.grant_waiters(key, GrantCause::Other, step);
            }
        } else if is_holder {
            self.end_lost_claim(index, claim_index, step);
        } else {
            self.end_wait(index, RefusedReason::Disconnected, step);
        }
    }

    /// Ends a claim whose client is gone. The hold ends with its last claim.
    pub(crate) fn end_lost_claim(&mut self, index: TicketIndex, claim_index: usize, step: &mut Step) {
        self.sync_step(step);
        self.drop_min_hold_if_unused(index, step.now);
        if self.tickets[index].claims.len() == 1 {
            self.end_lost(index, LostReason::Disconnected, step);
            return;
        }

        let token = self.tickets[index].hold().token;
        let reason = LostReason::Disconnected;
        self.remember_end(index, claim_index, None, &EndReason::Lost(reason.clone()), None, step);
        let outcome = Outcome {
            status: OutcomeStatus::Failure,
            note: "the job's client disconnected".into(),
        };
        self.keep_job_outcome(index, claim_index, outcome);

        let claim = self.remove_claim(index, claim_index, step.now);
        if let Some(stream) = claim.stream {
            Self::push_event(step, stream.id, self.tickets[index].id, Event::Lost { token, reason });
        }
    }
}

impl Ticket {
    /// Returns until when a claim is kept if its stream closes now (T3, T6, T11).
    fn kept_after_detach(&self, claim: &Claim, cause: DetachCause, now: Time) -> Time {
        let promised_end = |hold: &Hold| match hold.ack {
            // Until the grant is acknowledged, the client may only rely on it for `ack_timeout` (G3).
            Ack::Pending { deadline, .. } => deadline,
            // On a session, every lease is sent in response to a client message, so the client may rely on it. On a
            // plain stream, that is true only for the client's own renewals (T2).
            Ack::Settled | Ack::Final if claim.has_stream(StreamKind::Session) => hold.promised_end.max(hold.lease_end),
            Ack::Settled | Ack::Final => hold.promised_end,
        };

        match (claim.spec.on_disconnect, self.hold.as_deref()) {
            (OnDisconnect::Release, Some(hold)) if claim.has_default_policy() => {
                if self.is_grant_unknown_to_client() {
                    now
                } else if hold.ack.is_pending() {
                    promised_end(hold)
                } else if claim.is_kept_by_stream() {
                    // The client may rely on the TTL in its grant, even if another claim or a renewal has shortened it.
                    hold.lease_end.max(now.after(self.ttl.max(hold.longest_lease)))
                } else {
                    hold.lease_end
                }
            }
            (OnDisconnect::Grace(_), Some(hold))
                if claim.options.kept_by == KeptBy::Nothing && !hold.ack.is_pending() =>
            {
                promised_end(hold).max(hold.lease_end)
            }
            (OnDisconnect::Grace(grace), Some(hold)) => promised_end(hold).max(now.after(grace)),
            (OnDisconnect::Grace(grace), None) => now.after(grace),
            (OnDisconnect::Lease, Some(_)) => Time::NEVER,
            (OnDisconnect::Release, Some(hold)) if cause == DetachCause::Unreachable => promised_end(hold),
            (OnDisconnect::Release | OnDisconnect::Lease, _) => now,
        }
    }

    /// Returns true if closing a holder's stream keeps its grant from reaching any client. After a retry, the grant is
    /// also on its way to the earlier stream, whose client may still read it.
    fn is_grant_unknown_to_client(&self) -> bool {
        let hold = self.hold();
        hold.is_unannounced && hold.unsent_grants == 1 && self.claims.len() == 1
    }
}
