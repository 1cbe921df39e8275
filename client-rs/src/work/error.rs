//! The errors of a run, which tell whether its work never began, was interrupted, or has finished.

use std::fmt;
use std::time::Duration;

use crate::Error;
use crate::types::LostReason;
use crate::types::refusal::RefusedReason;

/// The reason that a [`Run`](crate::Run) has not succeeded. `E` and `T` are the error and the value of its work.
#[non_exhaustive]
pub enum RunError<E, T = ()> {
    /// The work never began, so it is safe to repeat the call.
    NotBegun(Error),
    /// The work has begun, but its lock was lost before its end, or it has failed after it was told to stop.
    #[non_exhaustive]
    Interrupted {
        /// The reason that the work was told to stop.
        cause: Interruption,
        /// What the work has returned.
        result: Result<T, E>,
    },
    /// The work has finished under its lock, and has returned this error.
    Failed(E),
    /// The work of a job has succeeded under its lock, but no server has confirmed that. So the job may run again.
    Unconfirmed(T),
}

/// The reason that work was told to stop.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Interruption {
    /// A lock was lost, so the work may have overlapped with that of another holder.
    #[non_exhaustive]
    Lost {
        /// The key of that lock.
        key: String,
        /// The reason of the loss.
        reason: LostReason,
        /// See [`Guard::stalled_for`](crate::Guard::stalled_for).
        stalled_for: Option<Duration>,
    },
    /// The future of [`Run::until`](crate::Run::until) has completed, or the enclosing work was told to stop.
    Cancelled,
    /// The client was closed.
    Closed,
}

impl Interruption {
    /// The machine-readable reason: `CANCELLED`, `CLOSED`, or that of the loss.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Lost { reason, .. } => reason.as_str(),
            Self::Cancelled => "CANCELLED",
            Self::Closed => "CLOSED",
        }
    }

    /// Returns the error of a run that this has ended before its work.
    pub(super) fn before_work<E, T>(self) -> RunError<E, T> {
        RunError::NotBegun(match self {
            Self::Lost { reason, .. } => Error::Lost(reason),
            Self::Cancelled => Error::NotAcquired {
                reason: RefusedReason::Cancelled,
                obstacle: None,
            },
            Self::Closed => Error::Closed,
        })
    }
}

impl fmt::Display for Interruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost {
                key,
                reason,
                stalled_for,
            } => {
                write!(f, "the lock {key} was lost: {reason}")?;
                match stalled_for {
                    Some(stall) => write!(f, " (this program has stalled for {stall:.1?})"),
                    None => Ok(()),
                }
            }
            Self::Cancelled => f.write_str("its caller has cancelled it"),
            Self::Closed => f.write_str("the client was closed"),
        }
    }
}

impl<E: fmt::Display, T> fmt::Display for RunError<E, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotBegun(error) => write!(f, "the work has not begun: {error}"),
            Self::Interrupted { cause, result } => {
                write!(f, "the work was interrupted, because {cause}")?;
                match result {
                    Ok(_) => Ok(()),
                    Err(error) => write!(f, "; it has failed with: {error}"),
                }
            }
            Self::Failed(error) => error.fmt(f),
            Self::Unconfirmed(_) => {
                f.write_str("the work has finished, but no server has confirmed its success; the job may run again")
            }
        }
    }
}

/// Leaves out the value, so that `?` works for each type of it.
impl<E: fmt::Debug, T> fmt::Debug for RunError<E, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotBegun(error) => f.debug_tuple("NotBegun").field(error).finish(),
            Self::Interrupted { cause, result } => f
                .debug_struct("Interrupted")
                .field("cause", cause)
                .field("error", &result.as_ref().err())
                .finish(),
            Self::Failed(error) => f.debug_tuple("Failed").field(error).finish(),
            Self::Unconfirmed(_) => f.debug_tuple("Unconfirmed").finish_non_exhaustive(),
        }
    }
}

/// `E` need not implement this trait, because `Box<dyn Error>` and `anyhow::Error` do not.
impl<E: fmt::Debug + fmt::Display, T> std::error::Error for RunError<E, T> {}
