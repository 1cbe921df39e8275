//! Jobs: requests whose holds are recorded as runs, and which may depend on earlier runs (rules R1 to R3).

use alloc::sync::Arc;

use crate::record::TicketEnd;
use crate::types::{LockSpec, OutcomeStatus, TicketId, Token};

/// The options of a request whose hold is recorded. The caller only allows the conditions for exclusive requests that do not re-enter.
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
    pub job: Arc<Job>,
    pub end: TicketEnd,
    /// The time of the end on the wall clock, in seconds since 1970. No rule uses it.
    pub unix_seconds: u64,
    /// True if earlier runs of the key may have been forgotten.
    pub follows_gap: bool,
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
}

/// The size of the memory of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunLimits {
    /// Bound: the keys with a [binding](Run::is_binding) run. The other keys have a budget of the same size, so they cannot push these out.
    pub keys_max: usize,
    /// Bound: the runs of a key. Its latest success with `once` and its highest one with `sequence` are never forgotten for this limit.
    pub runs_per_key_max: usize,
}

impl Default for RunLimits {
    fn default() -> Self {
        Self {
            keys_max: 10_000,
            runs_per_key_max: 20,
        }
    }
}

impl RunLimits {
    /// Returns the limits of one of several shards. Keys are not spread evenly, so each gets five standard deviations more than its share.
    #[must_use]
    pub fn for_one_of(self, shards: usize) -> Self {
        let share = self.keys_max.div_ceil(shards);
        let keys_max = self.keys_max.min(share.saturating_add(5 * share.isqrt() + 8));
        Self { keys_max, ..self }
    }
}
