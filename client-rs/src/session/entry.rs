//! What a session knows about one lock request, and what it tells the caller.
//!
//! A request has four states that change independently: how far it was sent ([`Delivery`]), what the server has made of
//! it ([`Phase`]), whether its caller knows that ([`Answer`]), and whether the client still wants the lock ([`Intent`]).
//! For example, a grant can arrive for a request whose caller has an error, and whose unlock is on its way.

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
    /// Only `renew` calls extend the lease, not heartbeats. This never changes.
    pub needs_renew_calls: bool,
    /// The status that the guard reads.
    pub status: LockStatus,
    pub observer: C,
    pub delivery: Delivery,
    pub phase: Phase,
    pub answer: Answer,
    pub intent: Intent,
    pub end_causes: EndCauses,
    /// Set from a failed commit of the request until the server has queued or granted it.
    pub failed_commit: Option<Box<FailedCommit>>,
}

/// The error that the caller gets if no retry succeeds by `give_up_at`.
pub(super) struct FailedCommit {
    pub error: Error,
    pub give_up_at: Duration,
}

/// How far the lock request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// No server knows the request.
    Unsent,
    /// It was sent on one stream.
    Sent,
    /// It was sent again on a later stream, or after a failed commit.
    Resumed,
    /// The server has asked for a pause, so the request is not sent before its time in `retries`.
    BackingOff {
        /// The server may know the request from an earlier stream.
        is_resumed: bool,
    },
}

/// What the server has reported about the request.
pub(super) enum Phase {
    /// It has reported neither a position nor a grant.
    Requested,
    /// It has reported a position.
    Queued {
        /// That was on the current stream.
        is_on_this_stream: bool,
    },
    /// It has granted the lock, even if the caller does not know this yet.
    Held(Hold),
}

/// A lock that the server has granted. All times are on the client's clock.
pub(super) struct Hold {
    pub token: u64,
    pub ttl: Duration,
    /// The server knows that the client has received the grant.
    pub is_acked: bool,
    /// The number of the latest client message that the server had received when it reported the grant on this stream.
    /// A later heartbeat renews the lock. An earlier one did not include it.
    pub granted_as_of: Option<u64>,
    /// The time of the next `renew` call.
    pub next_renewal: Option<Duration>,
    /// The client gives up the lock at this time if the server does not confirm it before.
    pub give_up_at: Duration,
    /// The time by which the last confirmed lease has certainly ended on the server: its arrival plus its length.
    pub lease_end: Duration,
    pub early_loss: EarlyLoss,
    /// The server has shortened the lease, because it cannot be renewed beyond its end.
    pub is_last_lease: bool,
    /// The end of `max_hold`, counted from the arrival of the grant.
    pub max_hold_end: Option<Duration>,
    /// The time at which an operator takes the lock away.
    pub revoke_at: Option<Duration>,
}

/// What the caller knows about its request.
pub(super) enum Answer {
    /// The caller waits, and there is no grant.
    Awaited,
    /// The caller does not get this grant before its lease is guaranteed.
    Withheld(Grant),
    /// The caller has received a grant or an error.
    Given,
}

/// Whether the client still wants the lock.
pub(super) enum Intent {
    Keep,
    Unlock {
        /// The number of unlocks that were sent.
        times_sent: u32,
        /// The id of the unlock if it cancels a request that has failed, until the caller drops the request.
        cancellation: Option<u64>,
    },
}

/// What the unlock tells the server about the end of the work, beside its outcome.
#[derive(Default)]
pub(super) struct EndCauses {
    /// The lease has ended without a renewal, so the unlock counts as a loss.
    pub has_expired: bool,
    /// The caller has ended its work because of `max_hold`.
    pub is_max_hold_reached: bool,
    /// The caller has stopped its work on purpose.
    pub is_stopped: bool,
    /// Whether the request of an operator has stopped the work, if the application has stated that.
    pub is_stopped_by_revoke: Option<bool>,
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

impl Delivery {
    /// Returns true if the server may know the request.
    pub(super) fn was_sent(self) -> bool {
        self == Self::Sent || self.is_resumed()
    }

