//! What a session knows about one lock request, and what it tells the caller.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use crate::Error;
use crate::lock::options::LockOptions;
use crate::lock::status::{Grant, LockStatus};
use crate::types::{LostReason, OnDisconnect, Unlocked};

/// Receives the events of a lock.
pub(super) trait LockObserver {
    /// Exists until an unlock has finished.
    type Unlock;

    /// Called once, with the grant or with the reason why there is none. Returns the waker of the caller, if it waits.
    #[must_use]
    fn on_answer(&mut self, answer: Result<Grant, Error>) -> Option<Waker>;

    /// Called after each change of the lock's status.
    fn on_status_changed(&mut self, status: &LockStatus);

    /// Called with the result of the unlock. Returns the waker of the caller, if it waits.
    #[must_use]
    fn on_unlocked(&mut self, answer: Result<Unlocked, Error>) -> Option<Waker>;
}

/// A lock that is requested or held.
pub(super) struct LockEntry<C> {
    pub options: Arc<LockOptions>,
    /// The status that the guard reads.
    pub status: LockStatus,
    pub observer: C,
    /// The caller has not received a grant or an error yet.
    pub is_unanswered: bool,
    /// The grant, if it is not reported yet because the lease is not guaranteed.
    pub grant: Option<Grant>,
    pub phase: Phase,
    /// The lock is being unlocked.
    pub is_unlocking: bool,
    /// The id of the unlock that cancels this request after it has failed, until the caller drops the request.
    pub cancellation: Option<u64>,
    /// The lease has ended without a renewal, so the unlock counts as a loss.
    pub has_expired: bool,
    /// The caller has ended its work because of `max_hold`.
    pub is_max_hold_reached: bool,
    /// The caller has stopped its work on purpose.
    pub is_stopped: bool,
    /// Whether the request of an operator has stopped the work, if the application has stated that.
    pub is_stopped_by_revoke: Option<bool>,
    /// The request was sent, so the server may know it.
    pub was_sent: bool,
    /// The server has reported a position or a grant.
    pub has_had_ticket: bool,
    /// The number of unlocks that were sent.
    pub unlocks_sent: u32,
    /// The request was sent again on a later stream.
    pub is_resumed: bool,
    /// The server has asked for a pause, so the request is not sent before its time in `retries`.
    pub is_backing_off: bool,
    /// The number of the latest client message that the server had received when it reported the grant on this stream.
    /// A later heartbeat renews the lock. An earlier one did not include it.
    pub granted_as_of: Option<u64>,
    /// The client gives up the lock at this time if the server does not confirm it before.
    pub give_up_at: Option<Duration>,
    /// The time by which the last confirmed lease has certainly ended on the server: its arrival plus its length.
    pub lease_end: Duration,
    pub early_loss: EarlyLoss,
    /// The server has shortened the lease, because it cannot be renewed beyond its end.
    pub is_last_lease: bool,
    /// The end of `max_hold` on the client's clock, counted from the arrival of the grant.
    pub max_hold_end: Option<Duration>,
    /// The time at which an operator takes the lock away, on the client's clock.
    pub revoke_at: Option<Duration>,
    /// Only `renew` calls extend the lease, not heartbeats.
    pub needs_renew_calls: bool,
    /// The time of the next `renew` call.
    pub next_renewal: Option<Duration>,
}

/// The phase of a lock request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    /// The request is in the queue, or has no response yet.
    Waiting {
        /// The server has reported a queue position on this stream.
        is_queued: bool,
    },
    /// The lock is held.
    Held {
        token: u64,
        ttl: Duration,
        /// The server knows that the client has received the grant.
        is_acked: bool,
    },
}

/// Whether an unconfirmed lease is reported as lost before its end: see [`margin`](super::margin).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EarlyLoss {
    /// The hold was not requested for work.
    Never,
    Possible,
    /// The last renewal before the margin is being tried.
    InDoubt {
        since: Duration,
        /// The program has stalled during the first attempt.
        is_repeated: bool,
    },
    /// The lock is given up, but not unlocked while its work runs.
    Reported {
        /// The number of the stream whose heartbeats would renew it.
        heartbeat_stream: Option<u64>,
    },
}

