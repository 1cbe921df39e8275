//! Background tasks for keyspace partitions. They poll the assignment, hand over prefixes that an operator moves to
//! another partition, and copy the runs of prefixes that move here.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::job::PackedRun;
use ticketlock_core::partition::Assignment;
use ticketlock_core::record::NumberedRecord;

use super::Service;
use crate::status::ApiError;
use crate::store::journal::{AssignmentVersion, DriverError, Partition};
use crate::store::maintenance::MaintenanceTask;

/// How often the active server polls the assignment.
pub(super) const READ_INTERVAL: Duration = Duration::from_millis(400);
/// Bound: runs copied per step.
const RUNS_PER_STEP: usize = 128;

pub(super) type AnyError = Box<dyn std::error::Error + Send + Sync>;

impl Service {
    /// Polls the assignment and reacts to changes until the service is closed.
    pub(super) async fn follow_assignment(self) {
        let Some(partition) = self.store().info().partition() else {
            return;
        };

        // The latest assignment version for which watches have been closed and moves logged.
        let mut handled: Option<Arc<AssignmentVersion>> = None;
        // The latest assignment version for which `end_foreign_locks` has succeeded.
        let mut searched: Option<Arc<AssignmentVersion>> = None;
        while !self.shards.context.is_closed() {
            let is_active = self.require_active().is_ok();
            let result = if is_active {
                self.hand_over_unused(partition).await
            } else {
                Ok(())
            };
            let task = MaintenanceTask::PartitionAssignment;
            match result {
                Err(error)
                    if matches!(
                        error.downcast_ref(),
                        Some(DriverError::Failed(_) | DriverError::Damaged(_))
                    ) =>
                {
                    self.maintenance().record_permanent_failure(task, error);
                }
                result => self.maintenance().record(task, result),
            }

            let known = Arc::clone(&partition.known());
            if has_changed(handled.as_ref(), &known) {
                self.end_moved_watches(partition.name(), &known.assignment);
                let earlier = handled.as_ref().map(|version| &version.assignment);
                log_moves(partition.name(), earlier, &known.assignment);
                warn_if_idle(partition.name(), earlier, &known.assignment);
                handled = Some(Arc::clone(&known));
            }

            if is_active && has_changed(searched.as_ref(), &known) {
                let ended = self.end_foreign_locks(partition).await;
                if ended.is_ok() {
                    searched = Some(Arc::clone(&known));
                }
            }

            self.clock().sleep(READ_INTERVAL).await;
        }
    }

    /// Closes the watches on prefixes under which partition `own` owns no keys.
    fn end_moved_watches(&self, own: &str, assignment: &Assignment) {
        let is_moved = |prefix: &str| !prefix.is_empty() && !assignment.has_keys(own, prefix);
        // Every watch is registered with every shard, so one shard is enough.
        let shard = self.shards.get(0);
        shard.end_watches(is_moved, &ApiError::PrefixMoving);
    }

    /// When a key prefix moves to this partition, copies the job run records under that prefix from its previous owner.
    /// Loops until the service is closed. This is a separate task from [`follow_assignment`](Self::follow_assignment),
    /// because reading another partition's journal can be slow.
    pub(super) async fn follow_run_transfers(self) {
        let Some(partition) = self.store().info().partition() else {
            return;
        };
        while !self.shards.context.is_closed() {
            let result = self.copy_runs(partition).await;
            let delay = if result.is_ok() {
                READ_INTERVAL / 4
            } else {
                READ_INTERVAL
            };
            self.maintenance().record(MaintenanceTask::JobRecordTransfer, result);
            self.clock().sleep(delay).await;
        }
    }

    /// Copies the runs of incoming prefixes from one of their previous owners (P4).
    ///
    /// Order: a transfer is marked complete only if the assignment has not changed since before the runs were read.
    /// Otherwise, the prefix may have moved back to the previous owner in the meantime.
    async fn copy_runs(&self, partition: &Partition) -> Result<(), AnyError> {
        let known = Arc::clone(&partition.known());
        let own = partition.name();
        let transfers = &known.assignment.run_transfers;
        let Some(first) = transfers.iter().find(|transfer| transfer.to == own) else {
            return Ok(());
        };
        if self.require_active().is_err() {
            return Ok(());
        }

        let mut next = known.assignment.clone();
        let (ending, remaining): (BTreeSet<_>, _) = next
            .run_transfers
            .into_iter()
            .partition(|transfer| transfer.to == own && transfer.from == first.from);
        next.run_transfers = remaining;

        let is_transferred = |key: &str| ending.iter().any(|transfer| key.starts_with(&transfer.prefix));
        let mut runs = Vec::new();
        for record in partition.numbered_records_of(&first.from).await? {
            if let NumberedRecord::Run(run) = record
                && next.owns(own, run.key())
                && is_transferred(run.key())
            {
                runs.push(run);
            }
        }

        let shard_of = |run: &Arc<PackedRun>| self.shards().shard_of(run.key());
        runs.sort_by_cached_key(|run| (shard_of(run), run.token));
        for of_shard in runs.chunk_by(|one, other| shard_of(one) == shard_of(other)) {
            let Some(first_run) = of_shard.first() else { continue };
            let shard = self.shards.for_key(first_run.key());
            for runs in of_shard.chunks(RUNS_PER_STEP) {
                shard
                    .change_and_wait(|rules, now, steps| rules.import_runs(runs, now, steps))
                    .await?;
            }
        }

        partition.replace(&known, next).await?;
        Ok(())
    }

