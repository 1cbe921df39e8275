//! Converts a key's job results from protocol messages to this crate's types.

use ticketlock_proto::v1;

use crate::convert;
use crate::types::job_record::{Correction, JobRecord, JobState, JobSummary, MonitoredJob};

pub(crate) fn record(wire: v1::JobRecord) -> JobRecord {
    JobRecord {
        latest_success: wire.latest_success.map(summary),
        highest: wire.highest.map(summary),
        ids_total: wire.ids_total,
        latest_skip: wire.latest_skip.map(summary),
        skips_total: wire.skips_total,
        monitoring: wire.monitoring.as_ref().map(monitoring),
    }
}

fn monitoring(wire: &v1::MonitoredJob) -> MonitoredJob {
    MonitoredJob {
        success_within: wire.success_within.map(convert::duration).unwrap_or_default(),
        last_success: wire.last_success.map(|time| convert::time(Some(time))),
        due: convert::time(wire.due),
        is_overdue: wire.is_overdue,
    }
}

pub(crate) fn summary(wire: v1::JobSummary) -> JobSummary {
    let state = match wire.state() {
        v1::JobState::Unspecified => JobState::Unknown,
        v1::JobState::Waiting => JobState::Waiting,
        v1::JobState::Running => JobState::Running,
        v1::JobState::Succeeded => JobState::Succeeded,
        v1::JobState::Skipped => JobState::Skipped,
        v1::JobState::Missed => JobState::Missed,
    };
    JobSummary {
        state,
        owner: wire.owner,
        once: wire.once,
        sequence: wire.sequence,
        time: wire.time.map(|time| convert::time(Some(time))),
        correction: wire.correction.map(correction),
    }
}

pub(super) fn correction(wire: v1::Correction) -> Correction {
    Correction {
        by: wire.by,
        reason: wire.reason,
        time: convert::time(wire.time),
        forgotten_once: wire.forgotten_once,
        lowered_from: wire.lowered_from,
        lowered_to: wire.lowered_to,
    }
}
