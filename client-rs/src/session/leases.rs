//! Handles the three messages that confirm a lease: grants, responses to `renew` calls, and responses to heartbeats.
//!
//! All three go through [`LockEntry::confirm_lease`], which is the only code that extends a lease or gives the caller
//! its lock. [`deadlines`](super::deadlines) reports the loss if no further confirmation arrives in time.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use std::time::Duration;

use ticketlock_proto::v1;

use super::deadlines::keep_minimum;
use super::entry::{Answer, EarlyLoss, Hold, LockEntry, LockObserver, Phase};
use super::grant::{GrantFacts, Lease, Origin, Promise};
use super::state::{PendingCall, SessionState};
use crate::convert;
use crate::lock::status::Grant;
use crate::types::{LostReason, RenewResult};

/// The server's default, for a grant that states no TTL.
const DEFAULT_TTL: Duration = Duration::from_secs(30);

impl<C: LockObserver> SessionState<C> {
    /// Handles a grant: starts the lease, and either delivers the grant to the caller or acknowledges it first.
    pub(super) fn on_granted(&mut self, id: u64, as_of: u64, is_final: bool, wire: v1::Granted, now: Duration) {
        let sent = self.sent_at(as_of);
        let early_loss = self.early_loss_of_grant(id, &wire);
        let Some(entry) = self.locks.get_mut(&id) else { return };
        let ttl = wire
            .ttl
            .map(convert::duration)
            .or(entry.options.ttl)
            .unwrap_or(DEFAULT_TTL);
        let is_first_attempt = entry.awaits_first_response();
        let origin = if is_final {
            Origin::Final
        } else if is_first_attempt && !entry.options.may_be_retry() {
            Origin::Immediate
        } else {
            Origin::Later
        };

        entry.failed_commit = None;
        if !entry.is_held() {
            entry.phase = Phase::Held(Hold::new(wire.fencing_token, ttl, early_loss));
        }
        let Phase::Held(hold) = &mut entry.phase else { return };
        if hold.token != wire.fencing_token {
            // The lock was lost and granted again in the meantime. No caller knows about the new grant.
            hold.token = wire.fencing_token;
            self.abandon(id, now);
            return self.report_loss(id, LostReason::Disconnected);
        }
        if hold.is_given_up() {
            return;
        }

        hold.ttl = ttl;
        hold.granted_as_of = Some(as_of);
        let facts = GrantFacts {
            origin,
            is_plain: self.is_plain,
            sent,
            renewal_delay: hold.renewal_delay(ttl / 3),
        };
        let promise = Promise::for_grant(facts, now);
        hold.is_acked = matches!(promise, Promise::WholeLease { .. });
        if entry.is_unlocking() {
            return;
        }

        let length = promise.length(ttl, self.ack_timeout);
        let lease = promise.start().map(|start| Lease { start, length });
        entry.withhold_grant(wire, length, now);
        entry.allow_overrun(lease, is_first_attempt, now);
        entry.confirm_lease(lease, now, &mut self.answered_callers, &mut self.next_expiry);

        if let Promise::WholeLease { start } = promise {
            self.renew_lease_from(id, start, ttl);
        } else {
            self.send_renewal(id);
            self.renew_lease_from(id, now, ttl);
        }
    }

    /// Handles the response to the `renew` call `id`, which has also acknowledged the grant.
    pub(super) fn on_renewed(&mut self, id: u64, as_of: u64, answer: &v1::RenewResult, now: Duration) {
        let Some(PendingCall::Renew(lock_id)) = self.pending_calls.remove(&id) else {
            return;
        };
        let sent = self.sent_at(as_of);
        let Some(entry) = self.locks.get_mut(&lock_id) else {
            return;
        };

        match convert::renew(answer) {
            Ok(RenewResult::Renewed { ttl: length }) => {
                if let Some(hold) = entry.hold_mut() {
                    hold.is_last_lease = length < hold.ttl;
                    hold.is_acked = true;
                }
                let lease = sent.map(|start| Lease { start, length });
                entry.confirm_lease(lease, now, &mut self.answered_callers, &mut self.next_expiry);
                // Schedule from the send time, so that a late response does not push the next renewal into the margin,
                // or past the end of the lease.
                self.renew_lease_from(lock_id, sent.unwrap_or(now), length);
            }
            // The server reports the reason for a loss in a separate event. If none arrived before this response, the
            // lease has expired.
            Ok(RenewResult::NotHeld | RenewResult::InvalidTtl) if !entry.is_unlocking() => {
                self.report_loss(lock_id, LostReason::Expired);
            }
            _ => {}
        }
    }

    /// Extends the leases of all locks that the server has renewed for a heartbeat.
    pub(super) fn on_heartbeat_done(&mut self, heartbeat: &v1::HeartbeatDone, now: Duration) {
        let sent = self.sent_at(heartbeat.as_of);
        let mut shorter = BTreeMap::new();
        for lease in &heartbeat.shorter {
            shorter.insert(lease.id, lease.lease_left.map(convert::duration).unwrap_or_default());
        }
        let not_renewed: BTreeSet<u64> = heartbeat.not_renewed.iter().copied().collect();

        for (id, entry) in &mut self.locks {
            let Phase::Held(hold) = &mut entry.phase else { continue };
            let ttl = hold.ttl;
            let was_included = hold.is_acked && hold.granted_as_of.is_some_and(|granted| granted < heartbeat.as_of);
            if was_included && !entry.needs_renew_calls && !not_renewed.contains(id) {
                let length = shorter.get(id).map_or(ttl, |left| ttl.min(*left));
                hold.is_last_lease = length < ttl;
                let lease = sent.map(|start| Lease { start, length });
                entry.confirm_lease(lease, now, &mut self.answered_callers, &mut self.next_expiry);
            }
        }
    }

