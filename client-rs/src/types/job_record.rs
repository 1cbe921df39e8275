//! What the server remembers of the jobs of a key: their successes and skips, and the corrections of operators.

use std::time::{Duration, SystemTime};

use ticketlock_proto::v1;

use crate::convert;

/// What a key remembers of its jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRecord {
    /// The latest run that has succeeded.
    pub latest_success: Option<JobSummary>,
    /// The success with the highest [`sequence`](crate::LockBuilder::sequence). Requests with a lower number are
    /// skipped.
    pub highest: Option<JobSummary>,
    /// The number of successful [`once`](crate::LockBuilder::once) ids. Requests with one of them are skipped.
    pub ids_total: u32,
    /// The latest request that was skipped.
    pub latest_skip: Option<JobSummary>,
    /// The number of skipped requests that the history has, at most 10.
    pub skips_total: u32,
    /// Set in the details of a key if the server's setting `monitored-jobs` names it.
    pub monitoring: Option<MonitoredJob>,
}

impl JobRecord {
    pub(crate) fn new(wire: v1::JobRecord) -> Self {
        Self {
            latest_success: wire.latest_success.map(JobSummary::new),
            highest: wire.highest.map(JobSummary::new),
            ids_total: wire.ids_total,
            latest_skip: wire.latest_skip.map(JobSummary::new),
            skips_total: wire.skips_total,
            monitoring: wire.monitoring.as_ref().map(MonitoredJob::new),
        }
    }
}

/// A job that has to succeed regularly. Its times are according to the clock of the server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MonitoredJob {
    /// The longest time that may pass without a success.
    pub success_within: Duration,
    /// The latest success that was neither stopped nor removed by an operator.
    pub last_success: Option<SystemTime>,
    /// The time by which the job has to succeed next.
    pub due: SystemTime,
    /// True if `due` has passed.
    pub is_overdue: bool,
}

impl MonitoredJob {
    fn new(wire: &v1::MonitoredJob) -> Self {
        Self {
            success_within: wire.success_within.map(convert::duration).unwrap_or_default(),
            last_success: wire.last_success.map(|time| convert::time(Some(time))),
            due: convert::time(wire.due),
            is_overdue: wire.is_overdue,
        }
    }
}

/// A request for a job, or its run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobSummary {
    /// What has become of the request.
    pub state: JobState,
    /// The owner of the request. It can be empty if the client may not inspect the key.
    pub owner: String,
    /// Its id, unless an operator has removed this success.
    pub once: Option<String>,
    /// Its number. If an operator has lowered it, this is the new one.
    pub sequence: Option<u64>,
    /// The time of its end, according to the clock of the server.
    pub time: Option<SystemTime>,
    /// Set if an operator has corrected the run.
    pub correction: Option<Correction>,
}

impl JobSummary {
    pub(crate) fn new(wire: v1::JobSummary) -> Self {
        let state = match wire.state() {
            v1::JobState::Unspecified => JobState::Unknown,
            v1::JobState::Waiting => JobState::Waiting,
            v1::JobState::Running => JobState::Running,
            v1::JobState::Succeeded => JobState::Succeeded,
            v1::JobState::Skipped => JobState::Skipped,
            v1::JobState::Missed => JobState::Missed,
        };
        Self {
            state,
            owner: wire.owner,
            once: wire.once,
            sequence: wire.sequence,
            time: wire.time.map(|time| convert::time(Some(time))),
            correction: wire.correction.map(Correction::new),
        }
    }
}

/// The state of a request for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobState {
    /// It waits in the queue.
    Waiting,
    /// It holds the lock.
    Running,
    /// It has unlocked with a success.
    Succeeded,
    /// It was refused, because its job was done or replaced.
    Skipped,
    /// A state that this version of the client does not know.
    Unknown,
    /// It has neither run nor been skipped, for example because its wait has timed out.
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

/// An operator has changed what a success means for later requests, with [`Client::forget`](crate::Client::forget).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Correction {
    /// The name of the operator.
    pub by: String,
    /// The reason given by the operator.
    pub reason: String,
    /// The time of the correction, according to the clock of the server.
    pub time: SystemTime,
    /// The id that can run again.
    pub forgotten_once: Option<String>,
    /// The number with which the job has run, if it was lowered.
    pub lowered_from: Option<u64>,
    /// The number as which the run counts now, if it was lowered.
    pub lowered_to: Option<u64>,
}

impl Correction {
    pub(crate) fn new(wire: v1::Correction) -> Self {
        Self {
            by: wire.by,
            reason: wire.reason,
            time: convert::time(wire.time),
            forgotten_once: wire.forgotten_once,
            lowered_from: wire.lowered_from,
            lowered_to: wire.lowered_to,
        }
    }
}

/// The successes that [`Client::forget`](crate::Client::forget) corrects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Forget {
    /// Removes the success of this id, so that it can run again.
    Once(String),
    /// Counts the successes with a higher sequence as this number. With 0, all numbers can run again.
    LowerTo(u64),
}

/// The result of [`Client::forget`](crate::Client::forget).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forgotten {
    /// The run that this call or an earlier one has corrected. `None` if no success matches, so that nothing was
    /// changed.
    pub corrected: Option<JobSummary>,
    /// What the key remembers now.
    pub jobs: JobRecord,
}