    pub(super) fn is_resumed(self) -> bool {
        matches!(self, Self::Resumed | Self::BackingOff { is_resumed: true })
    }

    pub(super) fn is_backing_off(self) -> bool {
        matches!(self, Self::BackingOff { .. })
    }

    /// Forgets the attempt on this stream, which the server has refused. It may still know an earlier one.
    pub(super) fn forget_attempt(&mut self) {
        *self = if self.is_resumed() { Self::Resumed } else { Self::Unsent };
    }
}

impl Hold {
    /// Returns a hold for which nothing is guaranteed yet.
    pub(super) fn new(token: u64, ttl: Duration, early_loss: EarlyLoss) -> Self {
        Self {
            token,
            ttl,
            is_acked: false,
            granted_as_of: None,
            next_renewal: None,
            give_up_at: Duration::ZERO,
            lease_end: Duration::ZERO,
            early_loss,
            is_last_lease: false,
            max_hold_end: None,
            revoke_at: None,
        }
    }
}

impl<C> LockEntry<C> {
    pub(super) fn new(options: Arc<LockOptions>, observer: C, is_plain: bool) -> Self {
        Self {
            needs_renew_calls: is_plain || options.on_disconnect == Some(OnDisconnect::Lease),
            options,
            status: LockStatus::default(),
            observer,
            delivery: Delivery::Unsent,
            phase: Phase::Requested,
            answer: Answer::Awaited,
            intent: Intent::Keep,
            end_causes: EndCauses::default(),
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
    /// Records that the server guarantees the lock for `length` after the message that was sent at `sent`. The client
    /// subtracts 2 %, because two clocks may differ by 1 %. This never shortens an earlier guarantee.
    pub(super) fn extend_lease(&mut self, sent: Option<Duration>, length: Duration, now: Duration) {
        let (Some(sent), Phase::Held(hold)) = (sent, &mut self.phase) else {
            return;
        };
        if hold.is_given_up() {
            return;
        }

        let until = sent + length.saturating_sub(length / 50);
        let promised_before = self.status.promised_until.unwrap_or_default();
        hold.lease_end = hold.lease_end.max(now + length);
        if hold.is_acked {
            hold.give_up_at = promised_before.max(until);
        }
        if matches!(hold.early_loss, EarlyLoss::InDoubt { .. }) && promised_before < until {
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
        if let Some(hold) = self.hold()
            && !self.is_unanswered()
            && *reason != LostReason::Closed
        {
            let reason = reason.to_string();
            let stalled_for = self.status.stalled_for.map(tracing::field::debug);
            tracing::warn!(
                key = self.options.key,
                fencing_token = hold.token,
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

    /// Answers the unlock. If that has failed, but the client has learnt of a loss meanwhile, the caller gets the loss.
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

    /// Answers the request with an error, unless it was answered before.
    pub(super) fn report_error(&mut self, error: Error) {
        if !self.is_unanswered() {
            return;
        }
        self.answer = Answer::Given;
        if let Some(caller) = self.observer.on_answer(Err(error)) {
            caller.wake();
        }
    }

    /// Reports the grant to the caller as soon as the lease is guaranteed. Before that, the guard would not count as
    /// held.
    pub(super) fn report_grant_if_held(&mut self, now: Duration, callers: &mut Vec<Waker>) {
        // The server can withdraw an unacknowledged grant. It does so quickly for a brief grant, whose caller could not
        // requeue once it has a guard. For a job, it records a miss, so the job must not have started.
        let needs_ack = self.options.accepts_brief_grant() || self.options.is_job();
        let awaits_ack = needs_ack && self.hold().is_some_and(|hold| !hold.is_acked);
        if self.status.promised_until > Some(now) && !awaits_ack {
            self.report_grant(callers);
        }
    }

    /// Reports the grant to the caller, unless the request was answered before. If the caller waits, it is added to
    /// `callers`, who are woken after the state is released.
    pub(super) fn report_grant(&mut self, callers: &mut Vec<Waker>) {
        match std::mem::replace(&mut self.answer, Answer::Given) {
            Answer::Withheld(grant) => callers.extend(self.observer.on_answer(Ok(grant))),
            unchanged => self.answer = unchanged,
        }
    }
}
