//! Jobs: requests whose holds are recorded as runs, and which may depend on earlier runs (rules R1 to R6).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::cause::Cause;
use crate::control::Notice;
use crate::record::TicketEnd;
use crate::types::{LockSpec, OutcomeStatus, TicketId, Token};

/// The options of a request whose hold is recorded. The caller only allows the conditions for exclusive requests that
/// do not re-enter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job {
    /// The request is refused if a run of its key with this id has succeeded (R2).
    pub once: Option<Arc<str>>,
    /// The request is refused in favour of one with a higher number (R3).
    pub sequence: Option<u64>,
}

impl Job {
    /// Returns true if earlier runs can refuse the request.
    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.once.is_some() || self.sequence.is_some()
    }
}

/// The hold of a job after its end (R1).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Run {
    /// Identifies this record within the shard. Later records have higher numbers.
    pub number: u64,
    pub ticket: TicketId,
    pub token: Token,
    pub spec: Arc<LockSpec>,
    /// The conditions that count for later requests. They are those of the request, unless there is a `correction`.
    pub job: Arc<Job>,
    pub end: TicketEnd,
    /// The time of the end on the wall clock, in seconds since 1970. It only decides what is forgotten first.
    pub unix_seconds: u64,
    /// True if earlier runs of the key may have been forgotten.
    pub follows_gap: bool,
    /// True if the work was stopped on purpose. Never true for a job with conditions.
    pub is_stopped: bool,
    /// The request of an operator because of which the holder has stopped its work and unlocked (T9).
    pub revoked: Option<Arc<Notice>>,
    /// The names of the members of the key's pool that the job had (M1).
    pub members: Vec<Arc<str>>,
    /// The latest correction by an operator (R5).
    pub correction: Option<Arc<Correction>>,
}

impl Run {
    /// Returns a run whose other fields have their defaults.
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
        }
    }

    /// Returns true if the holder has unlocked, and has reported a success.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.end.reason.is_none() && self.end.outcome.status == OutcomeStatus::Success
    }

    /// Returns true if this run refuses later requests.
    #[must_use]
    pub fn is_binding(&self) -> bool {
        self.is_success() && self.job.has_conditions()
    }

    /// Returns true for a success that was neither stopped nor removed by an operator.
    #[must_use]
    pub fn has_finished_its_work(&self) -> bool {
        self.is_success() && !self.is_stopped && self.job.once == self.requested_job().once
    }

    /// Returns true if the holder has lost its lock, or has reported a failure without being stopped.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        let has_reported_failure = self.end.outcome.status == OutcomeStatus::Failure && !self.is_stopped;
        self.end.reason.is_some() || has_reported_failure
    }

    /// Returns the conditions of the request, whatever an operator has made of them.
    #[must_use]
    pub fn requested_job(&self) -> &Arc<Job> {
        match &self.correction {
            Some(correction) => &correction.requested,
            None => &self.job,
        }
    }
}

/// What has made a holder unlock before its work was finished. The fields become those of its [`Run`].
#[derive(Default)]
pub(crate) struct Interruption {
    pub is_stopped: bool,
    pub revoked: Option<Arc<Notice>>,
}

/// What an operator wants a key to forget (R5).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Forget {
    /// The success with this id.
    Once(Arc<str>),
    /// All numbers above this one. Their successes count as this number.
    Above(u64),
}

/// The fact that an operator has changed the conditions of a run (R5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Correction {
    /// The conditions of the request.
    pub requested: Arc<Job>,
    pub notice: Notice,
    /// The time of the correction on the wall clock, in seconds since 1970.
    pub unix_seconds: u64,
}

/// The request of a job that was refused in favour of another one (R4), or that has missed its run (R6).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skip {
    /// Identifies this record within the shard. Later records have higher numbers.
    pub number: u64,
    /// Zero if the request was refused at once.
    pub ticket: TicketId,
    pub spec: Arc<LockSpec>,
    pub job: Arc<Job>,
    pub cause: Arc<Cause>,
    pub waited: Duration,
    /// The time of the refusal on the wall clock, in seconds since 1970.
    pub unix_seconds: u64,
    /// True if this record has pushed out an earlier one of its key.
    pub follows_gap: bool,
}

impl Skip {
    /// Returns a skip whose other fields have their defaults.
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

    /// Returns true if no other request has won (R6).
    #[must_use]
    pub fn is_miss(&self) -> bool {
        matches!(*self.cause, Cause::Missed(_))
    }
}

/// What a key remembers of its jobs, as returned by reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRecord {
    pub latest_success: Option<Arc<Run>>,
    /// The success with the highest `sequence` (R3).
    pub highest: Option<Arc<Run>>,
    /// The number of successes with `once` (R2).
    pub ids: usize,
    pub latest_skip: Option<Arc<Skip>>,
    /// The number of remembered skips.
    pub skips: usize,
}

/// The size of the memory of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunLimits {
    /// Bound: the keys with a [binding](Run::is_binding) run. The other keys have a budget of the same size, so they
    /// cannot push these out.
    pub keys_max: usize,
    /// Bound: the latest runs of a key. Of the older ones, it keeps the successes with `once`, the latest success, and
    /// the highest one.
    pub runs_per_key_max: usize,
    /// Bound: the successes with `once` of a key.
    pub ids_per_key_max: usize,
    /// Bound: the successes with `once` of all keys, without those that are among the latest runs of their key.
    pub ids_max: usize,
    /// True if each owner begins with the identity of its client and a `/`. The identity that has the most then has to
    /// make room.
    pub has_identities: bool,
}

impl Default for RunLimits {
    fn default() -> Self {
        Self {
            keys_max: 10_000,
            runs_per_key_max: 20,
            ids_per_key_max: 1_000,
            ids_max: 100_000,
            has_identities: false,
        }
    }
}

impl RunLimits {
    /// Returns the limits of one of several shards. Keys are not spread evenly, so each gets five standard deviations
    /// more than its share of the keys, and the ids of one key more than its share of the ids.
    #[must_use]
    pub fn for_one_of(self, shards: usize) -> Self {
        let share = self.keys_max.div_ceil(shards);
        let keys_max = self.keys_max.min(share.saturating_add(5 * share.isqrt() + 8));
        let ids_share = self.ids_max.div_ceil(shards);
        let ids_max = self.ids_max.min(ids_share.saturating_add(self.ids_per_key_max));
        Self {
            keys_max,
            ids_max,
            ..self
        }
    }
}
