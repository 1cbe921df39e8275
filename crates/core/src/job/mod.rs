//! Jobs: requests whose holds are recorded as runs, and which can be skipped because of earlier runs (rules R1 to R8).

mod days_of_use;
mod limits;
mod packed_run;
pub(crate) mod types;

pub use days_of_use::{DAY_SECONDS, DaysOfUse, short_time};
pub use limits::{Census, Eviction, ForgottenId, HistoryLimits, IdCounts, IdsElsewhere, ShardCensus};
pub use packed_run::{PackedRun, RunHead};
pub(crate) use types::Interruption;
pub use types::{Correction, Forget, Job, JobRecord, MonitoredJob, Run, UnrunJob};
