//! Jobs: requests whose holds are recorded as runs, and which can be skipped because of earlier runs (rules R1 to R7).

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::cause::Cause;
use crate::control::Notice;
use crate::record::TicketEnd;
use crate::types::{LockSpec, OutcomeStatus, TicketId, Token};

/// The options of a job. `once` and `sequence` are its *conditions*, which the caller allows only on exclusive,
/// non-reentrant requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// True if the ID caused a skip on a later day, so that no ceiling ends its protection (R7).
    pub is_pinned: bool,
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
            is_pinned: false,
        }
    }

    /// Returns true if the holder unlocked and reported success.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.end.reason.is_none() && self.end.outcome.status == OutcomeStatus::Success
    }

    /// Returns true if this run can cause later jobs to be skipped, because it succeeded and has conditions.
    #[must_use]
    pub fn is_binding(&self) -> bool {
        self.is_success() && self.job.has_conditions()
    }

    /// Returns true for a success with a `once` ID that no operator has cleared.
    #[must_use]
    pub fn has_id(&self) -> bool {
        self.is_success() && self.job.once.is_some()
    }

    /// Returns the Unix time at which the run ended or, if its ID caused a skip on a later day, at which the latest
    /// such day started.
    #[must_use]
    pub fn last_requested(&self) -> u64 {
        self.unix_seconds.max(self.days.latest())
    }

    /// Returns true if the run ended, or its ID was requested, less than a day before this Unix time.
    #[must_use]
    pub fn is_recent_at(&self, unix_seconds: u64) -> bool {
        unix_seconds.saturating_sub(self.last_requested()) < DAY_SECONDS
    }

    /// Returns true for a successful run that was not stopped, and whose `once` ID no operator has cleared.
    #[must_use]
    pub fn has_finished_its_work(&self) -> bool {
        self.is_success() && !self.is_stopped && self.job.once == self.requested_job().once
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

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// How long an unused key keeps its IDs protected. This covers a monthly job that starts a few days late.
const IDLE_SECONDS_MAX: u64 = 35 * DAY_SECONDS;

/// The Unix times at which a key's last three days of use started, latest first, or zero where there was none (R7).
///
/// A day starts with the first use after the previous day's 24 hours. With calendar days, one pass over a list of IDs
/// would count twice if it crossed midnight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DaysOfUse(pub [u64; 3]);

impl DaysOfUse {
    pub(crate) fn latest(self) -> u64 {
        let Self([latest, ..]) = self;
        latest
    }

    pub(crate) fn with_use_at(self, unix_seconds: u64) -> Self {
        let Self([latest, previous, _]) = self;
        if unix_seconds.saturating_sub(latest) < DAY_SECONDS {
            return self;
        }
        Self([unix_seconds, latest, previous])
    }

    /// Returns the Unix time at which the protection of an ID ends unless its key is used again. The latest day does
    /// not count as a day without a request, because the request may still come.
    pub(crate) fn protection_end(self, requested: u64, latest_run: u64) -> u64 {
        let Self([latest, _, oldest]) = self;
        if requested < oldest {
            return 0;
        }
        latest.max(latest_run).saturating_add(IDLE_SECONDS_MAX)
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
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    /// The number of retained successful runs with a `once` ID (R2).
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

/// Limits on the run history that is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunLimits {
    /// Bound: keys with a [binding](Run::is_binding) run but no protected ID. Keys without a binding run have a
    /// separate budget of the same size, so they cannot evict these.
    pub keys_max: usize,
    /// Bound: recent runs per key. Older runs are evicted, except for successes with a `once` ID, corrected runs, the
    /// latest success and the success with the highest `sequence`.
    pub runs_per_key_max: usize,
    /// Bound: successful runs with an unprotected `once` ID, per key. Corrected runs count too.
    pub ids_per_key_max: usize,
    /// Bound: like `ids_per_key_max`, but across all keys, and not counting each key's recent runs.
    pub ids_max: usize,
    /// Bound: protected IDs per key (R7).
    pub protected_per_key_max: usize,
    /// Bound: protected IDs across all keys, plus `runs_per_key_max` for each key that has one.
    pub protected_max: usize,
    /// True if every owner name starts with its client's identity and a `/`. Runs are then evicted from the identity
    /// that uses the most of the budget.
    pub has_identities: bool,
}

impl Default for RunLimits {
    fn default() -> Self {
        Self {
            keys_max: 10_000,
            runs_per_key_max: 20,
            ids_per_key_max: 1_000,
            ids_max: 100_000,
            protected_per_key_max: 10_000,
            protected_max: 400_000,
            has_identities: false,
        }
    }
}

impl RunLimits {
    /// Divides the limits among `shards` shards. Keys are not distributed evenly, so each shard gets headroom above its
    /// share: five standard deviations for keys, and one key's worth of unprotected IDs. Protected IDs get none, so
    /// that their memory does not depend on the number of shards.
    #[must_use]
    pub fn for_one_of(self, shards: usize) -> Self {
        let share = self.keys_max.div_ceil(shards);
        let keys_max = self.keys_max.min(share.saturating_add(5 * share.isqrt() + 8));
        let ids_share = self.ids_max.div_ceil(shards);
        let ids_max = self.ids_max.min(ids_share.saturating_add(self.ids_per_key_max));
        Self {
            keys_max,
            ids_max,
            protected_max: self.protected_max.div_ceil(shards),
            ..self
        }
    }
}
