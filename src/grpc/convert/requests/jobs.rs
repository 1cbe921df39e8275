//! Validates the options of jobs: `once`, `sequence` and `record_run`.

use std::sync::Arc;

use ticketlock_core::job::Job;
use ticketlock_core::types::{LockSpec, Mode, SameOwner};

use super::{number_in_range, text};
use crate::status::{ApiError, ErrorReason, Failure, Reason};

/// Bound: the length of `once`.
const ONCE_BYTES_MAX: usize = 128;
/// The released reason that is nearest to `INVALID_JOB`.
const REASON: ErrorReason = ErrorReason::InvalidMode;

#[inline]
pub(super) fn job(
    spec: &LockSpec,
    once: Option<&str>,
    sequence: Option<u64>,
    record_run: bool,
) -> Result<Option<Arc<Job>>, Failure> {
    if once.is_none() && sequence.is_none() {
        return Ok(record_run.then(Arc::default));
    }
    let job = with_conditions(spec, once, sequence).map_err(|it| ApiError::with_reason(Reason::InvalidJob, it))?;
    Ok(Some(Arc::new(job)))
}

fn with_conditions(spec: &LockSpec, once: Option<&str>, sequence: Option<u64>) -> Result<Job, Failure> {
    let field = if once.is_some() { "once" } else { "sequence" };
    if spec.mode != Mode::Exclusive {
        let problem = "only allowed for an exclusive lock, because others would run at the same time";
        return Err(Failure::field(REASON, field, problem));
    } else if spec.same_owner == SameOwner::Reenter {
        return Err(Failure::field(
            REASON,
            field,
            "not allowed if same_owner is REENTER; use WAIT",
        ));
    } else if sequence.is_some() && !spec.newest {
        return Err(Failure::field(REASON, "sequence", "only allowed together with newest"));
    }
    let mut job = Job::default();
    job.once = once.map(|it| text(REASON, "once", it, 1, ONCE_BYTES_MAX)).transpose()?;
    job.sequence = sequence.map(|it| number_in_range("sequence", it)).transpose()?;
    Ok(job)
}