    /// Warns about locks on keys that belong to other partitions, which a restore or an overwritten assignment can
    /// leave behind. Removes connected holders and waiters, because their streams would keep them alive. The other
    /// locks stay but are not renewed, and a manual hold takes effect again if its key moves to this partition.
    async fn end_foreign_locks(&self, partition: &Partition) -> Result<(), ApiError> {
        let found = self.read_shards(|_, rules, now| {
            let assignment = &partition.known().assignment;
            let mut views = Vec::new();
            for (prefix, owner) in &assignment.prefixes {
                if owner.partition != partition.name() {
                    for key in assignment.keys_in_use(prefix, rules) {
                        views.push(rules.get(key, usize::MAX, None, now));
                    }
                }
            }
            views
        });
        let views = found.await?.concat();

        let Some(first) = views.first() else { return Ok(()) };
        tracing::warn!(
            keys = views.len(),
            first = &*first.key,
            "this partition has locks on keys that belong to another partition, which can grant those keys to other \
             clients; these locks will not be renewed"
        );

        let by: Arc<str> = "server".into();
        let message: Arc<str> = "the key belongs to another partition".into();
        for view in views {
            // Order: remove the waiters first, because revoking a hold would grant the lock to the next waiter.
            for waiter in &view.waiters {
                if waiter.connected && !waiter.spec.is_manual {
                    let key = Arc::clone(&view.key);
                    self.remove_ticket(key, waiter.ticket, Arc::clone(&by), Arc::clone(&message))
                        .await?;
                }
            }
            for holder in &view.holders {
                if holder.connected && !holder.spec.is_manual {
                    let key = Arc::clone(&view.key);
                    self.revoke_hold(key, holder.token, Arc::clone(&by), Arc::clone(&message))
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Reads the assignment, and completes the move of each outgoing prefix that is no longer in use.
    ///
    /// Order: the shards reject new tickets as soon as the move has been read, and are checked for usage only after
    /// that. The handover fails if the assignment has changed in the meantime, for example because the move was
    /// cancelled or another server has taken over (P2).
    async fn hand_over_unused(&self, partition: &Partition) -> Result<(), AnyError> {
        let read = partition.read().await?;
        let mut next = read.assignment.clone();
        let mut moved = Vec::new();
        for (prefix, owner) in &read.assignment.prefixes {
            let Some(target) = &owner.moving_to else { continue };
            if owner.partition != partition.name() {
                continue;
            }

            let usages = self.read_shards(|_, rules, _| PrefixUsage {
                // While grants are paused, any key may still have a holder that the store has lost.
                is_in_use: read.assignment.is_in_use(prefix, rules) || self.paused_for().is_some(),
                last_number: rules.last_number(),
            });
            let usages = usages.await?;
            if usages.iter().any(|usage| usage.is_in_use) {
                continue;
            }

            if let Some(last_token) = usages.iter().map(|usage| usage.last_number).max() {
                next.hand_over(prefix, last_token);
                moved.push((prefix, target));
            }
        }

        if !moved.is_empty() {
            partition.replace(&read, next).await?;
        }
        for (prefix, target) in moved {
            tracing::info!(prefix, partition = target, "prefix moved to another partition");
        }
        Ok(())
    }
}

/// One shard's usage of a prefix that is being moved.
struct PrefixUsage {
    is_in_use: bool,
    /// An upper bound on the shard's ticket numbers and fencing tokens.
    last_number: u64,
}

/// Returns true if `earlier` is `None` or a different version from `known`.
pub(super) fn has_changed(earlier: Option<&Arc<AssignmentVersion>>, known: &Arc<AssignmentVersion>) -> bool {
    earlier.is_none_or(|earlier| !Arc::ptr_eq(earlier, known))
}

/// Warns if the server starts in a partition that owns no keys, or if the partition's last prefix has moved away.
fn warn_if_idle(own: &str, earlier: Option<&Assignment>, assignment: &Assignment) {
    // The assignment has no prefixes until it has been read for the first time.
    let is_idle = |assignment: &Assignment| !assignment.prefixes.is_empty() && !assignment.has_keys(own, "");
    if is_idle(assignment) && !earlier.is_some_and(is_idle) {
        tracing::warn!(
            partition = own,
            "this partition owns no keys, so its servers grant no locks; assign it a prefix with `ticketlock move`"
        );
    }
}

/// Logs moves into or out of partition `own` when they start or change target. Also logs when `own` starts to accept
/// requests for a prefix, because an incoming move completed or an outgoing move was cancelled.
fn log_moves(own: &str, earlier: Option<&Assignment>, assignment: &Assignment) {
    for (prefix, owner) in &assignment.prefixes {
        if let Some(target) = &owner.moving_to
            && (owner.partition == own || target == own)
            && earlier.is_none_or(|earlier| earlier.prefixes.get(prefix) != Some(owner))
        {
            tracing::info!(
                prefix,
                from = owner.partition,
                to = target,
                "prefix is being moved between partitions; new lock requests are rejected until the move completes"
            );
        }
    }

    let Some(earlier) = earlier else { return };
    for (prefix, before) in &earlier.prefixes {
        if before.moving_to.is_some()
            && let Some((_, owner)) = assignment.find(prefix)
            && owner.partition == own
            && owner.moving_to.is_none()
        {
            tracing::info!(
                prefix,
                was_cancelled = before.partition == own,
                "this partition now accepts lock requests for the prefix"
            );
        }
    }
}
