//! The record of how a run has ended, and what follows from it. Nothing here uses a clock, a task or the log.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::error::{Interruption, RunError};
use crate::Error;
use crate::lock::options::LockOptions;
use crate::lock::status::LockStatus;
use crate::types::refusal::RefusedReason;
use crate::types::{LostReason, Unlocked};

/// How a run has ended.
pub(super) struct Ending<T, E> {
    /// What the work has returned, or the error because of which it never began.
    pub work: Result<Result<T, E>, Error>,
    /// Why the caller had given up when the work or the wait ended.
    pub stop: Option<Interruption>,
    /// An operator had asked for a lock when the work ended.
    pub is_revoked: bool,
    /// One for each lock, or none if the work never began.
    pub releases: Vec<Release>,
}

/// How a lock has ended after its work.
pub(super) enum Release {
    /// The lock was held throughout the work.
    Held,
    /// The same for the lock of a job whose outcome no server has confirmed.
    Unconfirmed,
    Lost(Interruption),
}

/// The state of a lock at the end of its work.
pub(super) enum AtEnd {
    Held,
    NotHeld { stalled_for: Option<Duration> },
}

/// Decides whether a lock has lasted as long as its work. `answer` is that of the unlock, if there was one, and
/// `status` is the one after it.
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

    // Time cannot end a lock within its lease, so that has happened after the work. An operator may have been earlier.
    let is_timeout = match reason {
        LostReason::Expired | LostReason::MaxHold | LostReason::Unconfirmed => true,
        // A lock that the server has forgotten may have had another holder during the work.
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
            is_revoked: false,
            releases: Vec::new(),
        }
    }

    /// Returns what the caller gets.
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

        match (result, self.stop) {
            (Ok(value), _) if is_confirmed => Ok(value),
            (Ok(value), _) => Err(RunError::Unconfirmed(value)),
            (Err(error), None) => Err(RunError::Failed(error)),
            (result, Some(cause)) => Err(RunError::Interrupted { cause, result }),
        }
    }

    /// Returns true if a leader queues again, instead of passing the result to its caller.
    pub(super) fn queues_again(&self) -> bool {
        if self.stop.is_some() {
            return false;
        }
        match &self.work {
            Ok(_) => self.is_revoked || self.releases.iter().any(|release| matches!(release, Release::Lost(_))),
            Err(Error::NotAcquired { reason, .. }) => {
                !matches!(reason, RefusedReason::AlreadyDone | RefusedReason::Replaced)
            }
            Err(Error::Lost(_)) => true,
            Err(refusal) => refusal.is_retryable(),
        }
    }
}
