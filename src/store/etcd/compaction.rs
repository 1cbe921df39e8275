//! Compacts etcd's revision history, which would otherwise grow until the cluster reaches its space quota.
//!
//! Compaction is cluster-wide, and other applications need recent revisions to resume their watches, so it normally
//! keeps the last [`RETENTION`] of history. When this journal's own history reaches [`HISTORY_BYTES_MAX`] sooner, it
//! discards the older half. It only compacts up to the current revision while the cluster is nearly full.
//!
//! Appends also persist the size of that history in etcd. Otherwise, servers that restart more often than every
//! [`RETENTION`] would never compact.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;
use ticketlock_etcd::{Client, Error, RequestOp, TxnResponse};

use super::requests::{is_permission_denied, put_key, read_key};
use crate::store::maintenance::{Maintenance, MaintenanceTask};
use crate::sync::{Handle, Mutex};
use crate::system::clock::Clock;

const RETENTION: Duration = Duration::from_secs(5 * 60);
const HISTORY_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// How much history lies between two revisions to which a compaction for size can go.
const MARK_STEP_BYTES: u64 = 1024 * 1024;
/// Replaces `HISTORY_BYTES_MAX` while the cluster is too full to hold the reserve (see `reserve.rs`).
const HISTORY_BYTES_MAX_IF_FULL: u64 = 256 * 1024;
/// The persisted history size is rounded up to a multiple of this, so that few appends have to update it.
const STORED_STEP_BYTES: u64 = 64 * 1024;
/// etcd's storage overhead for each version of a key, in addition to the key and the value.
const VERSION_OVERHEAD_BYTES: usize = 48;
/// Caps the padding estimate. Larger values waste no more space in etcd's partly filled pages than a value of this
/// size.
const PADDED_BYTES_MAX: usize = 8 * 1024;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_IF_DENIED: Duration = Duration::from_secs(10);

/// How much of an entry is copied to the `newest` key, from which other servers read the entry's header.
pub(super) const HEADER_BYTES_MAX: usize = 1024;

/// Estimates how much an entry adds to etcd's database until the next compaction: the entry itself, the copy of its
/// header, and the tombstone that trimming leaves.
pub(super) fn history_bytes(key: &[u8], entry: &[u8]) -> u64 {
    let values = entry.len() + entry.len().min(HEADER_BYTES_MAX);
    let bytes = values + 3 * (key.len() + VERSION_OVERHEAD_BYTES);
    let padding = bytes.min(PADDED_BYTES_MAX) / 4;
    (bytes + padding) as u64
}

/// Runs the compactions for one journal.
pub(super) struct Compactor {
    /// The etcd key that stores the history size in bytes, as a decimal number.
    key: Vec<u8>,
    clock: Clock,
    maintenance: Maintenance,
    history: Arc<Mutex<History>>,
}

impl Compactor {
    pub(super) fn new(prefix: &str, maintenance: Maintenance) -> Self {
        Self {
            key: format!("{prefix}history-bytes").into(),
            clock: Clock::new(),
            maintenance,
            history: Arc::default(),
        }
    }

    /// Makes the next append read the history size from etcd again. Call this when another server has written to the
    /// journal, because that server may also have compacted.
    pub(super) fn reload(&self) {
        let mut history = self.history.lock();
        history.stored_bytes = None;
        history.sample = None;
        history.marks.clear();
    }

    /// Returns the operation that reads or updates the persisted history size, if an append of `added_bytes` needs one.
    /// It must come last in the append's transaction.
    pub(super) fn operation(&self, added_bytes: u64) -> Option<RequestOp> {
        let history = self.history.lock();
        let Some(stored_bytes) = history.stored_bytes else {
            return Some(read_key(self.key.clone()));
        };
        let bytes = rounded(history.bytes + added_bytes);
        (bytes != stored_bytes).then(|| put_key(self.key.clone(), bytes.to_string().into()))
    }

    /// Adds a successful append to the history size, and starts a background compaction if one is due.
    pub(super) fn after_append(&self, client: Client, response: &TxnResponse, added_bytes: u64, has_reserve: bool) {
        let mut history = self.history.lock();
        if history.stored_bytes.is_some() {
            history.bytes += added_bytes;
            history.stored_bytes = Some(rounded(history.bytes));
        } else if let Some(stored_bytes) = stored_bytes_in(response) {
            history.bytes = stored_bytes.saturating_add(added_bytes);
            history.stored_bytes = Some(stored_bytes);
        }

        let Some(target) = history.start_compaction(response.revision(), has_reserve, self.clock.now()) else {
            return;
        };
        drop(history);

        let history = Arc::clone(&self.history);
        let maintenance = self.maintenance.clone();
        let clock = self.clock;
        Handle::current().spawn(async move {
            let compacted = client.compact_unless_done(target.revision).await;
            record_compaction(&maintenance, &compacted);
            let mut history = history.lock();
            match compacted {
                Ok(()) => history.finish_compaction(target),
                Err(error) if is_permission_denied(&error) => {
                    history.next_attempt = clock.now().after(RETRY_DELAY_IF_DENIED);
                }
                Err(_) => history.next_attempt = clock.now().after(RETRY_DELAY),
            }
        });
    }
}

/// Records the result of a compaction for the `maintenance_failed` warning.
pub(super) fn record_compaction(maintenance: &Maintenance, result: &Result<(), Error>) {
    let task = MaintenanceTask::EtcdCompaction;
    match result {
        Err(error) if is_permission_denied(error) => maintenance.record_permanent_failure(task, error),
        _ => maintenance.record(task, result.clone()),
    }
}

