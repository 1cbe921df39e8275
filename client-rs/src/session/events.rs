//! The part of the state machine that handles messages from the server. [`leases`](super::leases) has the messages that
//! confirm a lease.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::session_codec::reuse_events;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_event::Event;

use super::deadlines::keep_minimum;
use super::entry::{Answer, Delivery, Intent, LockEntry, LockObserver, Phase};
use super::state::{PendingCall, PendingUnlock, SessionState, ids_in_order};
use crate::error::Recovery;
use crate::lock::options::OnQueued;
use crate::types::key_state::Queued;
use crate::types::{LostReason, Outcome, OutcomeStatus, ReleaseRequest, UnlockResult, Unlocked};
use crate::{Error, convert};

/// The delay before a retry, unless the server specifies one.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A pending call to an `on_queued` callback, which the session makes after releasing its mutex.
pub(super) struct QueuedCallback {
    pub callback: OnQueued,
    pub position: Queued,
}

impl<C: LockObserver> SessionState<C> {
    /// Handles a message from the current stream. Returns the callbacks to run after the session's mutex is released.
    #[must_use]
    pub(super) fn on_message(&mut self, mut message: v1::SessionResponse, now: Duration) -> Vec<QueuedCallback> {
        let mut callbacks = Vec::new();
        self.notice_stall(now);
        self.last_received = message.number;
        self.unanswered_since = None;
        self.is_turn_reply_due |= message.turn_notice;
        if let Some(welcome) = message.welcome {
            self.on_welcome(welcome);
        }
        for event in message.events.drain(..) {
            if !self.chains.keeps_back(event.id) {
                self.dispatch(event, now, &mut callbacks);
            } else if let Some(chained_requests) = self.chains.keep(event) {
                self.settle(chained_requests, now, &mut callbacks);
            }
        }
        reuse_events(message.events);
        if let Some(heartbeat) = message.heartbeat {
            self.on_heartbeat_done(&heartbeat, now);
        }
        callbacks
    }

    /// Passes an event to its request or call.
    #[inline]
    pub(super) fn dispatch(&mut self, event: v1::SessionEvent, now: Duration, callbacks: &mut Vec<QueuedCallback>) {
        match event.event {
            Some(Event::Queued(wire)) => {
                if let Some(callback) = self.on_queued(event.id, wire, event.wait_details, now) {
                    callbacks.push(callback);
                }
            }
            Some(Event::Granted(wire)) => self.on_granted(event.id, event.as_of, event.is_final_grant, wire, now),
            Some(content) => self.on_event(event.id, event.as_of, content, now),
            None => {}
        }
    }

    /// Starts a plain (single-lock) stream, and simulates a `Welcome` so that the lock request is sent.
    pub(super) fn begin_plain(&mut self) -> u64 {
        let stream = self.begin_stream(v1::Hello::default());
        self.hello = None;
        self.on_welcome(v1::Welcome {
            store_id: self.store_id.clone(),
            ..v1::Welcome::default()
        });
        stream
    }

    /// Handles the store ID reported on a plain stream. If the store has changed, a held lock is lost. A waiting
    /// request is unaffected, because its ticket is already in the new store.
    pub(super) fn on_store_id(&mut self, store_id: Vec<u8>) {
        if !self.replace_store_id(store_id) {
            return;
        }
        for id in ids_in_order(&self.locks, LockEntry::is_held) {
            self.report_loss(id, LostReason::StoreChanged);
        }
    }

    /// Handles the server's `Welcome`, and sends or resends all lock requests and unlocks.
    pub(super) fn on_welcome(&mut self, welcome: v1::Welcome) {
        let is_new_store = self.replace_store_id(welcome.store_id);
        self.ack_timeout = welcome.ack_timeout.map(convert::duration).unwrap_or_default();
        self.heartbeat_interval = welcome.heartbeat.map_or(Duration::from_secs(10), convert::duration);
        self.outbox.limit_calls(welcome.calls_max);
        self.is_welcomed = true;
        self.is_heartbeat_due = true;

        // Order: send the calls in the order in which the application made them. Otherwise, a lock request could
        // overtake an earlier unlock of the same key.
        let mut ids = ids_in_order(&self.locks, |entry| !entry.is_unlocking());
        ids.extend(self.pending_calls.keys());
        ids.sort_unstable();

        for id in ids {
            if let Some(PendingCall::Unlock(unlock)) = self.pending_calls.remove(&id) {
                if is_new_store && self.locks.get(&unlock.lock_id).is_some_and(LockEntry::is_held) {
                    self.report_loss(unlock.lock_id, LostReason::StoreChanged);
                }
                self.send_unlock(id, &unlock);
                self.pending_calls.insert(id, PendingCall::Unlock(unlock));
                continue;
            }

            let Some(entry) = self.locks.get_mut(&id) else { continue };
            if is_new_store && entry.delivery.was_sent() {
                self.report_loss(id, LostReason::StoreChanged);
                continue;
            }
            if entry.delivery == Delivery::Sent {
                entry.delivery = Delivery::Resumed;
            }
            if let Phase::Queued { is_on_this_stream } = &mut entry.phase {
                *is_on_this_stream = false;
            }
            self.send_lock_request(id);
        }
    }

