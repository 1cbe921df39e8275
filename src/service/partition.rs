//! Follows the assignment of keys to partitions, and hands over the prefixes that an operator moves to another one. Copies the runs of
//! the prefixes that it receives.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::job::Run;
use ticketlock_core::partition::{Assignment, PrefixOwner};
use ticketlock_core::record::Extra;

use super::context::error::PREFIX_MOVING;
use super::{Service, ServiceError};
use crate::store::journal::{AssignmentVersion, DriverError, Partition};

/// The interval at which the active server reads the assignment.
pub(super) const READ_INTERVAL: Duration = Duration::from_millis(400);
/// Bound: runs that are copied in one step.
const RUNS_AT_ONCE: usize = 128;

pub(super) type AnyError = Box<dyn std::error::Error + Send + Sync>;

impl Service {
    pub(super) async fn follow_assignment(self) {
        // The versions for which the changes were handled, and the keys of other partitions were searched.
        let (mut handled, mut searched) = (None::<Arc<AssignmentVersion>>, None);
        let mut has_warned = false;
        while let Some(partition) = self.store().partition().filter(|_| !self.shards.context.is_closed()) {
            let is_active = self.check_active().is_ok();
            if is_active {
                let error = self.hand_over_unused(partition).await.err();
                let lasting = error.as_ref().and_then(|it| it.downcast_ref());
                let is_lasting = matches!(lasting, Some(DriverError::Failed(_) | DriverError::Damaged(_)));
                match (error, std::mem::replace(&mut has_warned, is_lasting)) {
                    (Some(error), false) if is_lasting => {
                        tracing::warn!(%error, "the assignment of the partitions cannot be read")
                    }
                    (Some(error), _) => tracing::debug!(%error, "the assignment of the partitions is read again later"),
                    (None, _) => {}
                }
            }
            let known = Arc::clone(&partition.known());
            let (own, assignment) = (partition.name(), &known.assignment);
            let is_new = |earlier: &Option<Arc<_>>| earlier.as_ref().is_none_or(|it| !Arc::ptr_eq(it, &known));
            if is_new(&handled) {
                let is_moved = |prefix: &str| !prefix.is_empty() && !assignment.has_keys(own, prefix);
                // Each shard knows all watches.
                self.shards
                    .get(0)
                    .end_watches(is_moved, &ServiceError::limit(PREFIX_MOVING, 0));
                log_moves(own, handled.as_ref().map(|it| &it.assignment), assignment);
                handled = Some(Arc::clone(&known));
            }
            if is_active && is_new(&searched) && self.end_foreign_locks(partition).await.is_ok() {
                searched = Some(Arc::clone(&known));
            }
            self.clock().sleep(READ_INTERVAL).await;
        }
    }

    /// Runs beside [`follow_assignment`](Self::follow_assignment), because reading another journal can take long.
    pub(super) async fn follow_run_transfers(self) {
        let mut failures = 0_u32;
        while let Some(partition) = self.store().partition().filter(|_| !self.shards.context.is_closed()) {
            match self.copy_runs(partition).await {
                Ok(()) => failures = 0,
                Err(error) => {
                    failures += 1;
                    if failures % 100 == 10 {
                        tracing::warn!(%error, "the runs of a moved prefix cannot be copied, so its jobs with once or sequence wait");
                    }
                }
            }
            self.clock()
                .sleep(READ_INTERVAL / if failures == 0 { 4 } else { 1 })
                .await;
        }
    }

    /// Copies the runs from one earlier owner (P4). Order: a transfer only ends if the assignment has not changed since before its runs were
    /// read, because the prefix may have been there again.
    async fn copy_runs(&self, partition: &Partition) -> Result<(), AnyError> {
        let (known, own) = (Arc::clone(&partition.known()), partition.name());
        let first = known.assignment.run_transfers.iter().find(|it| it.to == own);
        let Some(first) = first.filter(|_| self.check_active().is_ok()) else {
            return Ok(());
        };
        let mut next = known.assignment.clone();
        let ending: BTreeSet<_>;
        (ending, next.run_transfers) = next
            .run_transfers
            .into_iter()
            .partition(|it| it.to == own && it.from == first.from);
        let extras = partition.extras_of(&first.from).await?.into_iter();
        let mut runs = Vec::from_iter(extras.filter_map(|it| match it {
            Extra::PutRun(run) => Some(run),
            _ => None,
        }));
        runs.retain(|run| {
            next.owns(own, &run.spec.key) && ending.iter().any(|it| run.spec.key.starts_with(&it.prefix))
        });
        let shard_of = |run: &Arc<Run>| self.shards().shard_of(&run.spec.key);
        runs.sort_by_cached_key(|run| (shard_of(run), run.token));
        for of_shard in runs.chunk_by(|one, other| shard_of(one) == shard_of(other)) {
            for (runs, first) in of_shard.chunks(RUNS_AT_ONCE).zip(of_shard) {
                let shard = self.shards.for_key(&first.spec.key);
                shard
                    .change_and_wait(|rules, now, steps| rules.import_runs(runs, now, steps))
                    .await?;
            }
        }
        Ok(partition.replace(&known, next).await?)
    }

