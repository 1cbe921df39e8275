//! The errors of a run, which tell whether its work never began, was interrupted, or has finished.

use std::fmt;
use std::time::Duration;

use crate::Error;
use crate::types::LostReason;
use crate::types::refusal::RefusedReason;

/// The reason that a [`Run`](crate::Run) has not succeeded. `E` and `T` are the error and the value of its work.
///
/// This type has no [`source`](std::error::Error::source), so `?` would hide the causes of the work's own error. Call
/// [`split_errors`](SplitErrors::split_errors) before you pass it on.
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

/// Separates the result of the work from the errors of its lock, so that `?` passes the work's error on whole, with its
/// type and its causes.
///
/// ```no_run
/// use ticketlock_client::{Client, RunError, SplitErrors as _};
///
/// #[derive(Debug, thiserror::Error)]
/// enum ShipError {
///     #[error("the run has ended early: {0:?}")] // This form includes the causes of interrupted work.
///     Run(#[from] RunError<std::io::Error>),
///     #[error("cannot save the order")]
///     Save(#[from] std::io::Error),
/// }
///
/// # async fn save(_token: u64) -> std::io::Result<()> { Ok(()) }
/// async fn ship(client: &Client) -> Result<(), ShipError> {
///     let run = client.lock("orders/7").run(async |lock, _stop| save(lock.fencing_token()).await);
///     run.await.split_errors()??; // The first `?` is for the lock, and the second for the work.
///     Ok(())
/// }
/// ```
///
/// The same line works with `anyhow::Result` and `Box<dyn Error>`. If the work returns `ShipError` itself, the variant
/// is `Run(#[from] Box<RunError<ShipError>>)`, and the line ends with `.split_errors().map_err(Box::new)??`. For work
/// with a value, name its type, too, as in `RunError<std::io::Error, Receipt>`.
pub trait SplitErrors<T, E>: sealed::Sealed {
    /// Returns what the work has returned, if it has finished under its lock.
    ///
    /// # Errors
    /// Each [`RunError`] except [`Failed`](RunError::Failed). It is always about this run: if a run within the work
    /// never began, that is an error of the work. So look for [`NotBegun`](RunError::NotBegun) here, and not by a
    /// downcast after `??`. Work that has failed after it was told to stop is [`Interrupted`](RunError::Interrupted),
    /// and its error is whole in the field `result`.
    fn split_errors(self) -> Result<Result<T, E>, RunError<E, T>>;
}

impl<T, E> SplitErrors<T, E> for Result<T, RunError<E, T>> {
    fn split_errors(self) -> Result<Result<T, E>, RunError<E, T>> {
        match self {
            Ok(value) => Ok(Ok(value)),
            Err(RunError::Failed(error)) => Ok(Err(error)),
            Err(error) => Err(error),
        }
    }
}

mod sealed {
    pub trait Sealed {}

    impl<T, E> Sealed for Result<T, super::RunError<E, T>> {}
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
    /// The [`timeout`](crate::LockBuilder::timeout) of the call has passed. Its reason is `CANCELLED`, as in all clients.
    TimedOut,
}

impl Interruption {
    /// The machine-readable reason: `CANCELLED`, `CLOSED`, or that of the loss.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Lost { reason, .. } => reason.as_str(),
            Self::Cancelled | Self::TimedOut => "CANCELLED",
            Self::Closed => "CLOSED",
        }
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
            Self::TimedOut => f.write_str("its time limit has passed"),
        }
    }
}

impl<E: fmt::Display, T> fmt::Display for RunError<E, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotBegun(error) if error.reason() == RefusedReason::WaitTimeout.as_str() => {
                write!(f, "the work has not begun, because its key was busy: {error}")
            }
            Self::NotBegun(error) => write!(f, "the work has not begun: {error}"),
            Self::Interrupted { cause, result } => {
                write!(f, "the work was interrupted, because {cause}")?;
                match result {
                    Ok(_) => Ok(()),
                    // In this form, anyhow includes the causes.
                    Err(error) => write!(f, "; it has failed with: {error:#}"),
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