impl<C: LockObserver> LockEntry<C> {
    pub(super) fn new(options: Arc<LockOptions>, observer: C, is_plain: bool) -> Self {
        Self {
            needs_renew_calls: is_plain || options.on_disconnect == Some(OnDisconnect::Lease),
            give_up_at: None,
            lease_end: Duration::ZERO,
            early_loss: if options.is_released_by_work {
                EarlyLoss::Possible
            } else {
                EarlyLoss::Never
            },
            is_last_lease: false,
            max_hold_end: None,
            revoke_at: None,
            options,
            status: LockStatus::default(),
            observer,
            is_unanswered: true,
            grant: None,
            phase: Phase::Waiting { is_queued: false },
            is_unlocking: false,
            cancellation: None,
            has_expired: false,
            is_max_hold_reached: false,
            is_stopped: false,
            is_stopped_by_revoke: None,
            was_sent: false,
            has_had_ticket: false,
            unlocks_sent: 0,
            is_resumed: false,
            is_backing_off: false,
            granted_as_of: None,
            next_renewal: None,
        }
    }

    /// Returns true if the server has granted the lock, even if the caller does not know this yet.
    pub(super) fn is_held(&self) -> bool {
        matches!(self.phase, Phase::Held { .. })
    }

    /// Records that the server guarantees the lock for `length` after the message that was sent at `sent`. The client
    /// subtracts 2 %, because two clocks may differ by 1 %. This never shortens an earlier guarantee.
    pub(super) fn extend_lease(&mut self, sent: Option<Duration>, length: Duration, now: Duration) {
        let (Some(sent), Phase::Held { ttl, is_acked, .. }) = (sent, self.phase) else {
            return;
        };
        if self.is_given_up() {
            return;
        }

        let until = sent + length.saturating_sub(length / 50);
        self.lease_end = self.lease_end.max(now + length);
        if matches!(self.early_loss, EarlyLoss::InDoubt { .. }) && self.status.promised_until < Some(until) {
            self.early_loss = EarlyLoss::Possible;
        }

        let is_confirmed = is_acked && !self.is_in_margin(ttl, until, now);
        self.update_status(|status| {
            status.lacks_required_stream = false;
            status.is_disconnected = false;
            status.is_confirmed |= is_confirmed;
            status.promised_until = status.promised_until.max(Some(until));
        });
        if is_acked {
            self.give_up_at = self.status.promised_until;
        }
    }

    /// Changes the status that the guard reads.
    pub(super) fn update_status(&mut self, change: impl FnOnce(&mut LockStatus)) {
        let was_lost = self.status.lost_reason.is_some();
        change(&mut self.status);
        // Order: log first, because the program may exit as soon as it learns of the loss.
        if !was_lost && let Some(reason) = &self.status.lost_reason {
            self.log_loss(reason);
        }
        self.observer.on_status_changed(&self.status);
    }

    /// Warns of a loss, unless the caller has never had the lock, or has closed the client.
    fn log_loss(&self, reason: &LostReason) {
        if let Phase::Held { token, .. } = self.phase
            && !self.is_unanswered
            && *reason != LostReason::Closed
        {
            let reason = reason.to_string();
            let stalled_for = self.status.stalled_for.map(tracing::field::debug);
            tracing::warn!(
                key = self.options.key,
                fencing_token = token,
                reason,
                stalled_for,
                "lock lost"
            );
        }
    }

    /// Tells the guard that the lock is lost. If it was lost before, the first reason remains.
    pub(super) fn mark_lost(&mut self, reason: LostReason) {
        self.update_status(|status| {
            status.lost_reason.get_or_insert(reason);
        });
    }

    /// Answers the request with an error, unless it was answered before.
    pub(super) fn report_error(&mut self, error: Error) {
        if !self.is_unanswered {
            return;
        }
        self.is_unanswered = false;
        if let Some(caller) = self.observer.on_answer(Err(error)) {
            caller.wake();
        }
    }

    /// Reports the grant to the caller as soon as the lease is guaranteed. Before that, the guard would not count as
    /// held.
    pub(super) fn report_grant_if_held(&mut self, now: Duration, callers: &mut Vec<Waker>) {
        if self.status.promised_until > Some(now) {
            self.report_grant(callers);
        }
    }

    /// Reports the grant to the caller, unless the request was answered before. If the caller waits, it is added to
    /// `callers`, who are woken after the state is released.
    pub(super) fn report_grant(&mut self, callers: &mut Vec<Waker>) {
        if let Some(grant) = self.grant.take()
            && self.is_unanswered
        {
            self.is_unanswered = false;
            if let Some(caller) = self.observer.on_answer(Ok(grant)) {
                callers.push(caller);
            }
        }
    }
}
