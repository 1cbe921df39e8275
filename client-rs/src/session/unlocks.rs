//! Sends unlocks, and retries them until a server responds.

use std::time::Duration;

use super::entry::{Intent, LockEntry, LockObserver};
use super::outbox::UnlockCall;
use super::state::{PendingCall, PendingUnlock, SessionState, ids_in_order};
use crate::error::NO_RESPONSE;
use crate::types::Outcome;
use crate::{Error, convert};

/// How long the caller of an unlock waits for a response before it gets an error.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Bound: how long an unlock is retried with plain streams, where the lock's session keeps the client alive.
const PLAIN_UNLOCK_MAX: Duration = Duration::from_secs(3_600);

impl<C: LockObserver> SessionState<C> {
    /// Sends an unlock and tracks it until the response arrives. Returns its call ID.
    pub(super) fn start_unlock(&mut self, unlock: PendingUnlock<C>) -> u64 {
        let id = self.next_id();
        self.send_unlock(id, &unlock);
        self.pending_calls.insert(id, PendingCall::Unlock(unlock));
        id
    }

    /// Attaches `unfinished` to the pending cancellation of a failed request, so that `flush` waits for it. The server
    /// may have executed the request despite the error. If no cancellation is pending or it is overdue, `unfinished`
    /// finishes immediately.
    pub(super) fn finish_with_cancellation(&mut self, lock_id: u64, unfinished: C::Unlock) {
        let call_id = match self.locks.get_mut(&lock_id).map(|entry| &mut entry.intent) {
            Some(Intent::Unlock { cancellation, .. }) => cancellation.take(),
            Some(Intent::Keep) | None => None,
        };
        match call_id.and_then(|id| self.pending_calls.get_mut(&id)) {
            Some(PendingCall::Unlock(unlock)) if !unlock.is_overdue => unlock.unfinished = Some(unfinished),
            _ => self.finished_unlocks.push(unfinished),
        }
    }

    /// Sends an unlock with the call ID `id`. Does nothing without a stream, because all unlocks are resent after the
    /// next `Welcome`.
    pub(super) fn send_unlock(&mut self, id: u64, unlock: &PendingUnlock<C>) {
        let Some(entry) = self.locks.get_mut(&unlock.lock_id) else {
            return;
        };
        if !self.is_welcomed {
            return;
        }
        if !self.is_plain {
            entry.count_unlock();
        }
        let call = unlock_call(entry, &unlock.outcome);
        self.outbox.unlock(id, &entry.options, &call);
    }

    /// Counts one attempt of the unlock `id` with plain streams. The transport does the counting there, because it may
    /// retry a call or hold it back.
    pub(super) fn count_plain_unlock(&mut self, id: u64) {
        if let Some(PendingCall::Unlock(unlock)) = self.pending_calls.get(&id)
            && let Some(entry) = self.locks.get_mut(&unlock.lock_id)
        {
            entry.count_unlock();
        }
    }

    /// Reports a timeout error for each unlock that has gone unanswered for too long.
    ///
    /// The unlock of a held lock continues in the background, because a restarted server would restart the lease. So
    /// does the cancellation of a chained request, because its multi-key call must know that the request has ended.
    pub(super) fn report_late_unlocks(&mut self, now: Duration) {
        let overdue_max = if self.is_plain { PLAIN_UNLOCK_MAX } else { Duration::MAX };
        let is_late = |pending: &PendingCall<C>| {
            let PendingCall::Unlock(unlock) = pending else {
                return false;
            };
            let limit = if unlock.is_overdue { overdue_max } else { UNLOCK_TIMEOUT };
            now.saturating_sub(unlock.started) >= limit
        };

        for id in ids_in_order(&self.pending_calls, is_late) {
            let Some(PendingCall::Unlock(mut unlock)) = self.pending_calls.remove(&id) else {
                continue;
            };
            let error = Error::no_answer(NO_RESPONSE.to_owned());
            let waits_for_store = self.waits_for_store(id, &unlock, now);
            let is_given_back = self.chains.given_back.contains(&unlock.lock_id);
            let entry = match self.locks.get_mut(&unlock.lock_id) {
                Some(entry) if (entry.is_held() || waits_for_store || is_given_back) && !unlock.is_overdue => entry,
                _ => {
                    self.unlock_failed(unlock, error);
                    continue;
                }
            };

            entry.report_unlock(Err(error), &mut self.answered_callers);
            if let Some(unfinished) = unlock.unfinished.take() {
                self.finished_unlocks.push(unfinished);
            }

            unlock.is_overdue = true;
            self.pending_calls.insert(id, PendingCall::Unlock(unlock));
            // Reconnect, because heartbeats on this stream would keep renewing a lock whose unlock the server has not
            // accepted.
            self.has_to_reconnect |= self.is_welcomed && !waits_for_store;
        }
    }

    /// Returns true if the unlock appears to be waiting for the store: the server answers heartbeats, but has not
    /// answered the unlock's first attempt. The stream must then stay open, because resuming the other locks on a new
    /// stream would need the store too.
    fn waits_for_store(&self, id: u64, unlock: &PendingUnlock<C>, now: Duration) -> bool {
        self.is_welcomed
            && !self.is_unresponsive(now)
            && self.was_sent_once_in_session(unlock)
            && self.retries.iter().all(|&(_, retried)| retried != id)
    }

    pub(super) fn was_sent_once_in_session(&self, unlock: &PendingUnlock<C>) -> bool {
        !self.is_plain
            && self
                .locks
                .get(&unlock.lock_id)
                .is_some_and(|entry| entry.unlocks_sent() == 1)
    }
}

/// Returns the unlock fields that tell the server which hold is ending, and how.
pub(super) fn unlock_call<C>(entry: &LockEntry<C>, outcome: &Outcome) -> UnlockCall {
    let fencing_token = entry.hold().map_or(0, |hold| hold.token);
    let outcome = if *outcome == Outcome::default() {
        None
    } else {
        Some(convert::outcome_to_wire(outcome.clone()))
    };
    UnlockCall {
        fencing_token,
        outcome,
        abandoned: entry.end_causes.has_expired,
        max_hold_reached: entry.end_causes.is_max_hold_reached,
        stopped: entry.end_causes.is_stopped,
        stopped_by_revoke: entry.end_causes.is_stopped_by_revoke,
    }
}
