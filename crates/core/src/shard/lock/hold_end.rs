//! Computes when and why a hold ends (rules T1 to T3, T5, T8, G3). Timers, commands and views all use
//! [`Ticket::hold_end`].

use core::time::Duration;

use crate::shard::lock::state::{Claim, Hold, Ticket};
use crate::shard::sessions::ack::Ack;
use crate::types::{KeptBy, LostReason, OnDisconnect, StreamKind, Time};

/// When and why a hold ends if its client sends no more messages.
pub(crate) struct HoldEnd {
    /// When the hold ends; never earlier than now. `NEVER` while a grant is unsent, because the lease starts when it is
    /// sent.
    pub at: Time,
    pub reason: LostReason,
    /// The expiry that is reported to clients. Unlike `at`, it assumes that the grant is sent and acknowledged.
    pub lease: Time,
}

impl Ticket {
    /// Returns when and why the hold ends if its client sends no more messages. If several reasons apply, `max_hold`
    /// takes precedence, then a missed ack, then lease expiry or a disconnect. Only call this for a holder.
    #[inline]
    pub(crate) fn hold_end(&self, now: Time) -> HoldEnd {
        let hold = self.hold();
        let fixed_end = if self.spec.is_manual {
            self.wait.timeout_at
        } else {
            hold.max_hold_end
        };
        let last_claim = self
            .claims
            .iter()
            .map(|claim| claim.end(hold))
            .max()
            .unwrap_or_default();
        let lease = last_claim.min(fixed_end);

        let ack = self.withdrawal_at(lease).unwrap_or(Time::NEVER);

        let is_leased = |claim: &Claim| {
            claim.stream.is_some() || claim.spec.on_disconnect == OnDisconnect::Lease || claim.has_default_policy()
        };
        let at = lease.min(ack).max(now);
        let reason = if fixed_end <= at {
            // A recovery also ends conflicting holds this way (T4).
            let has_limit = self.spec.is_manual || self.spec.max_hold.is_some();
            if has_limit {
                LostReason::MaxHold
            } else {
                LostReason::Expired
            }
        } else if ack <= at {
            LostReason::NotAcked
        } else if self.claims.iter().any(is_leased) {
            LostReason::Expired
        } else {
            LostReason::Disconnected
        };

        let at = if hold.unsent_grants > 0 { Time::NEVER } else { at };
        HoldEnd { at, reason, lease }
    }

    /// Returns when the grant will be withdrawn, or `None` if the client owes no acknowledgment (G3, G10).
    #[inline]
    fn withdrawal_at(&self, lease: Time) -> Option<Time> {
        let Ack::Pending { deadline, is_brief, .. } = self.hold().ack else {
            return None;
        };
        if is_brief {
            return Some(deadline);
        }
        let connected = self.claims.iter().filter(|claim| claim.stream.is_some());
        let patience = connected.map(|claim| claim.options.ack_patience).max();
        let extended = deadline.after(patience.unwrap_or_default());
        // The lease caps the `ack_patience` extension, but never shortens the original deadline.
        Some(extended.min(lease).max(deadline))
    }

    /// Returns the time until [`withdrawal_at`](Self::withdrawal_at). Only call this for a holder.
    pub(crate) fn withdrawn_in(&self, now: Time) -> Option<Duration> {
        let at = self.withdrawal_at(self.hold_end(now).lease)?;
        Some(at.since(now))
    }

    /// Returns why the hold is over at `now`, or `None` if it is still valid or the ticket is a waiter.
    pub(crate) fn lost_reason(&self, now: Time) -> Option<LostReason> {
        match self.hold {
            Some(_) => {
                let end = self.hold_end(now);
                (end.at <= now).then_some(end.reason)
            }
            None => None,
        }
    }

    /// Returns the remaining lease. If the server renews the lease itself, this is the full TTL, capped by `max_hold`.
    #[inline]
    pub(crate) fn lease_left(&self, now: Time) -> Duration {
        let end = self.hold_end(now).lease;
        if self.claims.iter().any(Claim::is_kept_by_stream) {
            self.ttl.min(end.since(now))
        } else if end == Time::NEVER {
            self.hold().lease_end.since(now)
        } else {
            end.since(now)
        }
    }

    /// Returns the lease to report in a grant to `claim` (T2). Unlike [`lease_left`](Self::lease_left), it excludes
    /// grace periods, which end with a resume or an unlock, and the time for which other claims keep the hold.
    #[inline]
    pub(crate) fn lease_of(&self, claim: &Claim, now: Time) -> Duration {
        let left = self.lease_left(now);
        if claim.is_kept_by_stream() {
            return left;
        }
        let hold = self.hold();
        left.min(claim.end(hold).min(hold.lease_end).since(now))
    }

    /// Returns when to send the `Expiring` event, which is when a third of the TTL is left. Returns `NEVER` if no claim
    /// has subscribed to the event or it was already sent.
    pub(crate) fn expiring_at(&self, now: Time) -> Time {
        let is_wanted = self.claims.iter().any(|claim| claim.events.expiring) && !self.hold().is_expiring_sent;
        if !is_wanted {
            return Time::NEVER;
        }
        match self.hold_end(now).lease {
            Time::NEVER => Time::NEVER,
            end => end.before(self.ttl / 3),
        }
    }
}

impl Claim {
    /// Returns when this claim ends if its client sends no more messages (T2, T3).
    pub(crate) fn end(&self, hold: &Hold) -> Time {
        if self.is_kept_by_stream() {
            Time::NEVER
        } else if self.spec.on_disconnect == OnDisconnect::Lease || self.stream.is_some() {
            hold.lease_end
        } else {
            self.kept_until.max(hold.promised_end)
        }
    }

    /// Returns true if the server renews the lease itself, for as long as the claim's plain stream stays open (T3).
    pub(crate) fn is_kept_by_stream(&self) -> bool {
        self.options.kept_by == KeptBy::StreamAndGrace
            && self.spec.on_disconnect != OnDisconnect::Lease
            && self.has_stream(StreamKind::Plain)
    }
}
