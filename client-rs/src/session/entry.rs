//! The session's state for one lock request, and how it is reported to the caller.
//!
//! A request has four independent states: whether it has been sent ([`Delivery`]), what the server has reported
//! ([`Phase`]), what the caller has been told ([`Answer`]), and whether the client still wants the lock ([`Intent`]).
//! For example, a grant can arrive after the caller has received an error, while the unlock is in flight.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use ticketlock_proto::v1;

use crate::lock::options::LockOptions;
use crate::lock::status::{Grant, LockStatus};
use crate::types::{LostReason, OnDisconnect, Unlocked};
use crate::{Error, convert};

pub(super) trait LockObserver {
    /// A value that the session keeps until an unlock has finished, so that `flush` can wait for it.
    type Unlock;

    /// Called once, with the grant or an error. Returns the caller's waker if the caller is waiting.
    #[must_use]
    fn on_answer(&mut self, answer: Result<Grant, Error>) -> Option<Waker>;

    /// Called with the holder that a `Queued` event names.
    fn on_blocked(&mut self, _holder: Box<v1::Holder>) {}

    /// Called after each change of the lock's status.
    fn on_status_changed(&mut self, status: &LockStatus);

    /// Called with the result of the unlock. Returns the caller's waker if the caller is waiting.
    #[must_use]
    fn on_unlocked(&mut self, answer: Result<Unlocked, Error>) -> Option<Waker>;

    /// Runs `event`, which calls a `tracing` macro, without letting a blocked subscriber block the session.
    fn log(&self, event: impl FnOnce() + Send + 'static);
}

/// A lock that is requested or held.
pub(super) struct LockEntry<C> {
    pub options: Arc<LockOptions>,
    /// The lock has a plain stream of its own. Fixed at creation.
    pub is_plain: bool,
    /// True if heartbeats do not extend this lock's lease, so it needs `renew` calls. Fixed at creation.
    pub needs_renew_calls: bool,
    /// The status that the guard reads.
    pub status: LockStatus,
    pub observer: C,
    pub delivery: Delivery,
    pub phase: Phase,
    pub answer: Answer,
    pub intent: Intent,
    pub end_causes: EndCauses,
    /// A `with_lock` callback is being polled, so closing the client must leave the unlock to it.
    pub is_executing: bool,
    /// Set while the request is being retried after a failed commit, until the server queues or grants it.
    pub failed_commit: Option<Box<FailedCommit>>,
}

/// The error that the caller gets if no retry succeeds by `give_up_at`.
pub(super) struct FailedCommit {
    pub error: Error,
    pub give_up_at: Duration,
}

/// Whether, and how often, the lock request has been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// No server has the request.
    Unsent,
    /// The request has been sent on one stream.
    Sent,
    /// The request has been resent on a later stream, or after a failed commit.
    Resumed,
    /// The server has asked the client to back off, so the request is not sent until its time in `retries`.
    BackingOff {
        /// The server may still have the request from an earlier stream.
        is_resumed: bool,
    },
}

/// What the server has reported about the request.
pub(super) enum Phase {
    /// Neither a queue position nor a grant has arrived.
    Requested,
    /// A queue position has arrived.
    Queued {
        /// The position arrived on the current stream.
        is_on_this_stream: bool,
    },
    /// A grant has arrived, although the caller may not have received it yet.
    Held(Hold),
}

/// A lock that the server has granted. All times are on the client's clock.
pub(super) struct Hold {
    pub token: u64,
    pub ttl: Duration,
    /// The server cannot withdraw the grant any more, because the client has acknowledged it or it needs no ack.
    pub is_acked: bool,
    /// The number of the latest client message that the server had received when it sent the grant on this stream. Only
    /// heartbeats in later messages renew the lock. `None` once the stream or the lock's call has ended.
    pub granted_as_of: Option<u64>,
    /// The time of the next `renew` call.
    pub next_renewal: Option<Duration>,
    /// One lease after the grant's latest arrival. Until then, the caller waits for the confirmation of a withheld
    /// grant even if its wait timeout has expired. `None` if that timeout still applies. On plain streams, the client
    /// also gives up a withheld grant then.
    pub confirm_by: Option<Duration>,
    /// An upper bound on when the last confirmed lease expires on the server: the confirmation's arrival time plus the
    /// lease duration.
    pub lease_end: Duration,
    pub early_loss: EarlyLoss,
    /// The server has shortened the current lease to end at a hard deadline, so no renewal can extend it.
    pub is_last_lease: bool,
    /// The end of `max_hold`, counted from the arrival of the grant.
    pub max_hold_end: Option<Duration>,
    /// When an operator's pending revoke takes effect.
    pub revoke_at: Option<Duration>,
    /// Whichever of those two ends a callback has to stop for first. Boxed, because few locks have one.
    pub known_end: Option<Box<KnownEnd>>,
}

