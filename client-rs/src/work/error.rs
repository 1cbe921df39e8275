//! The errors of the callback API, which say whether the callback never started, was interrupted or completed.

use std::fmt;
use std::time::Duration;

use crate::Error;
use crate::types::LostReason;

/// Why a [`Run`](crate::Run) did not succeed. `E` and `T` are the callback's error and value types.
///
/// This type has no [`source`](std::error::Error::source), so `?` would hide the source chain of the callback's error.
/// Call [`split_errors`](SplitErrors::split_errors) before propagating it.
#[non_exhaustive]
pub enum RunError<E, T = ()> {
    /// The callback never started, so the call is safe to retry.
    ///
    /// If the key was contended, [`Error::reason`] is `WAIT_TIMEOUT` or `WOULD_WAIT`. If no server responded,
    /// [`Error::is_unavailable`] is true. `docs/reference/errors.md` in the Ticketlock repository lists the other
    /// reasons.
    NotBegun(Error),
    /// The callback started, but may not have done all its work under the lock:
    ///
    /// - The lock was lost before the callback finished, or was about to end when the callback was cancelled.
    /// - The callback failed after being cancelled.
    /// - The callback of a `once` or `sequence` job returned after being cancelled, without calling
    ///   [`mark_finished`](crate::Guard::mark_finished).
    #[non_exhaustive]
    Interrupted {
        /// Why the callback was interrupted.
        cause: Interruption,
        /// The callback's return value.
        result: Result<T, E>,
    },
    /// The callback completed while the lock was held, and returned this error.
    Failed(E),
    /// A job's callback succeeded while the lock was held, but no server acknowledged the success, so the job may run
    /// again.
    Unconfirmed(T),
}

/// Separates lock errors from the callback's result, so that `?` propagates the callback's error with its type and
/// source chain intact.
///
/// ```no_run
/// use ticketlock_client::{Client, RunError, SplitErrors as _};
///
/// #[derive(Debug, thiserror::Error)]
/// enum ShipError {
///     #[error("the run has ended early: {0:?}")] // Debug includes the causes of an interrupted callback.
///     Run(#[from] RunError<std::io::Error>),
///     #[error("cannot save the order")]
///     Save(#[from] std::io::Error),
/// }
///
/// # async fn save(_token: u64) -> std::io::Result<()> { Ok(()) }
/// async fn ship(client: &Client) -> Result<(), ShipError> {
///     let run = client.lock("orders/7").run(async |lock, _stop| save(lock.fencing_token()).await);
///     run.await.split_errors()??; // The first `?` is for the lock, and the second for the callback.
///     Ok(())
/// }
/// ```
///
/// The same line works with `anyhow::Result` and `Box<dyn Error>`. If the callback itself returns `ShipError`, declare
/// the variant as `Run(#[from] Box<RunError<ShipError>>)` and use `.split_errors().map_err(Box::new)??`. If the
/// callback returns a value, add its type, as in `RunError<std::io::Error, Receipt>`.
pub trait SplitErrors<T, E>: sealed::Sealed {
    /// Returns `Ok` with the callback's own `Result` if the callback completed while the lock was held. In
    /// `split_errors()??`, the first `?` handles lock errors and the second handles the callback's error.
    ///
    /// # Errors
    /// Any [`RunError`] except [`Failed`](RunError::Failed). A callback that failed after being cancelled yields
    /// [`Interrupted`](RunError::Interrupted), with its original error in the `result` field.
    ///
    /// To learn whether the callback started, match this error against [`NotBegun`](RunError::NotBegun). Do not
    /// downcast after `??`, where a `NotBegun` could also come from a `run` nested in the callback.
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

/// Why a callback was interrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Interruption {
    /// A lock was lost or about to end, so the callback may have overlapped with another holder.
    #[non_exhaustive]
    Lost {
        /// The key of the lost lock.
        key: String,
        /// Why the lock was lost.
        reason: LostReason,
        /// How long this process was stalled, if the lease expired during a stall. See
        /// [`Guard::stalled_for`](crate::Guard::stalled_for).
        stalled_for: Option<Duration>,
    },
    /// The future passed to [`Run::until`](crate::Run::until) completed, or the enclosing callback was cancelled.
    Cancelled,
    /// The client was closed.
    Closed,
    /// The call's [`timeout`](crate::LockBuilder::timeout) expired. A timeout counts as a cancellation, so
    /// [`reason`](Self::reason) returns `CANCELLED`.
    TimedOut,
}

impl Interruption {
    /// The interruption for a lock that is still held, but will be lost for `reason`.
    pub(super) fn ending(key: &str, reason: LostReason) -> Self {
        Self::Lost {
            key: key.to_owned(),
            reason,
            stalled_for: None,
        }
    }

    /// The machine-readable reason: `CANCELLED`, `CLOSED`, or the name of the [`LostReason`].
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
                write!(f, "lock {key} was lost: {reason}")?;
                match stalled_for {
                    Some(stall) => write!(f, " (this process stalled for {stall:.1?})"),
                    None => Ok(()),
                }
            }
            Self::Cancelled => f.write_str("cancelled by the caller"),
            Self::Closed => f.write_str("the client was closed"),
            Self::TimedOut => f.write_str("the timeout expired"),
        }
    }
}

impl<E: fmt::Display, T> fmt::Display for RunError<E, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotBegun(error) => write!(f, "callback did not start: {error}"),
            Self::Interrupted { cause, result } => {
                write!(f, "callback was interrupted: {cause}")?;
                match result {
                    Ok(_) => Ok(()),
                    // The alternate format (`{:#}`) makes `anyhow` print the source chain.
                    Err(error) => write!(f, "; it returned: {error:#}"),
                }
            }
            Self::Failed(error) => error.fmt(f),
            Self::Unconfirmed(_) => {
                f.write_str("callback finished, but no server acknowledged its success; the job may run again")
            }
        }
    }
}

/// Omits the callback's value, so that `?` works even if `T` does not implement `Debug`.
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
