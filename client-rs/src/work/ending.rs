//! Records how a callback and its locks finished, and derives the call's result from that. This module uses no clock,
//! tasks or logging.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::error::{Interruption, RunError};
use crate::Error;
use crate::lock::options::LockOptions;
use crate::lock::status::LockStatus;
use crate::types::refusal::RefusedReason;
use crate::types::{LostReason, Unlocked};

/// How a callback and its locks finished.
pub(super) struct Ending<T, E> {
    /// The callback's result, or the error that kept it from starting.
    pub work: Result<Result<T, E>, Error>,
    /// Why the call had been interrupted (cancellation, timeout or a closed client) by the time the callback exited or
    /// the wait for the locks ended.
    pub stop: Option<Interruption>,
    /// An operator's request to release one of the locks, if there was one when the callback exited.
    pub revoke: Option<Interruption>,
    /// The end of `max_hold` or revoke deadline for which the callback was cancelled.
    pub coming_end: Option<Interruption>,
    /// The callback of a `once` or `sequence` job exited after its signal, so even `Ok` may mean that it aborted.
    pub is_stopped_job: bool,
    /// One entry per lock. Empty if the callback never started.
    pub releases: Vec<Release>,
}

/// Whether a lock outlasted its callback, as determined after the unlock.
pub(super) enum Release {
    /// The lock was held for the whole callback.
    Held,
    /// A job's lock was held for the whole callback, but no server acknowledged the job's outcome.
    Unconfirmed,
    Lost(Interruption),
}

/// The client's view of a lock when its callback exited.
pub(super) enum AtEnd {
    Held,
    NotHeld { stalled_for: Option<Duration> },
}

/// Determines whether a lock was held for the whole callback. `answer` is the unlock's result, or `None` if the unlock
/// failed or timed out. `status` is the lock's status after the unlock.
pub(super) fn judge_release(
    options: &LockOptions,
    status: &LockStatus,
    at_end: AtEnd,
    answer: Option<Unlocked>,
) -> Release {
    let reason = match answer {
        Some(Unlocked::Unlocked) => return Release::Held,
        Some(Unlocked::AlreadyLost(reason)) => reason,
        None => status.loss_within_lease().unwrap_or(LostReason::Unconfirmed),
    };

    // A lock cannot time out within its lease, so if it was held when the callback exited, any timeout came later.
    // Other causes, such as an operator's revoke, may have ended the lock during the callback.
    let is_timeout = match reason {
        LostReason::Expired | LostReason::MaxHold | LostReason::Unconfirmed => true,
        // If the server has no record of the lock, another client may have held it during the callback.
        LostReason::Disconnected => status.is_end_known_to_server && options.on_disconnect.is_none(),
        _ => false,
    };
    let stalled_for = match at_end {
        AtEnd::Held if is_timeout && options.is_job() => return Release::Unconfirmed,
        AtEnd::Held if is_timeout => return Release::Held,
        AtEnd::Held => None,
        AtEnd::NotHeld { stalled_for } => stalled_for,
    };
    Release::Lost(Interruption::Lost {
        key: options.key.clone(),
        reason,
        stalled_for,
    })
}

impl<T, E> Ending<T, E> {
    pub(super) fn refused(refusal: Error, stop: Option<Interruption>) -> Self {
        Self {
            work: Err(refusal),
            stop,
            revoke: None,
            coming_end: None,
            is_stopped_job: false,
            releases: Vec::new(),
        }
    }

    /// Converts the ending to the result that the caller receives.
    pub(super) fn conclude(self) -> Result<T, RunError<E, T>> {
        let result = self.work.map_err(RunError::NotBegun)?;
        let mut is_confirmed = true;
        for release in self.releases {
            match release {
                Release::Held => {}
                Release::Unconfirmed => is_confirmed = false,
                Release::Lost(cause) => return Err(RunError::Interrupted { cause, result }),
            }
        }

        if let Some(cause) = self.coming_end {
            return Err(RunError::Interrupted { cause, result });
        }
        if self.is_stopped_job && result.is_ok() {
            let cause = self.stop.or(self.revoke).unwrap_or(Interruption::Cancelled);
            return Err(RunError::Interrupted { cause, result });
        }

        match (result, self.stop) {
            (Ok(value), _) if is_confirmed => Ok(value),
            (Ok(value), _) => Err(RunError::Unconfirmed(value)),
            (Err(error), None) => Err(RunError::Failed(error)),
            (result, Some(cause)) => Err(RunError::Interrupted { cause, result }),
        }
    }

    /// Returns true if `lead` should requeue instead of returning the result to its caller.
    pub(super) fn should_requeue(&self) -> bool {
        if self.stop.is_some() {
            return false;
        }
        match &self.work {
            Ok(_) => {
                let is_lost = self.releases.iter().any(|release| matches!(release, Release::Lost(_)));
                is_lost || self.revoke.is_some() || self.coming_end.is_some()
            }
            Err(Error::NotAcquired { reason, .. }) => {
                !matches!(reason, RefusedReason::AlreadyDone | RefusedReason::Replaced)
            }
            Err(Error::Lost(_)) => true,
            Err(refusal) => refusal.is_retryable(),
        }
    }
}