    /// Handles an event for the lock or call with this ID. `as_of` is the number of the latest client message that the
    /// server had received.
    fn on_event(&mut self, id: u64, as_of: u64, event: Event, now: Duration) {
        match event {
            Event::Contended(wire) => {
                if let Some(entry) = self.locks.get_mut(&id) {
                    entry.update_status(|status| status.waiters = wire.waiters);
                }
            }
            Event::RevokeRequested(wire) => self.on_revoke_requested(id, wire, now),
            Event::Lost(wire) => self.report_loss(id, convert::lost(wire)),
            Event::Refused(wire) => match self.locks.get(&id).map(|entry| &entry.phase) {
                Some(Phase::Held(_)) => self.report_loss(id, LostReason::Disconnected),
                // The request was resent with `AttachMode::Only`, and its ticket no longer exists.
                Some(Phase::Queued { .. }) if wire.reason() == v1::RefusedReason::NotHeld => {
                    self.report_loss(id, LostReason::Disconnected);
                }
                _ => self.on_refused(id, wire),
            },
            Event::Unlock(answer) => self.on_unlock_response(id, answer),
            Event::Renew(answer) => self.on_renewed(id, as_of, &answer, now),
            Event::Error(wire) => self.on_error(id, Error::from(wire), now),
            Event::Unlocked(_) if self.locks.get(&id).is_some_and(|entry| !entry.is_unlocking()) => {
                self.report_loss(id, LostReason::Unlocked);
            }
            // Ignore `Unlocked` for the client's own unlock, whose response has more detail. The remaining events are
            // either not requested or unknown.
            _ => {}
        }
    }

    fn on_revoke_requested(&mut self, id: u64, wire: v1::RevokeRequested, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        let request = ReleaseRequest {
            by: wire.by,
            message: wire.reason,
            within: wire.time_left.map(convert::duration).unwrap_or_default(),
        };
        if let Some(hold) = entry.hold_mut() {
            // The server keeps the earliest deadline of several requests.
            keep_minimum(&mut hold.revoke_at, now.saturating_add(request.within));
            hold.add_known_end(request.lost_reason(), request.within, now);
        }
        entry.update_status(|status| status.release_request = Some(request));
        if let Some(deadline) = entry.deadline() {
            keep_minimum(&mut self.next_expiry, deadline);
        }
    }