    /// Schedules the renewal of a lease that began at `start` and lasts for `length`, with a `renew` call or a
    /// heartbeat.
    fn renew_lease_from(&mut self, id: u64, start: Duration, length: Duration) {
        let Some(entry) = self.locks.get(&id) else { return };
        let Some(hold) = entry.hold() else { return };
        if entry.needs_renew_calls {
            self.schedule_renewal(id, start + hold.renewal_delay(length / 3));
        } else {
            let usual = self.heartbeat_interval.min(length / 3);
            keep_minimum(&mut self.next_heartbeat, start + hold.renewal_delay(usual));
        }
    }
}

impl<C: LockObserver> LockEntry<C> {
    /// Returns true if the next event is the first response to the first attempt of this process.
    fn awaits_first_response(&self) -> bool {
        let has_response = match self.phase {
            Phase::Requested => false,
            Phase::Queued { is_on_this_stream } => is_on_this_stream,
            Phase::Held(_) => true,
        };
        !has_response && !self.delivery.is_resumed()
    }

    /// Records the content of a grant that the server keeps for `length`. A waiting caller gets it only from
    /// [`confirm_lease`](Self::confirm_lease).
    fn withhold_grant(&mut self, wire: v1::Granted, length: Duration, now: Duration) {
        let Phase::Held(hold) = &mut self.phase else { return };
        let ttl = hold.ttl;
        let max_hold_left = wire.max_hold_left.map(convert::duration);
        hold.is_last_lease = max_hold_left.is_some_and(|left| left <= length);
        hold.max_hold_end = max_hold_left.map(|left| now.saturating_add(left));
        if let Some(left) = max_hold_left {
            hold.add_known_end(LostReason::MaxHold, left, now);
        }

        if self.is_plain {
            // A grant on a plain stream shows that the stream is open, although it confirms no lease.
            self.update_status(|status| {
                status.lacks_required_stream = false;
                status.is_disconnected = false;
            });
        }
        if self.is_unanswered() {
            self.answer = Answer::Withheld(Grant::new(wire, ttl));
        }
    }

    /// Lets the caller of a withheld grant wait for the confirmation beyond its wait timeout, so that the ack's round
    /// trip does not fail a request that was granted in time. `lease` is what the grant promises.
    ///
    /// This always applies on plain streams, and to a first response that arrives within its TTL. Any other grant must
    /// be guaranteed at `now`, and its request must be neither a job nor one for further permits, whose grant the server
    /// may withdraw early (rule G10 of the core).
    fn allow_overrun(&mut self, lease: Option<Lease>, is_first_attempt: bool, now: Duration) {
        let (Answer::Withheld(_), Phase::Held(hold)) = (&self.answer, &mut self.phase) else {
            return;
        };
        let is_first_in_time = is_first_attempt && lease.is_some_and(|lease| now < lease.start + hold.ttl);
        let is_guaranteed = || self.status.promised_until.max(lease.map(Lease::end)) > Some(now);
        let keeps_timeout = || self.options.is_job() || self.options.accepts_brief_grant();
        if self.is_plain || is_first_in_time || hold.confirm_by.is_some() || (is_guaranteed() && !keeps_timeout()) {
            hold.confirm_by = Some(now + hold.ttl);
        }
    }

    /// Extends the lease, delivers a withheld grant that is now safe to use, and arms the timer for the loss. `lease`
    /// is `None` if the server's message refers to no known message of the client.
    ///
    /// A waiting caller's waker is added to `callers`, to be woken after the session's mutex is released.
    ///
    /// Invariant: `next_expiry` is never later than this lock's [`deadline`](Self::deadline), so call this after any
    /// other change to the hold.
    #[inline]
    fn confirm_lease(
        &mut self,
        lease: Option<Lease>,
        now: Duration,
        callers: &mut Vec<Waker>,
        next_expiry: &mut Option<Duration>,
    ) {
        if let Some(lease) = lease {
            self.extend_lease(lease, now);
        }
        if matches!(self.answer, Answer::Withheld(_)) {
            self.deliver_grant_if_held(now, callers);
        }
        if let Some(deadline) = self.deadline() {
            keep_minimum(next_expiry, deadline);
        }
    }

    /// Records that the server guarantees the lock for this lease. This never shortens an earlier guarantee.
    fn extend_lease(&mut self, lease: Lease, now: Duration) {
        let Phase::Held(hold) = &mut self.phase else { return };
        if hold.is_given_up() {
            return;
        }

        let until = lease.end();
        let promised_before = self.status.promised_until.unwrap_or_default();
        hold.lease_end = hold.lease_end.max(now + lease.length);
        if matches!(hold.early_loss, EarlyLoss::LastChance { .. }) && promised_before < until {
            hold.early_loss = EarlyLoss::Possible;
        }

        let is_confirmed = hold.is_acked && !hold.is_in_margin(until, now);
        self.update_status(|status| {
            status.lacks_required_stream = false;
            status.is_disconnected = false;
            status.is_confirmed |= is_confirmed;
            status.promised_until = status.promised_until.max(Some(until));
        });
    }

    /// Gives the caller its withheld grant if it is acknowledged and its lease has not ended.
    ///
    /// Invariant: the caller gets no grant that the server may still withdraw for lack of an ack.
    fn deliver_grant_if_held(&mut self, now: Duration, callers: &mut Vec<Waker>) {
        let is_acked = self.hold().is_some_and(|hold| hold.is_acked);
        if !is_acked || self.status.promised_until <= Some(now) {
            return;
        }
        match std::mem::replace(&mut self.answer, Answer::Given) {
            Answer::Withheld(grant) => callers.extend(self.observer.on_answer(Ok(grant))),
            unchanged => self.answer = unchanged,
        }
    }
}
