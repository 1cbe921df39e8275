//! Why a request has ended without a grant. The rules decide this once, and streams, watches, the history and metrics
//! all use it.

use alloc::format;
use alloc::sync::Arc;

use crate::control::{Freeze, Notice};
use crate::job::{Correction, Job, Run};
use crate::record::EndReason;
use crate::types::{LockSpec, Token};

/// The cause of a refusal, if there is more to say than its [`RefusedReason`](crate::types::RefusedReason).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// A run with the same `once` has succeeded (R2). The released reasons have no variant for this, so it counts as
    /// `Replaced` there.
    Done(Winner),
    /// A request with a higher `sequence` waits, runs or has succeeded (R3), or a newer one waits (Q6).
    Replaced(Winner),
    /// An operator has removed the ticket.
    Cancelled(Notice),
    /// The key is frozen, and the request must not wait, or not any longer (F1).
    Frozen(Arc<Freeze>),
    /// Only in a [`Skip`](crate::job::Skip): the job has not run, although no other request has won (R6).
    Missed(Miss),
    /// Nothing was granted, because the store may have forgotten locks (S2).
    Paused,
}

impl Cause {
    /// Returns the request because of which a job was skipped, or `None` for other causes.
    #[must_use]
    pub fn winner(&self) -> Option<&Winner> {
        match self {
            Self::Done(winner) | Self::Replaced(winner) => Some(winner),
            Self::Cancelled(_) | Self::Frozen(_) | Self::Missed(_) | Self::Paused => None,
        }
    }
}

/// The end of a job that has neither run nor been skipped (R6).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Miss {
    pub reason: EndReason,
    /// The freeze, the pause or the operator that has ended the wait.
    pub cause: Option<Arc<Cause>>,
    /// The token of a grant that the client has not acknowledged (G3).
    pub token: Option<Token>,
}

impl Miss {
    /// Returns a miss without a cause and a token.
    #[must_use]
    pub fn new(reason: EndReason) -> Self {
        Self {
            reason,
            cause: None,
            token: None,
        }
    }
}

/// The request or the run because of which another request is skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Winner {
    pub key: Arc<str>,
    pub owner: Arc<str>,
    /// The conditions with which it has won. They are empty if it has only arrived later (Q6).
    pub job: Arc<Job>,
    pub state: WinnerState,
    /// For a success: its end on the wall clock, in seconds since 1970.
    pub unix_seconds: u64,
    pub correction: Option<Arc<Correction>>,
}

/// How far a [`Winner`] had come when the other request was skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum WinnerState {
    #[default]
    Waiting,
    Running,
    Succeeded,
}

impl Winner {
    /// Describes a successful run.
    #[must_use]
    pub fn of_run(run: &Run) -> Self {
        Self {
            unix_seconds: run.unix_seconds,
            correction: run.correction.clone(),
            ..Self::of_request(&run.spec, Arc::clone(&run.job), WinnerState::Succeeded)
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

    /// Returns a text such as "the higher sequence 7 is running", which is empty without a `sequence`.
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
