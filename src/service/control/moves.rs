//! Migrates freezes and pools when their keys move to another partition (rule P5 of `ticketlock-core`).
//!
//! Freezes and pools are called *definitions*, and the partition whose journal stores them is their *keeper*. The keys'
//! new owner copies the definitions from that journal and records this in the assignment. Only then does the previous
//! keeper delete them.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_core::control::{ActiveFreeze, Freeze, Pool, PoolChange, Scope};
use ticketlock_core::partition::Assignment;
use ticketlock_core::record::NumberedRecord;

use crate::service::Service;
use crate::service::partition::{AnyError, READ_INTERVAL, has_changed};
use crate::status::ApiError;
use crate::store::journal::{AssignmentVersion, DriverError, Partition};
use crate::store::maintenance::MaintenanceTask;
use crate::system::clock::unix_time;

/// The definitions that this partition is importing from other partitions.
#[derive(Default)]
struct Incoming {
    freezes: Vec<Arc<Freeze>>,
    pools: Vec<Arc<Pool>>,
}

impl Service {
    /// Runs a change to a scope's freezes or pools while holding the `definitions` mutex.
    pub(super) async fn change_definitions<T>(
        &self,
        scope: &Scope,
        change: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let _guard = self.shards.context.definitions.lock().await;
        self.require_active()?;
        if let Some(partition) = self.store().info().partition() {
            let announced = announce_definitions(partition).await;
            announced.map_err(|_| ApiError::StoreUnavailable)?;
        }
        self.change_before_move(scope, change).await
    }

    /// Runs a change that must migrate with the scope's keys if they move to another partition. Fails if the keys moved
    /// while the change was running.
    ///
    /// Order: the assignment is read after the commit. If this partition still owns the keys at that point, their next
    /// owner will see the change.
    pub(super) async fn change_before_move<T>(
        &self,
        scope: &Scope,
        change: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let Some(partition) = self.store().info().partition() else {
            return change.await;
        };

        let before = Arc::clone(&partition.known());
        self.check_definitions_present(scope)?;
        if !self.owns_any(scope) {
            return Err(ApiError::PrefixMoving);
        }

        let result = change.await?;

        let after = partition.read().await.map_err(|_| ApiError::StoreUnavailable)?;
        let foreign_prefixes = |version: &AssignmentVersion| {
            let owners = version.assignment.owners(scope);
            let foreign =
                owners.filter(|(_, owner)| owner.partition != partition.name() || owner.definitions_at.is_some());
            Vec::from_iter(foreign.map(|(prefix, _)| prefix.to_owned()))
        };
        if foreign_prefixes(&before) != foreign_prefixes(&after) {
            return Err(ApiError::PrefixMoving);
        }
        Ok(result)
    }

    /// Fails if the scope includes keys that have moved to this partition, but whose definitions have not been copied
    /// yet.
    pub(super) fn check_definitions_present(&self, scope: &Scope) -> Result<(), ApiError> {
        let Some(partition) = self.store().info().partition() else {
            return Ok(());
        };
        let assignment = &partition.known().assignment;
        for (_, owner) in assignment.owners(scope) {
            if owner.partition == partition.name() && owner.definitions_at.is_some() {
                return Err(ApiError::PrefixMoving);
            }
        }
        Ok(())
    }

    /// Returns false if all keys of the scope belong to other partitions.
    pub(super) fn owns_any(&self, scope: &Scope) -> bool {
        let Some(partition) = self.store().info().partition() else {
            return true;
        };
        let assignment = &partition.known().assignment;
        assignment
            .owners(scope)
            .any(|(_, owner)| owner.partition == partition.name())
    }

    /// Background task that copies and deletes definitions whenever the assignment changes, which includes every
    /// takeover.
    pub(in crate::service) async fn follow_definitions(self) {
        let Some(partition) = self.store().info().partition() else {
            return;
        };

        // The latest assignment version for which the copying and deleting has completed.
        let mut settled: Option<Arc<AssignmentVersion>> = None;
        while !self.shards.context.is_closed() {
            let known = Arc::clone(&partition.known());
            let mut result = Ok(());
            if self.require_active().is_ok() && has_changed(settled.as_ref(), &known) {
                result = self.reconcile_definitions(partition, &known).await;
                if result.is_ok() {
                    settled = Some(known);
                }
            }

            let delay = if result.is_ok() {
                READ_INTERVAL / 4
            } else {
                READ_INTERVAL
            };
            self.maintenance().record(MaintenanceTask::DefinitionTransfer, result);
            self.clock().sleep(delay).await;
        }
    }