/// A deadline that no renewal can extend.
pub(super) struct KnownEnd {
    pub reason: LostReason,
    /// On the client's clock, counted from the arrival of the server's message.
    pub at: Duration,
    pub margin: Duration,
}

/// What the caller knows about its request.
pub(super) enum Answer {
    /// The caller is waiting, and no grant has arrived.
    Awaited,
    /// A grant has arrived, but is withheld from the caller until it is acknowledged and has a running lease.
    Withheld(Grant),
    /// The caller has received a grant or an error.
    Given,
}

/// Whether the client still wants the lock.
pub(super) enum Intent {
    Keep,
    Unlock {
        times_sent: u32,
        /// The unlock's call ID, if it cancels a failed request. Taken when the caller drops the request, so that
        /// `flush` waits for the cancellation.
        cancellation: Option<u64>,
    },
}

/// Why the hold ended. The unlock reports this to the server in addition to the outcome.
#[derive(Default)]
pub(super) struct EndCauses {
    /// The lease was not renewed in time, so the server should record the lock as lost.
    pub has_expired: bool,
    /// The application stopped its job because `max_hold` was reached.
    pub is_max_hold_reached: bool,
    /// The application stopped its job on purpose.
    pub is_stopped: bool,
    /// Whether an operator's revoke stopped the job. `None` if the application has not said.
    pub is_stopped_by_revoke: Option<bool>,
}

/// The state of a lock's [`margin`](super::margin), which reports an unconfirmed lease as lost before it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EarlyLoss {
    /// The hold has no margin, because it was not acquired for a callback.
    Never,
    Possible,
    /// The last-chance renewal is in progress.
    LastChance {
        since: Duration,
        /// The renewal has been restarted, because the process stalled during the first attempt.
        is_repeated: bool,
    },
    /// The lock has been given up, but is not unlocked while its callback is running.
    Reported {
        /// The number of the stream on which a heartbeat would still renew the lock.
        heartbeat_stream: Option<u64>,
    },
}

impl Delivery {
    /// Returns true if the server may have the request.
    pub(super) fn was_sent(self) -> bool {
        self == Self::Sent || self.is_resumed()
    }

    pub(super) fn is_resumed(self) -> bool {
        matches!(self, Self::Resumed | Self::BackingOff { is_resumed: true })
    }

    pub(super) fn is_backing_off(self) -> bool {
        matches!(self, Self::BackingOff { .. })
    }

    /// Discards the attempt on this stream, which the server has rejected. The server may still have an earlier
    /// attempt.
    pub(super) fn forget_attempt(&mut self) {
        *self = if self.is_resumed() { Self::Resumed } else { Self::Unsent };
    }
}

impl Hold {
    /// Creates a hold with no guaranteed lease yet.
    pub(super) fn new(token: u64, ttl: Duration, early_loss: EarlyLoss) -> Self {
        Self {
            token,
            ttl,
            is_acked: false,
            granted_as_of: None,
            next_renewal: None,
            confirm_by: None,
            lease_end: Duration::ZERO,
            early_loss,
            is_last_lease: false,
            max_hold_end: None,
            revoke_at: None,
            known_end: None,
        }
    }
}

impl<C> LockEntry<C> {
    pub(super) fn new(options: Arc<LockOptions>, observer: C, is_plain: bool) -> Self {
        Self {
            is_plain,
            needs_renew_calls: is_plain || options.on_disconnect == Some(OnDisconnect::Lease),
            options,
            status: LockStatus::default(),
            observer,
            delivery: Delivery::Unsent,
            phase: Phase::Requested,
            answer: Answer::Awaited,
            intent: Intent::Keep,
            end_causes: EndCauses::default(),
            is_executing: false,
            failed_commit: None,
        }
    }

    pub(super) fn hold(&self) -> Option<&Hold> {
        match &self.phase {
            Phase::Held(hold) => Some(hold),
            Phase::Requested | Phase::Queued { .. } => None,
        }
    }

