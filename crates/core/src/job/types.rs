//! Jobs, and the records of how they ended.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cause::Cause;
use crate::control::Notice;
use crate::job::days_of_use::DaysOfUse;
use crate::types::{LockSpec, OutcomeStatus, TicketEnd, TicketId, Token};

/// The options of a job. `once` and `sequence` are its *conditions*, which the caller allows only on exclusive,
/// non-reentrant requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Skips the job if a run with the same key and this ID has succeeded (R2).
    pub once: Option<Arc<str>>,
    /// Skips the job if one with a higher number is waiting, is running or has succeeded (R3).
    pub sequence: Option<u64>,
}

impl Job {
    /// Returns true if the job has `once` or `sequence`, so that earlier runs can cause it to be skipped.
    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.once.is_some() || self.sequence.is_some()
    }
}

/// The record of a job's finished hold (R1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Identifies this record within the shard. Later records have higher numbers.
    pub number: u64,
    /// Zero for a run without details.
    pub ticket: TicketId,
    pub token: Token,
    pub spec: Arc<LockSpec>,
    /// The conditions that later requests are checked against. They equal the request's unless there is a `correction`.
    pub job: Arc<Job>,
    pub end: TicketEnd,
    /// When the run ended, in Unix seconds. The locking rules use it only to decide which runs to evict first.
    pub unix_seconds: u64,
    /// True if earlier runs of the key may have been evicted.
    pub follows_gap: bool,
    /// True if the job was stopped deliberately. Never true for a job with conditions.
    pub is_stopped: bool,
    /// Set if the holder stopped early and unlocked because an operator asked it to release the lock (T9).
    pub revoked: Option<Arc<Notice>>,
    /// The names of the pool members that the job held (M1).
    pub members: Vec<Arc<str>>,
    /// The latest correction by an operator (R5).
    pub correction: Option<Arc<Correction>>,
    /// For a success with a `once` ID: the key's days of use when the ID was last requested (R7).
    pub days: DaysOfUse,
}

impl Run {
    /// Creates a run with default values for the remaining fields.
    #[must_use]
    pub fn new(spec: Arc<LockSpec>, job: Arc<Job>, end: TicketEnd) -> Self {
        Self {
            number: 0,
            ticket: TicketId::default(),
            token: Token::default(),
            spec,
            job,
            end,
            unix_seconds: 0,
            follows_gap: false,
            is_stopped: false,
            revoked: None,
            members: Vec::new(),
            correction: None,
            days: DaysOfUse::default(),
        }
    }

    /// Creates a successful run without details.
    pub(crate) fn of_success(key: &str, owner: &str, job: Job) -> Self {
        let mut end = TicketEnd::default();
        end.outcome.status = OutcomeStatus::Success;
        Self::new(Arc::new(LockSpec::exclusive(key, owner)), Arc::new(job), end)
    }

    /// Reduces a success to what later jobs depend on, with `identity` as its owner (R7). The result is still a run, so
    /// that earlier releases and prefix moves honor it.
    #[must_use]
    pub fn without_details(self, identity: &str) -> Self {
        Self {
            number: self.number,
            token: self.token,
            unix_seconds: self.unix_seconds,
            correction: self.correction,
            days: self.days,
            ..Self::of_success(&self.spec.key, identity, Arc::unwrap_or_clone(self.job))
        }
    }

    #[must_use]
    pub fn has_details(&self) -> bool {
        self.ticket != TicketId::default() || !self.is_success()
    }

    /// Returns true if the holder unlocked and reported success.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.end.reason.is_none() && self.end.outcome.status == OutcomeStatus::Success
    }

    /// Returns true if the holder lost its lock, or reported a failure without being stopped.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        let has_reported_failure = self.end.outcome.status == OutcomeStatus::Failure && !self.is_stopped;
        self.end.reason.is_some() || has_reported_failure
    }

    /// Returns the conditions that the request originally had, ignoring any correction.
    #[must_use]
    pub fn requested_job(&self) -> &Arc<Job> {
        match &self.correction {
            Some(correction) => &correction.requested,
            None => &self.job,
        }
    }
}

/// Why a holder unlocked before its job had finished. The fields are copied to its [`Run`].
#[derive(Default)]
pub(crate) struct Interruption {
    pub is_stopped: bool,
    pub revoked: Option<Arc<Notice>>,
}

/// A correction that an operator wants applied to a key's successful runs (R5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Forget {
    /// Clears this `once` ID, so that a job with the ID can run again.
    Once(Arc<str>),
    /// Lowers every higher `sequence` to this number.
    Above(u64),
}

/// An operator's change to the conditions of a run (R5).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Correction {
    /// The request's original conditions.
    pub requested: Arc<Job>,
    pub notice: Notice,
    /// When the correction was made, in Unix seconds.
    pub unix_seconds: u64,
}

/// The record of a job that did not run: it was either skipped in favor of another request (R4) or missed (R6).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnrunJob {
    /// Identifies this record within the shard. Later records have higher numbers.
    pub number: u64,
    /// Zero if the request was rejected immediately, without getting a ticket.
    pub ticket: TicketId,
    pub spec: Arc<LockSpec>,
    pub job: Arc<Job>,
    pub cause: Arc<Cause>,
    pub waited: Duration,
    /// When the job was skipped or missed, in Unix seconds.
    pub unix_seconds: u64,
    /// True if adding this record evicted an older record of the same key.
    pub follows_gap: bool,
}

impl UnrunJob {
    /// Creates a skip with default values for the remaining fields.
    #[must_use]
    pub fn new(spec: Arc<LockSpec>, job: Arc<Job>, cause: Arc<Cause>) -> Self {
        Self {
            number: 0,
            ticket: TicketId::default(),
            spec,
            job,
            cause,
            waited: Duration::ZERO,
            unix_seconds: 0,
            follows_gap: false,
        }
    }

    /// Returns true if the job was missed (R6) rather than skipped in favor of another request.
    #[must_use]
    pub fn is_miss(&self) -> bool {
        matches!(*self.cause, Cause::Missed(_))
    }
}

/// A summary of a key's job history, as returned by reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRecord {
    pub latest_success: Option<Arc<Run>>,
    /// The successful run with the highest `sequence` (R3).
    pub highest: Option<Arc<Run>>,
    /// The number of retained `once` IDs (R2).
    pub ids: usize,
    pub latest_skip: Option<Arc<UnrunJob>>,
    /// The number of retained skips.
    pub skips: usize,
    /// Set if the job must succeed regularly. The shard cannot know this, so only the caller sets it.
    pub monitoring: Option<Arc<MonitoredJob>>,
}

/// The state of a job that becomes overdue unless it succeeds regularly. All timestamps are Unix times in seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitoredJob {
    pub key: Arc<str>,
    pub success_within: Duration,
    pub last_success: Option<u64>,
    pub last_failure: Option<u64>,
    /// The deadline for the job's next success.
    pub due: u64,
    pub is_overdue: bool,
}
