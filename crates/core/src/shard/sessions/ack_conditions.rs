//! Evaluates the conditions that decide whether a grant needs an acknowledgment (rules G3, G8, G9, G10).
//! [`Ack::for_grant`] makes the decision.

use core::time::Duration;

use crate::session::TURN_NOTICE_PERIOD;
use crate::shard::Shard;
use crate::shard::lock::state::{Ticket, TicketIndex};
use crate::shard::sessions::ack::{Ack, AckConditions};
use crate::shard::sessions::additional_permits::RECENTLY_ACTIVE_DIVISOR;
use crate::types::{OnDisconnect, StreamKind, Time};

/// Bound: how long a dead waiter can block a key if its grant is final or is persisted as acknowledged (G8, G9).
const PRESUMED_ACK_MAX: Duration = Duration::from_secs(60);
/// If a final grant could block its key for longer than this, the session must meet a stricter idle time limit (G9).
const SHORT_BLOCK_MAX: Duration = Duration::from_secs(10);

impl Shard {
    /// Returns the acknowledgment state for a grant made to this waiter at `now`.
    #[inline]
    pub(crate) fn ack_for_grant(&self, index: TicketIndex, now: Time) -> Ack {
        // An immediate grant is the response to its request, so the client was alive a moment ago.
        let conditions = if self.created_ticket == Some(index) {
            None
        } else {
            self.ack_conditions(index, now)
        };
        Ack::for_grant(conditions, now.after(self.config.ack_timeout))
    }

    /// Returns true if a grant made after `wait` would be final if the session answered its turn notices, but not
    /// otherwise. The session must accept final grants.
    pub(crate) fn final_grant_depends_on_message(&self, index: TicketIndex, now: Time, wait: Duration) -> bool {
        let idle_time_max = self.tickets[index].idle_time_max(self.config.ack_timeout);
        if wait > TURN_NOTICE_PERIOD + idle_time_max {
            return false;
        }

        let turn = now.after(wait);
        let if_idle = self.ack_conditions(index, turn);
        let if_responsive = if_idle.map(|conditions| AckConditions {
            is_responsive: true,
            ..conditions
        });
        Ack::for_grant(if_idle, turn) != Ack::Final && Ack::for_grant(if_responsive, turn) == Ack::Final
    }

    /// Evaluates the conditions for a waiter's grant at `now`. Returns `None` if the request is not on a session.
    #[inline]
    fn ack_conditions(&self, index: TicketIndex, now: Time) -> Option<AckConditions> {
        let ticket = &self.tickets[index];
        let is_on_session = ticket.claims.iter().any(|claim| claim.has_stream(StreamKind::Session));
        if !is_on_session {
            return None;
        }

        Some(AckConditions {
            asks_for_additional_permits: self.asks_for_additional_permits(index, now),
            is_short: ticket.is_short(),
            is_simple: ticket.is_simple(),
            is_responsive: ticket.is_responsive(now, self.config.ack_timeout),
            is_store_shared: !self.config.presumes_acks,
        })
    }
}

impl Ticket {
    /// Returns true if a grant to a dead client would block the key for at most `PRESUMED_ACK_MAX`.
    fn is_short(&self) -> bool {
        let kept_for = self.retention();
        let blocked_for = kept_for.saturating_add(self.spec.lock_delay).max(self.spec.min_hold);
        blocked_for <= PRESUMED_ACK_MAX
    }

    /// Returns true if heartbeats renew the lease, and a grant to a dead client has no effect beyond that lease.
    fn is_simple(&self) -> bool {
        let spec = &self.spec;
        let is_renewed = spec.on_disconnect != OnDisconnect::Lease;
        let outlasts_hold = self.job.is_some() || spec.newest || !spec.min_hold.is_zero() || !spec.lock_delay.is_zero();
        is_renewed && !outlasts_hold
    }

    /// Returns true if the session accepts final grants, and its client is probably alive.
    fn is_responsive(&self, now: Time, ack_timeout: Duration) -> bool {
        let [claim] = self.claims.as_slice() else { return false };
        let Some(session) = &claim.options.session else {
            return false;
        };
        session.accepts_final_grants() && now.since(session.heard_at()) <= self.idle_time_max(ack_timeout)
    }

    /// Returns how long the session can be idle and still count as responsive.
    fn idle_time_max(&self, ack_timeout: Duration) -> Duration {
        let max_hold = self.spec.max_hold.unwrap_or(Duration::MAX);
        let blocked_for = self.retention().min(max_hold);
        let idle_time = if blocked_for <= SHORT_BLOCK_MAX {
            ack_timeout
        } else {
            ack_timeout / RECENTLY_ACTIVE_DIVISOR
        };

        // The client measures its lease from its latest message, so the idle time shortens its first lease.
        let lease = self.ttl.min(max_hold);
        idle_time.min(lease / 4)
    }

    /// Returns how long this request's hold can outlive its client.
    fn retention(&self) -> Duration {
        match self.spec.on_disconnect {
            OnDisconnect::Grace(grace) => self.ttl.max(grace),
            OnDisconnect::Release | OnDisconnect::Lease => self.ttl,
        }
    }
}