    /// Warns about locks on the keys of other partitions, which a restore or a replaced assignment can leave. Those with a stream are ended,
    /// because that would keep them. The others are not renewed, and a manual hold applies again if its key is moved here.
    async fn end_foreign_locks(&self, partition: &Partition) -> Result<(), ServiceError> {
        let found = self.read_shards(|_, rules, now| {
            let assignment = &partition.known().assignment;
            let foreign = assignment
                .prefixes
                .iter()
                .filter(|(_, it)| it.partition != partition.name());
            let keys = foreign.flat_map(|(prefix, _)| assignment.keys_in_use(prefix, rules));
            keys.map(|key| rules.get(key, usize::MAX, None, now))
                .collect::<Vec<_>>()
        });
        let views = found.await?.concat();
        let Some(first) = views.first() else { return Ok(()) };
        tracing::warn!(
            keys = views.len(),
            first = &*first.key,
            "this partition has locks on keys that belong to another one, which can grant them again; they are not renewed"
        );
        let (by, message): (Arc<str>, Arc<str>) = ("server".into(), "the key belongs to another partition".into());
        for view in views {
            let texts = || (Arc::clone(&view.key), Arc::clone(&by), Arc::clone(&message));
            // Order: the end of a hold would grant the next ticket.
            for waiter in view.waiters.iter().filter(|it| it.connected && !it.spec.is_manual()) {
                let (key, by, message) = texts();
                self.cancel_ticket(key, waiter.ticket, by, message).await?;
            }
            for holder in view.holders.iter().filter(|it| it.connected && !it.spec.is_manual()) {
                let (key, by, message) = texts();
                self.force_unlock(key, holder.token, by, message, Duration::ZERO)
                    .await?;
            }
        }
        Ok(())
    }

    /// Order: the shards refuse new tickets as soon as the move was read, and are checked after that. The hand-over fails if the assignment
    /// has changed in the meantime, for example because the move was cancelled, or another server has taken over (P2).
    async fn hand_over_unused(&self, partition: &Partition) -> Result<(), AnyError> {
        let read = partition.read().await?;
        let (mut next, mut moved) = (read.assignment.clone(), Vec::new());
        for (prefix, owner) in &read.assignment.prefixes {
            let Some(target) = owner.moving_to.as_ref().filter(|_| owner.partition == partition.name()) else {
                continue;
            };
            let shards =
                self.read_shards(|_, rules, _| (read.assignment.is_in_use(prefix, rules), rules.last_number()));
            // A pair with `true` is greater than all others.
            if let Some((false, last_token)) = shards.await?.into_iter().max() {
                next.hand_over(prefix, last_token);
                moved.push((prefix, target));
            }
        }
        if !moved.is_empty() {
            partition.replace(&read, next).await?;
        }
        for (prefix, target) in moved {
            tracing::info!(
                prefix,
                partition = target,
                "the prefix belongs to another partition now"
            );
        }
        Ok(())
    }
}

/// Logs the moves from and to a partition that have started, have changed their target, or were cancelled.
fn log_moves(own: &str, earlier: Option<&Assignment>, assignment: &Assignment) {
    for (prefix, owner) in &assignment.prefixes {
        if let Some(target) = &owner.moving_to
            && [&owner.partition, target].iter().any(|it| *it == own)
            && earlier.is_none_or(|it| it.prefixes.get(prefix) != Some(owner))
        {
            tracing::info!(
                prefix,
                from = owner.partition,
                to = target,
                "the prefix is being moved, and takes no new locks"
            );
        }
    }
    for (prefix, before) in earlier.iter().flat_map(|it| &it.prefixes) {
        let is_settled = |(_, it): (_, &PrefixOwner)| it.partition == own && it.moving_to.is_none();
        if before.moving_to.is_some() && assignment.find(prefix).is_some_and(is_settled) {
            tracing::info!(
                prefix,
                was_cancelled = before.partition == own,
                "the prefix takes new locks in this partition"
            );
        }
    }
}
