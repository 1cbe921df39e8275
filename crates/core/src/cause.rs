//! Why a request ended without a grant. The locking rules determine the cause once, and streams, watches, the history
//! and metrics all report that same value.

use alloc::format;
use alloc::sync::Arc;

use crate::control::{Freeze, Notice};
use crate::job::types::{Correction, Job, Run};
use crate::types::{EndReason, LockSpec, Token};

/// Why a request was rejected, when there is more detail than its [`RefusedReason`](crate::types::RefusedReason).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A run with the same `once` ID has already succeeded (R2).
    Done(Winner),
    /// A request with a higher `sequence` is waiting, is running or has succeeded (R3), or a more recent `newest`
    /// request is waiting (Q6).
    Replaced(Winner),
    /// An operator removed the ticket from the queue.
    Cancelled(Notice),
    /// The key is frozen, and the request was not allowed to wait or its wait timed out (F1).
    Frozen(Arc<Freeze>),
    /// The job did not run, but no other request superseded it (R6). Occurs only in a [`UnrunJob`](crate::job::UnrunJob).
    Missed(Miss),
    /// Grants were paused because the store may have lost locks (S2).
    Paused,
}

impl Cause {
    /// Returns the request or run that caused a job to be skipped, or `None` for other causes.
    #[must_use]
    pub fn winner(&self) -> Option<&Winner> {
        match self {
            Self::Done(winner) | Self::Replaced(winner) => Some(winner),
            Self::Cancelled(_) | Self::Frozen(_) | Self::Missed(_) | Self::Paused => None,
        }
    }
}

/// How a job ended that neither ran nor was skipped (R6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Miss {
    pub reason: EndReason,
    /// The freeze, grant pause or operator action that caused the miss, if any.
    pub cause: Option<Arc<Cause>>,
    /// The job's fencing token, if it was granted the lock but the client never acknowledged the grant (G3).
    pub token: Option<Token>,
}

impl Miss {
    /// Creates a miss with no cause and no token.
    #[must_use]
    pub fn new(reason: EndReason) -> Self {
        Self {
            reason,
            cause: None,
            token: None,
        }
    }
}

/// The request or run that caused a job to be skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Winner {
    pub key: Arc<str>,
    /// Empty for a run without details.
    pub owner: Arc<str>,
    /// The winner's `once` and `sequence` conditions. Empty if it won only by being more recent (Q6).
    pub job: Arc<Job>,
    pub state: WinnerState,
    /// When the winning run finished, in Unix seconds. Only set for `WinnerState::Succeeded`.
    pub unix_seconds: u64,
    pub correction: Option<Arc<Correction>>,
}

/// The state of a [`Winner`] at the time the other request was skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WinnerState {
    #[default]
    Waiting,
    Running,
    Succeeded,
}

impl Winner {
    /// Creates a winner from a successful run.
    #[must_use]
    pub fn of_run(run: &Run) -> Self {
        Self {
            key: Arc::clone(&run.spec.key),
            owner: if run.has_details() {
                Arc::clone(&run.spec.owner)
            } else {
                Arc::default()
            },
            job: Arc::clone(&run.job),
            state: WinnerState::Succeeded,
            unix_seconds: run.unix_seconds,
            correction: run.correction.clone(),
        }
    }

    pub(crate) fn of_request(spec: &LockSpec, job: Arc<Job>, state: WinnerState) -> Self {
        Self {
            key: Arc::clone(&spec.key),
            owner: Arc::clone(&spec.owner),
            job,
            state,
            unix_seconds: 0,
            correction: None,
        }
    }

    /// Returns a message such as "the higher sequence 7 is running", or an empty string if the winner has no
    /// `sequence`.
    #[must_use]
    pub fn describe(&self) -> Arc<str> {
        let Some(sequence) = self.job.sequence else {
            return Arc::default();
        };
        let state = match self.state {
            WinnerState::Waiting => "is waiting",
            WinnerState::Running => "is running",
            WinnerState::Succeeded => "has succeeded",
        };
        format!("the higher sequence {sequence} {state}").into()
    }
}