    /// Handles the rejection of a request, either on arrival or after waiting.
    fn on_refused(&mut self, id: u64, mut wire: v1::Refused) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        // Order: set `winner` first, because the caller reads it as soon as it gets the error.
        if let Some(winner) = wire.winner.take() {
            entry.update_status(|status| status.winner = Some(Arc::new(convert::jobs::summary(*winner))));
        }
        let error = convert::keys::refused(wire, &entry.options.key);
        self.report_refusal(id, error);
    }

    /// Handles a queue position. Returns the callback that reports it, if the caller has set one.
    fn on_queued(
        &mut self,
        id: u64,
        mut wire: v1::Queued,
        details: Option<Box<v1::WaitDetails>>,
        now: Duration,
    ) -> Option<QueuedCallback> {
        if self.locks.get(&id)?.is_in_use() {
            // The server withdrew the grant while the client was disconnected, but the caller already has a guard.
            self.abandon(id, now);
            self.report_loss(id, LostReason::NotAcked);
            return None;
        }

        self.cancel_renewal(id);
        let entry = self.locks.get_mut(&id)?;
        entry.failed_commit = None;
        if entry.status.is_disconnected {
            entry.update_status(|status| status.is_disconnected = false);
        }
        if entry.is_unanswered() {
            entry.answer = Answer::Awaited;
        }
        entry.phase = Phase::Queued {
            is_on_this_stream: true,
        };
        if let Some(holder) = wire.holder.take() {
            entry.set_blocker(holder);
        }

        let callback = entry.options.on_queued.clone()?;
        Some(QueuedCallback {
            callback,
            position: convert::keys::queued(wire, details.map(|details| *details).unwrap_or_default()),
        })
    }

    /// Sends an unlock in the background for a lock or request that no caller needs any more.
    pub(super) fn abandon(&mut self, id: u64, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking()) else {
            return;
        };
        entry.begin_unlock();
        let call_id = self.start_unlock(PendingUnlock {
            lock_id: id,
            outcome: Outcome::default(),
            unfinished: None,
            started: now,
            is_overdue: false,
        });
        if let Some(entry) = self.locks.get_mut(&id).filter(|entry| entry.is_unanswered())
            && let Intent::Unlock { cancellation, .. } = &mut entry.intent
        {
            *cancellation = Some(call_id);
        }
    }

    fn on_unlock_response(&mut self, id: u64, answer: v1::UnlockResponse) {
        if let Some(PendingCall::Unlock(unlock)) = self.pending_calls.remove(&id) {
            self.finish_unlock(unlock, Ok(answer));
        }
    }

    /// Completes an unlock, successful or not, and reports the result to the caller.
    pub(super) fn finish_unlock(&mut self, unlock: PendingUnlock<C>, answer: Result<v1::UnlockResponse, Error>) {
        if let Some(unfinished) = unlock.unfinished {
            self.finished_unlocks.push(unfinished);
        }
        if self.chains.given_back.contains(&unlock.lock_id) {
            return self.finish_giving_back(unlock.lock_id, answer.err());
        }
        let Some(entry) = &mut self.locks.remove(&unlock.lock_id) else {
            return;
        };

        // The lock was held when the unlock was first sent, even if the lease has ended since.
        let was_held = entry.status.promised_until > Some(unlock.started);
        let was_waiting = !entry.is_held();
        let is_repeated = entry.unlocks_sent() > 1;
        let needs_record = entry.options.depends_on_runs() && unlock.outcome.status == OutcomeStatus::Success;
        let known_loss = entry.status.loss_within_lease();
        entry.status.is_end_known_to_server = answer
            .as_ref()
            .is_ok_and(|response| response.ended_by() != v1::LostReason::Unspecified);

        let answer = answer.and_then(|response| match convert::own_unlock(response)? {
            UnlockResult::Released { .. } | UnlockResult::Cancelled => Ok(Unlocked::Unlocked),
            // The server has forgotten the lock. Report the same reason as a failed resume would.
            UnlockResult::AlreadyReleased { ended_by: None } if was_held && !is_repeated => {
                Ok(LostReason::Disconnected.into())
            }
            // An earlier attempt probably released the lock, and its response was lost. However, the server gives the
            // same response if its store was restored from an older backup.
            UnlockResult::AlreadyReleased { ended_by: None } if was_held => {
                if let Some(reason) = known_loss {
                    Ok(reason.into())
                } else if needs_record {
                    let message = "the lock is no longer held, but no server acknowledged the job's success; \
                                   the job may run again";
                    Err(Error::no_answer(message.to_owned()))
                } else {
                    Ok(Unlocked::Unlocked)
                }
            }
            // The server never created a ticket for the request.
            UnlockResult::NotFound if was_waiting => Ok(Unlocked::Unlocked),
            UnlockResult::AlreadyReleased { ended_by } => Ok(ended_by.unwrap_or(LostReason::Unknown).into()),
            UnlockResult::NotFound => Ok(LostReason::StoreChanged.into()),
            UnlockResult::LockByOther => Ok(LostReason::Unknown.into()),
        });

        entry.report_unlock(answer, &mut self.answered_callers);
    }

    /// Handles an error in response to the call with this id, which is an unlock, a renewal or a lock request.
    pub(super) fn on_error(&mut self, id: u64, error: Error, now: Duration) {
        match self.pending_calls.remove(&id) {
            Some(PendingCall::Unlock(unlock)) if self.confirms_cancellation(unlock.lock_id, &error) => {
                self.finish_unlock(unlock, Err(error));
            }
            Some(PendingCall::Unlock(mut unlock)) => {
                // The stream was kept open while this overdue unlock waited for the store. Now that the unlock has
                // failed, reconnect, because the stream's heartbeats could keep the lock alive.
                self.has_to_reconnect |= unlock.is_overdue && self.was_sent_once_in_session(&unlock);

                // The server may have rejected the outcome. Retry without it, so that a bad outcome does not leave the
                // lock held.
                let without_outcome = !error.is_retryable() && unlock.outcome != Outcome::default();
                if without_outcome {
                    unlock.outcome = Outcome::default();
                }
                if error.is_retryable() || without_outcome {
                    // For a request that is still queued, the retries stop when the unlock times out.
                    self.schedule_retry(id, &error, now);
                    self.pending_calls.insert(id, PendingCall::Unlock(unlock));
                } else {
                    self.unlock_failed(unlock, error);
                }
            }
            // The lease is still running, so there is time to retry the renewal.
            Some(PendingCall::Renew(lock_id)) => {
                self.schedule_renewal(lock_id, now + RETRY_DELAY);
            }
            None => self.on_lock_error(id, error, now),
        }
    }

    /// Completes an unlock that has failed. The server may still hold the lock.
    pub(super) fn unlock_failed(&mut self, unlock: PendingUnlock<C>, error: Error) {
        self.finish_unlock(unlock, Err(error));
        // Reconnect, because the server would keep the lock for as long as this stream stays open.
        self.has_to_reconnect |= self.is_welcomed;
    }

    /// Handles an error in response to a lock request, or to an attempt to resume one.
    fn on_lock_error(&mut self, id: u64, error: Error, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id).filter(|entry| !entry.is_unlocking()) else {
            return;
        };
        // The error has ended the call, so heartbeats renew the lock only after a new grant.
        if let Some(hold) = entry.hold_mut() {
            hold.granted_as_of = None;
        }

        // The server's limit may be below the default, and the observer's metadata must never fail a request.
        if error.reason() == "INVALID_METADATA" && entry.options.remove_added_metadata() {
            entry.delivery.forget_attempt();
            entry.delivery = Delivery::BackingOff {
                is_resumed: entry.delivery.is_resumed(),
            };
            self.retries.insert((now, id));
            return;
        }

        let is_held = entry.is_held();
        let has_failed_commit = entry.failed_commit.is_some();
        let may_wait = entry.options.wait != Some(Duration::ZERO);
        match error.recovery() {
            Recovery::RetryElsewhere if self.is_plain => {
                self.has_to_reconnect = true;
                return;
            }
            // Retry on this stream, because the server may have become active. If it stays unavailable, it closes the
            // stream itself.
            Recovery::RetryElsewhere => return self.schedule_retry(id, &error, now),
            Recovery::GiveUp => return self.report_refusal_or_loss(id, error, LostReason::Superseded),
            // Retry instead of failing, because a held lock's lease is still running. Likewise below, a resumed request
            // keeps its queue position.
            _ if is_held && !entry.is_unanswered() => return self.schedule_retry(id, &error, now),
            Recovery::BackOff if !is_held => return self.back_off(id, error, now),
            Recovery::BackOff => return self.schedule_retry(id, &error, now),
            Recovery::RetryLater if is_held || (entry.delivery.is_resumed() && !has_failed_commit) => {
                return self.schedule_retry(id, &error, now);
            }
            Recovery::RetryLater if may_wait && error.reason() == "STORE_UNAVAILABLE" => {
                self.schedule_retry(id, &error, now);
                return self.note_failed_commit(id, error, now);
            }
            Recovery::RetryLater if error.reason() == "SIGNING_KEY_UNKNOWN" && !self.is_plain => {
                return self.back_off(id, error, now);
            }
            Recovery::RetryLater | Recovery::Report => {}
        }

        if is_held || has_failed_commit || !error.has_no_side_effects() {
            self.abandon(id, now);
        }
        self.report_refusal(id, error);
    }

    /// Schedules a retry of a request that the server cannot accept yet, or fails the request if its wait would time
    /// out first. The delay gets up to 50% of jitter on top, so that clients do not retry in lockstep.
    fn back_off(&mut self, id: u64, error: Error, now: Duration) {
        let delay = error.retry_after().unwrap_or(RETRY_DELAY);
        let jitter = (delay / 2).mul_f64(self.random_fraction());
        let at = now.saturating_add(delay.saturating_add(jitter));
        let Some(entry) = self.locks.get_mut(&id) else { return };
        entry.delivery.forget_attempt();
        if entry.options.wait == Some(Duration::ZERO) || entry.options.deadline.is_some_and(|end| end <= at) {
            if entry.delivery.was_sent() {
                self.abandon(id, now);
            }
            return self.report_refusal(id, error);
        }
        entry.delivery = Delivery::BackingOff {
            is_resumed: entry.delivery.is_resumed(),
        };
        Arc::make_mut(&mut entry.options).set_wait_from(at);
        self.retries.insert((at, id));
    }

    /// Schedules a retry of the call `id`, after the delay that the server specified or else `RETRY_DELAY`.
    fn schedule_retry(&mut self, id: u64, error: &Error, now: Duration) {
        let retry_delay = error.retry_after().unwrap_or(RETRY_DELAY);
        self.retries.insert((now + retry_delay, id));
    }

    /// Fails the request with `error` if the caller is still waiting, or reports the lock as lost with `reason` if the
    /// caller has a guard.
    fn report_refusal_or_loss(&mut self, id: u64, error: Error, reason: LostReason) {
        if self.locks.get(&id).is_some_and(|entry| entry.is_unanswered()) {
            self.report_refusal(id, error);
        } else {
            self.report_loss(id, reason);
        }
    }
}