    /// Reconciles this partition's definitions with a version of the assignment. Copies the definitions of prefixes
    /// that moved here, deletes those that another partition now keeps, and then records in the assignment that the
    /// copies exist.
    async fn reconcile_definitions(
        &self,
        partition: &Partition,
        known: &Arc<AssignmentVersion>,
    ) -> Result<(), AnyError> {
        let own = partition.name();
        let assignment = &known.assignment;
        let own_prefixes = assignment.prefixes.values().filter(|owner| owner.partition == own);
        let sources: BTreeSet<&str> = own_prefixes
            .filter_map(|owner| owner.definitions_at.as_deref())
            .collect();
        let mut incoming = Incoming::default();
        for source in &sources {
            let records = partition.numbered_records_of(source).await?;
            incoming.add(records, source, own, assignment);
        }

        let _guard = self.shards.context.definitions.lock().await;
        let has_freezes = self.shards.get(0).peek(|rules| rules.freezes().len() > 0)?;
        let mut pool_keys = Vec::new();
        for shard in self.shards.iter() {
            shard.peek(|rules| pool_keys.extend(rules.pools().map(|pool| Arc::clone(&pool.key))))?;
        }
        if sources.is_empty() && pool_keys.is_empty() && !has_freezes {
            return Ok(());
        }

        if !assignment.has_definitions {
            // Definitions exist but the flag is unset, so a restore has overwritten the assignment.
            return Ok(announce_definitions(partition).await?);
        }
        // Order: a keeper deletes its definitions only after the assignment changes. If the assignment is still the
        // same, the journals read above still contained them.
        if !Arc::ptr_eq(&partition.read().await?, known) {
            return Err(DriverError::Taken.into());
        }

        let is_kept = |scope: &Scope| assignment.owners(scope).any(|(_, owner)| owner.keeper() == own);
        pool_keys.retain(|key| !is_kept(&Scope::new(Arc::clone(key), true)));
        pool_keys.sort_unstable();
        let removals = pool_keys.into_iter().map(|key| (key, PoolChange::Remove));
        let imports = incoming
            .pools
            .into_iter()
            .map(|pool| (Arc::clone(&pool.key), PoolChange::Import(pool)));
        let changes = removals.chain(imports).map(|(key, change)| async move {
            let shard = self.shards.for_key(&key);
            // Ignore a rejected change: a pool cannot be removed if a restore has left requests for it.
            let changed = shard.change_and_wait(|rules, now, steps| rules.change_pool(&key, change, now, steps));
            changed.await.map(drop)
        });
        futures_util::future::try_join_all(Vec::from_iter(changes)).await?;

        let unix_time = unix_time();
        let now = self.clock().now();
        let edited = self.edit_freezes(|all| {
            all.retain(|active| is_kept(&active.freeze.scope));
            for freeze in incoming.freezes {
                add_moved_freeze(all, ActiveFreeze::new(freeze, unix_time, now));
            }
        });
        edited.await?;

        if !sources.is_empty() {
            let mut next = assignment.clone();
            next.end_definition_transfers(own);
            partition.replace(known, next).await?;
        }
        Ok(())
    }
}

impl Incoming {
    /// Adds the definitions that partition `source` keeps for keys that now belong to `own`. A freeze that also covers
    /// other keys is narrowed to the prefixes that moved.
    fn add(&mut self, records: Vec<NumberedRecord>, source: &str, own: &str, assignment: &Assignment) {
        let moved_prefixes = |scope: &Scope| {
            let owners = assignment.owners(scope);
            let moved = owners.filter(|(_, owner)| owner.partition == own && owner.keeper() == source);
            Vec::from_iter(moved.map(|(prefix, _)| prefix.to_owned()))
        };

        for record in records {
            match record {
                NumberedRecord::Pool(_, pool) => {
                    let scope = Scope::new(Arc::clone(&pool.key), true);
                    if !moved_prefixes(&scope).is_empty() {
                        self.pools.push(pool);
                    }
                }
                NumberedRecord::Freeze(_, record) => {
                    for prefix in moved_prefixes(&record.longest.scope) {
                        let parts = record.freezes().map(|freeze| narrowed(freeze, &prefix));
                        self.freezes.extend(parts);
                    }
                }
                _ => {}
            }
        }
    }
}

/// Returns the part of a freeze that lies under a moved prefix.
fn narrowed(freeze: &Freeze, prefix: &str) -> Arc<Freeze> {
    let mut part = freeze.clone();
    if prefix.len() > part.scope.prefix.len() {
        part.part_of.get_or_insert_with(|| Arc::clone(&freeze.scope.prefix));
        part.scope.prefix = prefix.into();
    }
    Arc::new(part)
}

/// Adds a freeze from another partition. If this partition already has a version of it, keeps whichever expires later.
fn add_moved_freeze(all: &mut Vec<ActiveFreeze>, moved: ActiveFreeze) {
    let is_version = |freeze: &Freeze| freeze.scope == moved.freeze.scope && freeze.is_same_as(&moved.freeze);
    match all.iter_mut().find(|active| is_version(&active.freeze)) {
        Some(present) if present.end > moved.end => {}
        Some(present) => *present = moved,
        None => all.push(moved),
    }
}

/// Records in the assignment that freezes or pools may exist. From then on, the new owner of a prefix copies them
/// before granting locks.
async fn announce_definitions(partition: &Partition) -> Result<(), DriverError> {
    if partition.known().assignment.has_definitions {
        return Ok(());
    }
    let announce = |assignment: &mut Assignment| {
        assignment.has_definitions = true;
        Ok(())
    };
    partition.change(announce).await?
}
