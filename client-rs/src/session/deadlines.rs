//! The part of the state machine that depends on time: heartbeats, renewals, retries and timeouts.

use std::time::Duration;

use ticketlock_proto::fields::Fields;
use ticketlock_proto::v1;

use super::entry::{Hold, LockEntry, LockObserver, Phase};
use super::margin::MarginStep;
use super::state::{PendingCall, SessionState, ids_in_order};
use crate::Error;
use crate::types::{LostReason, OnDisconnect};

/// The interval between deadline checks while there is no stream.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// A stream counts as unresponsive if nothing arrives for this long after a heartbeat.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
/// The shortest gap that counts as a process stall. The session task normally runs at least twice in this time.
const STALL_MIN: Duration = Duration::from_secs(1);

impl<C: LockObserver> SessionState<C> {
    /// Returns the fields of the next `SessionRequest`, if there is something to send.
    pub(super) fn next_message(&mut self, now: Duration) -> Option<Fields> {
        if !self.has_to_send() {
            return None;
        }
        let mut fields = Fields::default();
        let mut heartbeat = false;
        if self.is_welcomed {
            heartbeat = self.take_heartbeat();
            fields = self.outbox.take_calls();
        }
        // The calls are already encoded, so append only the remaining fields.
        let rest = v1::SessionRequest {
            number: self.record_sent_message(now),
            seen: self.last_received,
            hello: self.hello.take(),
            heartbeat,
            calls: Vec::new(),
        };
        fields.merge(&rest);
        Some(fields)
    }

    /// Returns true if the next message should carry a heartbeat. If one is due but would renew a lock that was given
    /// up, this queues `renew` calls for the other locks instead.
    fn take_heartbeat(&mut self) -> bool {
        let is_due = std::mem::take(&mut self.is_heartbeat_due);
        if !is_due || !self.forbids_heartbeats() {
            return is_due;
        }
        for id in self.locks_without_heartbeat() {
            self.send_renewal(id);
        }
        false
    }

    /// Returns when [`tick`](Self::tick) has to run next. It reads the earliest time of each kind of timer, and so
    /// does not scan the locks.
    fn next_deadline(&self) -> Duration {
        let mut next = self.next_heartbeat.unwrap_or_default();
        if let Some((at, _)) = self.next_renewal() {
            next = next.min(at);
        }
        if let Some(&(at, _)) = self.retries.first() {
            next = next.min(at);
        }
        self.next_expiry.map_or(next, |at| next.min(at))
    }

    /// Returns true if the session task must wake up, because the next deadline is earlier than the one it knows. Call
    /// this after every change of the state.
    pub(super) fn take_earlier_deadline(&mut self) -> bool {
        let next = self.next_deadline();
        let is_earlier = next < self.announced_deadline;
        if is_earlier {
            self.announced_deadline = next;
        }
        is_earlier
    }

    /// Processes everything that is due at `now`, and returns the next deadline.
    pub(super) fn tick(&mut self, now: Duration) -> Duration {
        self.notice_stall(now);
        let due_renewals = self.take_due_renewals(now);
        let has_expired = self.next_expiry.is_some_and(|at| at <= now);
        if self.next_heartbeat.is_none_or(|at| at <= now) || has_expired || !self.is_welcomed {
            // Skip the jitter for a plain stream: it has no heartbeats to spread out, and a random number costs a
            // system call.
            let fraction = if self.is_plain { 0.0 } else { self.random_fraction() };
            self.check_deadlines(now, 1.0 - 0.1 * fraction);
        }

        // Order: queue calls after checking the deadlines, so that none renews a lock that was just given up.
        for lock_id in due_renewals {
            if self.locks.get(&lock_id).is_some_and(|entry| !entry.is_unlocking()) {
                self.send_renewal(lock_id);
            }
        }
        self.send_due_retries(now);

        self.announced_deadline = self.next_deadline();
        self.announced_deadline.max(now + Duration::from_millis(1))
    }

    /// Detects a process stall, and records its duration on the locks whose leases expired during it.
    pub(super) fn notice_stall(&mut self, now: Duration) {
        let interval = now.saturating_sub(self.last_awake.unwrap_or(now));
        self.last_awake = Some(now);
        if interval < STALL_MIN {
            return;
        }
        for entry in self.locks.values_mut() {
            let has_ended = entry.status.promised_until.is_some_and(|until| until <= now);
            let is_renewable = entry.hold().is_some_and(|hold| !hold.is_last_lease);
            if has_ended && is_renewable && entry.is_in_use() {
                entry.update_status(|status| status.stalled_for = Some(interval));
            }
        }
    }

