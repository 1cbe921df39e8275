//! Sends the lock requests for several keys in one message, as a *chain*. The server executes a chained request only if
//! it granted the previous one immediately, and *leaves out* the rest (`LEFT_OUT`).
//!
//! Invariant: a chained request never waits for its key while the server holds, or may still grant, a later one.
//!
//! Resending a request could break that invariant. The session therefore buffers a chain's events until the chain is
//! *settled*, at the latest when its stream ends. Each chained request then either becomes an ordinary request or is
//! *given back*: the client cancels it, and it fails with [`RefusedReason::Cancelled`] once a server confirms that it
//! has no ticket.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_proto::v1;

use super::chain_answers::ChainedRequest;
use super::entry::{Answer, Delivery, LockEntry, LockObserver, Phase};
use super::events::QueuedCallback;
use super::state::SessionState;
use crate::Error;
use crate::lock::options::LockOptions;
use crate::types::OnDisconnect;
use crate::types::refusal::RefusedReason;

impl<C: LockObserver> SessionState<C> {
    pub(super) fn can_send_chain(&self) -> bool {
        self.is_welcomed && !self.is_plain && !self.rejects_locks
    }

    /// Sends as many of `requests` as fit in the next message, as a chain. Returns their IDs.
    pub(super) fn request_chain(&mut self, requests: impl Iterator<Item = (Arc<LockOptions>, C)>) -> Vec<u64> {
        if !self.can_send_chain() {
            return Vec::new();
        }

        let mut ids = Vec::new();
        for (options, observer) in requests {
            let id = self.next_id();
            let previous = ids.last().copied();
            self.outbox.lock(id, &options, v1::AttachMode::OrCreate, previous);

            let mut entry = LockEntry::new(options, observer, self.is_plain);
            entry.delivery = Delivery::Sent;
            self.locks.insert(id, entry);
            ids.push(id);
            if self.outbox.needs_new_message() {
                break;
            }
        }
        self.chains.open(&ids);
        ids
    }

    /// Handles a stream that the server closed with `MESSAGE_TOO_LARGE`. Returns true if a chain may have been the
    /// cause. Its multi-key call then continues one key at a time, and later chains are shorter.
    pub(super) fn shorten_chains(&mut self) -> bool {
        let has_chain = self.chains.has_open();
        if has_chain {
            self.outbox.shrink_messages();
        }
        has_chain
    }

    /// Settles all open chains after their stream is lost.
    pub(super) fn settle_open_chains(&mut self, now: Duration) {
        while let Some(chained_requests) = self.chains.pop_open() {
            // There is no queue position to report. A chained request stays queued only if the whole chain has been
            // answered, and such a chain is already settled.
            self.settle(chained_requests, now, &mut Vec::new());
        }
    }

    /// Settles a chain: delivers the usable grants at its start. The next request continues as an ordinary request if
    /// it has a response other than a transient error, and the server left out all later ones. Otherwise, it is
    /// cancelled together with any later ones that were not left out.
    pub(super) fn settle(
        &mut self,
        chained_requests: Vec<ChainedRequest>,
        now: Duration,
        callbacks: &mut Vec<QueuedCallback>,
    ) {
        let last_executed = chained_requests.iter().rposition(|chained| !chained.is_left_out());
        let mut is_regular = true;

        for (position, mut chained) in chained_requests.into_iter().enumerate() {
            if !chained.is_left_out() {
                let can_go_alone = Some(position) == last_executed && chained.has_regular_answer();
                is_regular = is_regular && (can_go_alone || self.accept_grant(&mut chained, now, callbacks));
                if !is_regular {
                    self.give_back(chained.id, now);
                    continue;
                }
            }
            for event in chained.events {
                self.dispatch(event, now, callbacks);
            }
        }
    }

    /// Dispatches the response to a chained request if it is a usable grant. Returns true if the caller has received
    /// the lock.
    fn accept_grant(
        &mut self,
        chained: &mut ChainedRequest,
        now: Duration,
        callbacks: &mut Vec<QueuedCallback>,
    ) -> bool {
        let Some(entry) = self.locks.get(&chained.id) else {
            return false;
        };
        let has_ended_with_stream = !self.is_welcomed && entry.options.on_disconnect == Some(OnDisconnect::Release);
        if !chained.is_granted() || has_ended_with_stream {
            return false;
        }
        self.dispatch(chained.events.remove(0), now, callbacks);
        self.locks.get(&chained.id).is_some_and(LockEntry::is_in_use)
    }

    /// Cancels a chained request by its request ID, unless its caller has already done so.
    fn give_back(&mut self, id: u64, now: Duration) {
        let Some(entry) = self.locks.get_mut(&id) else { return };
        if !entry.is_unlocking() {
            // Discard a grant that arrived too late, so that a later heartbeat response does not deliver it to the
            // caller.
            entry.phase = Phase::Requested;
            entry.answer = Answer::Awaited;
            self.abandon(id, now);
        }
        self.chains.given_back.insert(id);
    }

    /// Returns true if `error`, the response to the unlock of the chained request `id`, proves that the server would
    /// not grant that request either.
    pub(super) fn confirms_cancellation(&self, id: u64, error: &Error) -> bool {
        self.chains.keeps_back(id) && matches!(error.reason(), "WRONG_PARTITION" | "PERMISSION_DENIED" | "INVALID_KEY")
    }

    /// Fails and removes a chained request whose cancellation has finished. If the cancellation failed, the caller gets
    /// that error, because it must not continue with other keys.
    pub(super) fn finish_giving_back(&mut self, id: u64, failure: Option<Error>) {
        let error = match failure {
            Some(error) if !self.confirms_cancellation(id, &error) => error,
            _ => Error::NotAcquired {
                reason: RefusedReason::Cancelled,
                obstacle: None,
            },
        };
        self.chains.given_back.remove(&id);
        if let Some(mut entry) = self.locks.remove(&id) {
            entry.report_error(error);
        }
    }
}