    pub(super) fn hold_mut(&mut self) -> Option<&mut Hold> {
        match &mut self.phase {
            Phase::Held(hold) => Some(hold),
            Phase::Requested | Phase::Queued { .. } => None,
        }
    }

    /// Returns true if the server has granted the lock, even if the caller does not know this yet.
    pub(super) fn is_held(&self) -> bool {
        self.hold().is_some()
    }

    pub(super) fn has_had_ticket(&self) -> bool {
        !matches!(self.phase, Phase::Requested)
    }

    pub(super) fn is_unanswered(&self) -> bool {
        !matches!(self.answer, Answer::Given)
    }

    pub(super) fn is_unlocking(&self) -> bool {
        matches!(self.intent, Intent::Unlock { .. })
    }

    /// Returns true if the caller has a guard, and has not unlocked it.
    pub(super) fn is_in_use(&self) -> bool {
        !self.is_unanswered() && !self.is_unlocking()
    }

    pub(super) fn begin_unlock(&mut self) {
        self.intent = Intent::Unlock {
            times_sent: 0,
            cancellation: None,
        };
    }

    pub(super) fn unlocks_sent(&self) -> u32 {
        match self.intent {
            Intent::Keep => 0,
            Intent::Unlock { times_sent, .. } => times_sent,
        }
    }

    pub(super) fn count_unlock(&mut self) {
        if let Intent::Unlock { times_sent, .. } = &mut self.intent {
            *times_sent = times_sent.saturating_add(1);
        }
    }
}

impl<C: LockObserver> LockEntry<C> {
    /// Changes the status that the guard reads.
    pub(super) fn update_status(&mut self, change: impl FnOnce(&mut LockStatus)) {
        let was_lost = self.status.lost_reason.is_some();
        change(&mut self.status);
        // Order: log first, because the application may exit as soon as it learns of the loss.
        if !was_lost && let Some(reason) = &self.status.lost_reason {
            if let Some(notes) = &self.options.notes {
                notes.set_lost();
            }
            self.log_loss(reason);
        }
        self.observer.on_status_changed(&self.status);
    }

    /// Keeps the holder that the queued request waits for, to explain the wait later.
    pub(super) fn set_blocker(&mut self, holder: Box<v1::Holder>) {
        if let Some(notes) = &self.options.notes {
            notes.set_blocker(convert::keys::last_blocker(
                v1::Holder::clone(&holder),
                &self.options.key,
            ));
        }
        self.observer.on_blocked(holder);
    }

    /// Logs a warning about a lost lock, unless the caller never received the lock or has closed the client.
    fn log_loss(&self, reason: &LostReason) {
        if let Some(hold) = self.hold()
            && !self.is_unanswered()
            && *reason != LostReason::Closed
        {
            let key = self.options.key.clone();
            let fencing_token = hold.token;
            let reason = reason.to_string();
            let stalled_for = self.status.stalled_for.map(tracing::field::debug);
            let event = move || tracing::warn!(key, fencing_token, reason, stalled_for, "lock lost");
            self.observer.log(event);
        }
    }

    /// Tells the guard that the lock is lost. If it was lost before, the first reason remains.
    pub(super) fn mark_lost(&mut self, reason: LostReason) {
        self.update_status(|status| {
            status.lost_reason.get_or_insert(reason);
        });
    }

    /// Reports the result of the unlock to the caller. If the unlock failed but the client has since learned that the
    /// lock was lost, the caller gets the loss instead.
    pub(super) fn report_unlock(&mut self, answer: Result<Unlocked, Error>, callers: &mut Vec<Waker>) {
        let answer = match (answer, self.status.loss_within_lease()) {
            (Err(_), Some(reason)) => Ok(reason.into()),
            (answer, _) => answer,
        };
        self.update_status(|status| match &answer {
            // If the client was closed in the meantime, that remains the reason.
            Ok(Unlocked::Unlocked) => status.is_unlocked = status.lost_reason.is_none(),
            Ok(Unlocked::AlreadyLost(reason)) => status.lost_reason = Some(reason.clone()),
            Err(_) => status.lost_reason = Some(LostReason::Unconfirmed),
        });
        if let Some(caller) = self.observer.on_unlocked(answer) {
            callers.push(caller);
        }
    }

    /// Fails the request with `error`, unless the caller already has a result.
    pub(super) fn report_error(&mut self, error: Error) {
        if !self.is_unanswered() {
            return;
        }
        self.answer = Answer::Given;
        if let Some(caller) = self.observer.on_answer(Err(error)) {
            caller.wake();
        }
    }
}