    /// Unschedules the `renew` calls that are due, and returns the IDs of their locks. While there is no stream, it
    /// postpones the calls instead.
    fn take_due_renewals(&mut self, now: Duration) -> Vec<u64> {
        let mut lock_ids = Vec::new();
        while let Some(lock_id) = self.pop_due_renewal(now) {
            if self.locks.get(&lock_id).is_none_or(LockEntry::is_unlocking) {
                continue;
            }
            if self.is_welcomed {
                lock_ids.push(lock_id);
            } else {
                self.schedule_renewal(lock_id, now + CHECK_INTERVAL);
            }
        }
        lock_ids
    }

    /// Resends the unlocks and lock requests whose retry delay has elapsed.
    fn send_due_retries(&mut self, now: Duration) {
        while let Some(&(at, id)) = self.retries.first()
            && at <= now
        {
            self.retries.remove(&(at, id));
            if let Some(PendingCall::Unlock(unlock)) = self.pending_calls.remove(&id) {
                self.send_unlock(id, &unlock);
                self.pending_calls.insert(id, PendingCall::Unlock(unlock));
            } else if let Some(entry) = self.locks.get_mut(&id)
                && !entry.is_unlocking()
            {
                if entry.delivery.is_backing_off() {
                    entry.delivery.forget_attempt();
                }
                self.send_lock_request(id);
            }
        }
    }

    /// Enforces the deadlines of all locks, requests and unlocks, and marks a heartbeat as due. The interval until the
    /// next heartbeat is multiplied by `jitter`.
    fn check_deadlines(&mut self, now: Duration, jitter: f64) {
        self.check_margins(now);
        self.check_leases(now);
        self.check_failed_commits(now);
        self.report_late_unlocks(now);

        // Free the memory left over from a burst of requests.
        self.locks.shrink_to(4 * self.locks.len() + 64);
        self.pending_calls.shrink_to(4 * self.pending_calls.len() + 64);

        let interval = self.next_heartbeat_interval().max(CHECK_INTERVAL).mul_f64(jitter);
        self.next_heartbeat = Some(now + interval);
        self.is_heartbeat_due = self.is_welcomed;
        let expects_answer = !self.forbids_heartbeats() || !self.locks_without_heartbeat().is_empty();
        if expects_answer {
            self.unanswered_since.get_or_insert(now);
        }
    }

    /// Announces the known ends and starts the last-chance renewals that are due, and gives up the locks whose
    /// last-chance renewal has timed out.
    fn check_margins(&mut self, now: Duration) {
        let mut to_renew = Vec::new();
        let mut to_give_up = Vec::new();
        for (id, entry) in &mut self.locks {
            if !entry.is_in_use() {
                continue;
            }
            entry.check_known_end(now);
            match entry.check_margin(now) {
                MarginStep::Renew if entry.needs_renew_calls => to_renew.push(*id),
                // Other locks are renewed by the heartbeat that `check_deadlines` sends next.
                MarginStep::Renew | MarginStep::Wait => {}
                MarginStep::GiveUp => to_give_up.push(*id),
            }
        }

        for id in to_renew {
            self.schedule_renewal(id, now);
        }
        self.give_up(&to_give_up, now);
    }

    /// Reports the locks with expired leases as lost, and sets `next_expiry` to the earliest deadline of the others.
    fn check_leases(&mut self, now: Duration) {
        let mut expired_ids = Vec::new();
        self.next_expiry = None;
        for (id, entry) in &mut self.locks {
            let Some(deadline) = entry.deadline() else {
                continue;
            };
            if deadline > now {
                keep_minimum(&mut self.next_expiry, deadline);
                continue;
            }

            entry.end_causes.has_expired = true;
            let reason = if entry.is_unanswered() {
                LostReason::NotAcked
            } else {
                reason_at_lease_end(entry)
            };
            let is_at_deadline = !entry.is_unanswered() && entry.hold().is_some_and(Hold::lease_reaches_deadline);
            expired_ids.push((*id, reason, is_at_deadline));
        }

        for (id, reason, is_at_deadline) in expired_ids {
            // Send an unlock, because the server may still hold the lock. At `max_hold` or a revoke's deadline, a
            // running server is about to end the lock itself, and an unlock would make it record a disconnect instead.
            if !(is_at_deadline && self.is_welcomed) {
                self.abandon(id, now);
            }
            self.report_loss(id, reason);
        }
    }