fn rounded(bytes: u64) -> u64 {
    bytes.next_multiple_of(STORED_STEP_BYTES)
}

/// Extracts the persisted history size from an append's response. Returns `None` if the response is from a retry or a
/// hedge and so lacks that read.
fn stored_bytes_in(response: &TxnResponse) -> Option<u64> {
    let last = response.responses.len().checked_sub(1).filter(|_| response.succeeded)?;
    let stored = response
        .first(last)
        .map(|stored| String::from_utf8_lossy(&stored.value));
    let bytes: u64 = stored.and_then(|text| text.parse().ok()).unwrap_or(0);
    Some(bytes.min(HISTORY_BYTES_MAX))
}

/// Decides when to compact, and to which revision.
#[derive(Default)]
struct History {
    /// The estimated size of what this journal has written since the last compacted revision.
    bytes: u64,
    /// The rounded copy of `bytes` that is persisted in etcd, or `None` until it has been read.
    stored_bytes: Option<u64>,
    /// The first revision seen since the last compaction. It becomes the next compaction target after `RETENTION`.
    sample: Option<Sample>,
    /// Revisions that are `MARK_STEP_BYTES` apart, oldest first. The first is the target of a compaction for size: the
    /// newest one that keeps half of `HISTORY_BYTES_MAX`, or else the oldest that this server has seen.
    marks: VecDeque<Sample>,
    /// The earliest time at which the next compaction may start. `NEVER` while one is running.
    next_attempt: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    revision: i64,
    /// [`History::bytes`] at this revision.
    bytes: u64,
    seen_at: Time,
}

impl History {
    /// If a compaction is due, marks it as running and returns its target. `revision` is etcd's current revision.
    fn start_compaction(&mut self, revision: i64, has_reserve: bool, now: Time) -> Option<Sample> {
        let current = Sample {
            revision,
            bytes: self.bytes,
            seen_at: now,
        };
        let sample = *self.sample.get_or_insert(current);
        let halfway = self.update_marks(current);
        if now < self.next_attempt {
            return None;
        }

        let target = if !has_reserve && self.bytes >= HISTORY_BYTES_MAX_IF_FULL {
            current
        } else if self.bytes >= HISTORY_BYTES_MAX {
            halfway
        } else if now.since(sample.seen_at) >= RETENTION {
            sample
        } else {
            return None;
        };
        self.next_attempt = Time::NEVER;
        Some(target)
    }

    /// Returns the first of `marks`.
    fn update_marks(&mut self, current: Sample) -> Sample {
        let is_behind = |mark: &Sample, bytes| current.bytes.saturating_sub(mark.bytes) >= bytes;
        if self.marks.back().is_none_or(|last| is_behind(last, MARK_STEP_BYTES)) {
            self.marks.push_back(current);
        }
        while self
            .marks
            .get(1)
            .is_some_and(|second| is_behind(second, HISTORY_BYTES_MAX / 2))
        {
            self.marks.pop_front();
        }
        self.marks.front().copied().unwrap_or(current)
    }

    fn finish_compaction(&mut self, target: Sample) {
        self.marks.retain(|mark| mark.revision > target.revision);
        for mark in &mut self.marks {
            mark.bytes = mark.bytes.saturating_sub(target.bytes);
        }
        self.bytes = self.bytes.saturating_sub(target.bytes);
        self.sample = None;
        self.next_attempt = Time::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one append per second for an hour. For each compaction, returns the second in which it ran and the
    /// second of its target revision.
    fn compactions(entry_bytes: u64, has_reserve: bool) -> Vec<(i64, i64)> {
        let mut history = History::default();
        let mut compactions = Vec::new();
        for second in 0..3_600_i64 {
            let now = Time::default().after(Duration::from_secs(second.unsigned_abs()));
            history.bytes += entry_bytes;
            if let Some(target) = history.start_compaction(second, has_reserve, now) {
                assert_eq!(history.start_compaction(second, has_reserve, now), None);
                history.finish_compaction(target);
                compactions.push((second, target.revision));
            }
        }
        compactions
    }

    /// Goal: under light load, every compaction keeps the last five minutes, even though the total bytes written exceed
    /// the size limit.
    #[test]
    fn five_minutes_of_history_are_kept() {
        let compactions = compactions(20_000, true);
        assert_eq!(compactions.len(), 11);
        assert!(compactions.iter().all(|(second, target)| second - target == 300));
    }

    /// Goal: the size limit takes precedence over the retention, but every compaction keeps the newer 8 MiB.
    #[test]
    fn a_large_history_loses_its_older_half() {
        let compactions = compactions(1024 * 1024, true);
        assert_eq!(compactions.get(..2), Some(&[(15, 7), (23, 15)][..]));
        assert!(compactions.iter().all(|(second, target)| second - target == 8));
    }

    /// Goal: near the rate at which five minutes fill the limit, no compaction keeps less than half of it.
    #[test]
    fn the_two_limits_together_keep_half() {
        for entry_bytes in [30_000, 50_000, 55_000, 60_000] {
            for (second, target) in compactions(entry_bytes, true) {
                let kept_bytes = (second - target).unsigned_abs() * entry_bytes;
                assert!(kept_bytes >= HISTORY_BYTES_MAX / 2, "{entry_bytes}: {second}, {target}");
            }
        }
    }

    /// Goal: without the reserve, the limit is lower, and no history is kept.
    #[test]
    fn a_full_cluster_is_compacted_to_the_current_revision() {
        assert_eq!(compactions(64 * 1024, false).first(), Some(&(3, 3)));
    }
}
