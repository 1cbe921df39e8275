//! The public types for a key's recorded job results: successes, skips and operators' corrections.

use std::time::{Duration, SystemTime};

/// The job results recorded for a key. A job is a lock request with `once`, `sequence` or `record_run`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRecord {
    /// The most recent successful run.
    pub latest_success: Option<JobSummary>,
    /// The successful run with the highest [`sequence`](crate::LockBuilder::sequence). Requests with a lower number are
    /// skipped.
    pub highest: Option<JobSummary>,
    /// The number of [`once`](crate::LockBuilder::once) IDs recorded as successful. Requests with one of these IDs are
    /// skipped.
    pub ids_total: u32,
    /// The latest job that was skipped because it had already succeeded or another request superseded it.
    pub latest_skip: Option<JobSummary>,
    /// The number of jobs in the history that were skipped as duplicate or superseded, at most 10.
    pub skips_total: u32,
    /// Whether the job is overdue for a successful run. Set in [`LockInfo`](crate::LockInfo) if the server's
    /// `monitored-jobs` setting lists the key.
    pub monitoring: Option<MonitoredJob>,
}

/// The status of a job that the server expects to succeed regularly. Timestamps use the server's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MonitoredJob {
    /// The longest time that may pass without a success.
    pub success_within: Duration,
    /// When the job last succeeded. Runs that were [stopped on purpose](crate::Guard::unlock_stopped) and successes
    /// cleared with [`forget`](crate::Client::forget) do not count.
    pub last_success: Option<SystemTime>,
    /// The deadline for the next success.
    pub due: SystemTime,
    /// True if `due` has passed.
    pub is_overdue: bool,
}

/// A summary of one job request, whether queued, running or finished.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobSummary {
    /// The job's current state.
    pub state: JobState,
    /// The owner of the request. It can be empty if the client may not inspect the key.
    pub owner: String,
    /// The ID that the job passed to [`once`](crate::LockBuilder::once) to prevent duplicate runs. `None` if it passed
    /// none, or if an operator has cleared the ID so that the job can run again.
    pub once: Option<String>,
    /// The job's [`sequence`](crate::LockBuilder::sequence) number, or the new value if an operator lowered it.
    pub sequence: Option<u64>,
    /// When the job ended, on the server's clock.
    pub time: Option<SystemTime>,
    /// Set if an operator overrode this run's success with [`Client::forget`](crate::Client::forget).
    pub correction: Option<Correction>,
}

/// The state of a job request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobState {
    /// The job is waiting in the queue.
    Waiting,
    /// The job holds the lock.
    Running,
    /// The job released the lock and reported success.
    Succeeded,
    /// The job was skipped because it had already succeeded or a newer one replaced it.
    Skipped,
    /// A state that this client version does not recognize.
    Unknown,
    /// The job should have run but never got its lock, for example because it timed out in the queue. Duplicate and
    /// superseded jobs are `Skipped` instead.
    Missed,
}

impl JobState {
    /// Returns the name of the state in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "WAITING",
            Self::Running => "RUNNING",
            Self::Succeeded => "SUCCEEDED",
            Self::Skipped => "SKIPPED",
            Self::Missed => "MISSED",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// An operator's override of a recorded success, made with [`Client::forget`](crate::Client::forget) so that jobs can
/// run again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Correction {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
    /// The time of the correction, on the server's clock.
    pub time: SystemTime,
    /// The `once` ID whose success was removed, so that it can run again.
    pub forgotten_once: Option<String>,
    /// The run's original sequence number, if it was lowered.
    pub lowered_from: Option<u64>,
    /// The run's new sequence number, if it was lowered.
    pub lowered_to: Option<u64>,
}

/// Selects the recorded successes that [`Client::forget`](crate::Client::forget) overrides.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Forget {
    /// Removes the success recorded for this `once` ID, so that the job can run again.
    Once(String),
    /// Lets jobs with this [`sequence`](crate::LockBuilder::sequence) number or higher run again, for example to roll
    /// back a deployment. With 0, any sequence can run again.
    ///
    /// Every successful run with a higher number is treated as having this number.
    LowerTo(u64),
}

/// The result of [`Client::forget`](crate::Client::forget).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forgotten {
    /// The job run whose success was cleared or whose sequence number was lowered. Also set if an earlier `forget` call
    /// had already made the change. `None` if no success matched, in which case nothing changed.
    pub corrected: Option<JobSummary>,
    /// The key's job results after the call.
    pub jobs: JobRecord,
}
