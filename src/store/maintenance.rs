//! Tracks background tasks that no request waits for, and whose continued failure would lead to an outage or to a
//! wrong report. The server raises the `maintenance_failed` warning for each task that keeps failing.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use crate::sync::Mutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MaintenanceTask {
    EtcdCompaction,
    JournalTrim,
    ReplicationCheck,
    TestLogin,
    AuditLog,
    IssuerKeys,
    StoreFiles,
    PartitionAssignment,
    JobRecordTransfer,
    DefinitionTransfer,
}

impl MaintenanceTask {
    /// How many consecutive failures raise the warning. Frequent tasks get a higher threshold, because they may fail
    /// many times during a short outage.
    fn failures_max(self) -> u32 {
        match self {
            Self::AuditLog | Self::IssuerKeys | Self::StoreFiles | Self::TestLogin => 1,
            Self::JournalTrim => 3,
            Self::EtcdCompaction | Self::ReplicationCheck | Self::JobRecordTransfer => 10,
            Self::PartitionAssignment | Self::DefinitionTransfer => 20,
        }
    }

    /// Says what is failing, what that leads to, and how to fix it.
    pub(crate) fn warning(self) -> &'static str {
        match self {
            Self::EtcdCompaction => {
                "Compacting etcd failed, and all locking stops once etcd reaches its space quota. Preferably, enable \
                 etcd's auto-compaction and add compact=off to the store URL; the quota must then exceed the write \
                 rate multiplied by the retention period. Alternatively, grant the etcd user the root role."
            }
            Self::JournalTrim => {
                "Deleting old journal entries failed, so the database will eventually fill up. Check that the database \
                 user may delete them, and that no other transaction holds a lock on those rows."
            }
            Self::ReplicationCheck => {
                "Checking PostgreSQL's replication status was not possible, so the reported durability may be out of \
                 date. Check that the server can open new connections and read pg_stat_replication."
            }
            Self::TestLogin => {
                "A test login to the database failed, so this server cannot reconnect, and all locks will be lost if \
                 its connections break. Check whether the password, the client certificate or the database's \
                 certificate has expired. Do not restart the server until that is fixed."
            }
            Self::AuditLog => {
                "The audit log is not writable, so operator actions such as revoke and backup are rejected. Check the \
                 file's permissions and the free disk space. After a failed write, this warning stays until the next \
                 operator action."
            }
            Self::IssuerKeys => {
                "Fetching a JWT issuer's signing keys failed. Tokens signed with a known key still work, but those with \
                 a new key are rejected. Check that this server can reach the issuer, and check its [[issuer]] entry \
                 in the access file."
            }
            Self::StoreFiles => {
                "The store's files were deleted, so all locks and job records will be lost when this server stops. Do \
                 not restart it yet. If the data directory is missing, recreate it for the server's user. Then run \
                 `ticketlock backup`, stop the server, run `ticketlock restore`, and start the server."
            }
            Self::PartitionAssignment => {
                "Reading or updating the partition assignment failed, so prefix moves cannot finish. Check the \
                 database and its user's privileges."
            }
            Self::JobRecordTransfer => {
                "Copying the job records of a moved prefix failed, so jobs under that prefix cannot start if they use \
                 the once or sequence option. Check that this server can read the previous partition's journal."
            }
            Self::DefinitionTransfer => {
                "Copying the freezes and pools of a moved prefix failed, so new lock requests under that prefix may be \
                 rejected. Check that this server can read the previous partition's journal."
            }
        }
    }
}

/// Tracks the consecutive failures of background tasks. Clones share the same state.
#[derive(Clone, Default)]
pub struct Maintenance {
    failures: Arc<Mutex<BTreeMap<MaintenanceTask, Failures>>>,
}

struct Failures {
    consecutive: u32,
    latest_error: String,
}

impl Maintenance {
    /// Records the result of one attempt. A success clears the task's warning.
    pub(crate) fn record(&self, task: MaintenanceTask, result: Result<(), impl Display>) {
        match result {
            Ok(()) => drop(self.failures.lock().remove(&task)),
            Err(error) => self.add_failures(task, 1, &error),
        }
    }

    /// Raises the warning immediately, for an error that retries will not fix, such as a missing privilege.
    pub(crate) fn record_permanent_failure(&self, task: MaintenanceTask, error: impl Display) {
        self.add_failures(task, task.failures_max(), &error);
    }

    fn add_failures(&self, task: MaintenanceTask, count: u32, error: &dyn Display) {
        tracing::debug!(?task, %error, "background task failed");
        let mut failures = self.failures.lock();
        let earlier = failures.get(&task).map_or(0, |earlier| earlier.consecutive);
        let latest = Failures {
            consecutive: earlier.saturating_add(count),
            latest_error: error.to_string(),
        };
        failures.insert(task, latest);
    }

    /// Clears the warnings for tasks that only the active server runs.
    pub(crate) fn clear_for_standby(&self) {
        let mut failures = self.failures.lock();
        failures.retain(|task, _| *task == MaintenanceTask::ReplicationCheck);
    }

    /// Returns the tasks that need a warning, each with its latest error.
    pub(crate) fn failing(&self) -> Vec<(MaintenanceTask, String)> {
        let failures = self.failures.lock();
        failures
            .iter()
            .filter(|(task, failures)| failures.consecutive >= task.failures_max())
            .map(|(task, failures)| (*task, failures.latest_error.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::MaintenanceTask::JournalTrim;
    use super::*;

    /// Goal: only consecutive or permanent failures raise a warning, and a success clears it.
    #[test]
    fn occasional_failures_raise_no_warning() {
        let maintenance = Maintenance::default();
        for result in [Err("a"), Err("b"), Ok(()), Err("c"), Err("d")] {
            maintenance.record(JournalTrim, result);
            assert_eq!(maintenance.failing(), []);
        }
        maintenance.record(JournalTrim, Err("e"));
        assert_eq!(maintenance.failing(), [(JournalTrim, "e".to_owned())]);

        maintenance.record(JournalTrim, Ok::<(), &str>(()));
        assert_eq!(maintenance.failing(), []);
        maintenance.record_permanent_failure(JournalTrim, "denied");
        assert_eq!(maintenance.failing(), [(JournalTrim, "denied".to_owned())]);
    }
}