    /// Returns the longest heartbeat interval that suits all held locks.
    fn next_heartbeat_interval(&self) -> Duration {
        let mut interval = self.heartbeat_interval;
        for entry in self.locks.values().filter(|entry| !entry.needs_renew_calls) {
            if let Some(hold) = entry.hold() {
                let usual = (hold.ttl / 3).min(self.heartbeat_interval);
                interval = interval.min(hold.renewal_delay(usual));
            }
        }
        interval
    }

    /// Returns true if the stream is unresponsive and every request would survive a disconnect. HTTP/2 keepalive is not
    /// enough, because a proxy answers pings even if its connection to the server is dead.
    pub(super) fn should_replace_stream(&self, now: Duration) -> bool {
        let survives = |entry: &LockEntry<C>| match entry.options.on_disconnect {
            None | Some(OnDisconnect::Grace(_)) => true,
            Some(OnDisconnect::Lease) => entry.is_held(),
            Some(OnDisconnect::Release) => false,
        };
        self.is_unresponsive(now) && !self.is_plain && self.locks.values().all(survives)
    }

    pub(super) fn is_unresponsive(&self, now: Duration) -> bool {
        self.unanswered_since
            .is_some_and(|since| since + UNRESPONSIVE_AFTER <= now)
    }

    /// Returns true if the server has queued the request on the current stream, and no heartbeat is overdue.
    pub(super) fn is_waiting_in_queue(&self, id: u64, now: Duration) -> bool {
        let phase = self.locks.get(&id).map(|entry| &entry.phase);
        let is_queued = matches!(
            phase,
            Some(Phase::Queued {
                is_on_this_stream: true
            })
        );
        // A plain stream has no heartbeats.
        is_queued && self.is_welcomed && (self.is_plain || !self.is_unresponsive(now))
    }

    /// Fails the waiting requests because no server is reachable, or the server will never accept this session. If
    /// `error` is retryable, the requests that were sent to a server and those with a wait timeout keep waiting.
    pub(super) fn give_up_waiting(&mut self, error: &Error, now: Duration) {
        // A plain stream marks its request as sent before connecting, so only a response proves that the server was
        // reached.
        let was_reached = !self.store_id.is_empty();
        let can_succeed = |entry: &LockEntry<C>| {
            let has_limit = entry.options.wait.is_some_and(|wait| !wait.is_zero());
            error.is_retryable() && ((entry.delivery.was_sent() && was_reached) || has_limit)
        };
        let is_given_up = |entry: &LockEntry<C>| entry.is_unanswered() && !can_succeed(entry);
        for id in ids_in_order(&self.locks, is_given_up) {
            if self.locks.get(&id).is_some_and(|entry| entry.delivery.was_sent()) {
                self.abandon(id, now);
            }
            self.report_refusal(id, error.clone());
        }
    }
}

impl<C> LockEntry<C> {
    /// Returns when the client has to act on a granted lock if the server does not respond.
    pub(super) fn deadline(&self) -> Option<Duration> {
        if self.is_in_use() {
            let deadlines = [self.lease_deadline(), self.known_end_deadline()];
            deadlines.into_iter().flatten().min()
        } else if self.is_plain && !self.is_unlocking() {
            // If only the responses are lost, the renewals of a withheld grant would block the key indefinitely. A
            // session has no such limit. It stops renewing once it has replaced an unresponsive stream, but that
            // requires a server that responds. Behind a proxy that drops only responses, it keeps renewing the grant.
            self.hold()?.confirm_by
        } else {
            None
        }
    }
}

/// Returns the reason to report if the lock's current lease expires.
pub(super) fn reason_at_lease_end<C>(entry: &LockEntry<C>) -> LostReason {
    if entry.hold().is_some_and(ends_with_max_hold) {
        LostReason::MaxHold
    } else {
        LostReason::Unconfirmed
    }
}

/// Returns true if the current lease lasts until the end of `max_hold`, so that no renewal could extend it.
fn ends_with_max_hold(hold: &Hold) -> bool {
    let Some(max_hold_end) = hold.max_hold_end else {
        return false;
    };
    let is_revoked_before = hold.revoke_at.is_some_and(|revoke_at| revoke_at < max_hold_end);
    hold.is_last_lease && !is_revoked_before
}

/// Sets `minimum` to `value`, unless it already contains a smaller one.
pub(super) fn keep_minimum(minimum: &mut Option<Duration>, value: Duration) {
    if minimum.is_none_or(|smallest| value < smallest) {
        *minimum = Some(value);
    }
}
