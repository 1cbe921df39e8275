//! Lets freezes and pools follow their keys to another partition (rule P5 of `ticketlock-core`).
//!
//! The new owner copies them from the journal of their keeper, and records that in the assignment. Only then does the keeper delete them.

use std::collections::BTreeSet;
use std::sync::Arc;

use ticketlock_core::control::{ActiveFreeze, Freeze, Pool, PoolChange, Scope};
use ticketlock_core::partition::Assignment;
use ticketlock_core::record::Extra;

use super::ControlError;
use crate::service::context::error::PREFIX_MOVING;
use crate::service::partition::{AnyError, READ_INTERVAL};
use crate::service::{Service, ServiceError};
use crate::store::journal::{AssignmentVersion, DriverError, Partition};
use crate::system::clock::unix_time;

/// What a partition copies from others.
#[derive(Default)]
struct Incoming {
    freezes: Vec<Arc<Freeze>>,
    pools: Vec<Arc<Pool>>,
}

impl Service {
    /// Runs a change of the definitions of a scope, while no other one runs.
    ///
    /// Order: the assignment is read after the commit. If the keys are still here then, their next owner will find the change.
    pub(super) async fn change_definitions<T>(
        &self,
        scope: &Scope,
        change: impl Future<Output = Result<T, ControlError>>,
    ) -> Result<T, ControlError> {
        let _turn = self.shards.context.definitions.lock().await;
        self.check_active()?;
        let Some(partition) = self.store().partition() else {
            return change.await;
        };
        let unavailable = |_| ServiceError::StoreUnavailable;
        announce_definitions(partition).await.map_err(unavailable)?;
        let (own, before) = (partition.name(), Arc::clone(&partition.known()));
        self.check_definitions_present(scope)?;
        if !self.owns_any(scope) {
            return Err(moving().into());
        }
        let result = change.await?;
        let after = partition.read().await.map_err(unavailable)?;
        let foreign_prefixes = |version: &AssignmentVersion| {
            let owners = version.assignment.owners(scope);
            let foreign = owners.filter(|(_, it)| it.partition != own || it.definitions_at.is_some());
            Vec::from_iter(foreign.map(|it| it.0.to_owned()))
        };
        if foreign_prefixes(&before) != foreign_prefixes(&after) {
            return Err(moving().into());
        }
        Ok(result)
    }

    /// Fails while this partition owns keys in the scope whose definitions it has not copied yet.
    pub(super) fn check_definitions_present(&self, scope: &Scope) -> Result<(), ServiceError> {
        let Some(partition) = self.store().partition() else {
            return Ok(());
        };
        let assignment = &partition.known().assignment;
        let mut own = assignment
            .owners(scope)
            .filter(|(_, it)| it.partition == partition.name());
        own.all(|(_, it)| it.definitions_at.is_none())
            .then_some(())
            .ok_or_else(moving)
    }

    /// Returns false if all keys of the scope belong to other partitions.
    pub(super) fn owns_any(&self, scope: &Scope) -> bool {
        self.store().partition().is_none_or(|partition| {
            let assignment = &partition.known().assignment;
            assignment.owners(scope).any(|(_, it)| it.partition == partition.name())
        })
    }

    /// Copies and deletes definitions after each change of the assignment, which includes each take-over.
    pub(in crate::service) async fn follow_definitions(self) {
        let (mut settled, mut failures) = (None::<Arc<AssignmentVersion>>, 0_u32);
        while let Some(partition) = self.store().partition().filter(|_| !self.shards.context.is_closed()) {
            let known = Arc::clone(&partition.known());
            if self.check_active().is_ok() && settled.as_ref().is_none_or(|it| !Arc::ptr_eq(it, &known)) {
                match self.settle_definitions(partition, &known).await {
                    Ok(()) => (settled, failures) = (Some(known), 0),
                    Err(error) => {
                        failures += 1;
                        if failures % 100 == 20 {
                            tracing::warn!(%error, "freezes and pools cannot be copied, so a moved prefix may take no locks");
                        }
                    }
                }
            }
            self.clock()
                .sleep(READ_INTERVAL / if failures == 0 { 4 } else { 1 })
                .await;
        }
    }

    async fn settle_definitions(&self, partition: &Partition, known: &Arc<AssignmentVersion>) -> Result<(), AnyError> {
        let (own, assignment) = (partition.name(), &known.assignment);
        let awaited = assignment.prefixes.values().filter(|it| it.partition == own);
        let sources = BTreeSet::from_iter(awaited.filter_map(|it| it.definitions_at.as_deref()));
        let mut incoming = Incoming::default();
        for source in &sources {
            incoming.add(partition.extras_of(source).await?, source, own, assignment);
        }
        let _turn = self.shards.context.definitions.lock().await;
        let (mut pools, has_freezes) = (Vec::new(), self.shards.get(0).peek(|it| it.freezes().len() > 0)?);
        for shard in self.shards.iter() {
            shard.peek(|rules| pools.extend(rules.pools().map(|it| Arc::clone(&it.key))))?;
        }
        if sources.is_empty() && pools.is_empty() && !has_freezes {
            return Ok(());
        } else if !assignment.has_definitions {
            // A restore or an earlier version has replaced the assignment.
            return Ok(announce_definitions(partition).await?);
        }
        // Order: a keeper deletes its definitions after the assignment has changed, so the journals that were read still had them.
        if !Arc::ptr_eq(&partition.read().await?, known) {
            return Err(DriverError::Taken.into());
        }
        let is_kept = |scope: &Scope| assignment.owners(scope).any(|(_, it)| it.keeper() == own);
        pools.retain(|key| !is_kept(&Scope::new(Arc::clone(key), true)));
        pools.sort_unstable();
        let removals = pools.into_iter().map(|key| (key, PoolChange::Remove));
        let imports = incoming
            .pools
            .into_iter()
            .map(|it| (Arc::clone(&it.key), PoolChange::Import(it)));
        let changes = removals.chain(imports).map(|(key, change)| async move {
            let shard = self.shards.for_key(&key);
            // A pool stays if a restore has left requests for it.
            let changed = shard.change_and_wait(|rules, now, steps| rules.change_pool(&key, change, now, steps));
            changed.await.map(drop)
        });
        futures_util::future::try_join_all(Vec::from_iter(changes)).await?;
        let (unix_time, now) = (unix_time(), self.clock().now());
        let edited = self.edit_freezes(|all| {
            all.retain(|it| is_kept(&it.freeze.scope));
            all.extend(
                incoming
                    .freezes
                    .into_iter()
                    .map(|it| ActiveFreeze::new(it, unix_time, now)),
            );
            // Of two freezes of the same scope, the one that ends later stays.
            all.sort_by_key(|it| it.end);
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
    /// Adds the definitions that `source` keeps for the keys of `own`. A freeze of further keys is limited to the prefixes that have moved.
    fn add(&mut self, extras: Vec<Extra>, source: &str, own: &str, assignment: &Assignment) {
        let moved = |scope: &Scope| {
            let owners = assignment.owners(scope);
            let moved = owners.filter(|(_, it)| it.partition == own && it.keeper() == source);
            Vec::from_iter(moved.map(|it| it.0.to_owned()))
        };
        for extra in extras {
            match extra {
                Extra::PutPool(_, pool) if !moved(&Scope::new(Arc::clone(&pool.key), true)).is_empty() => {
                    self.pools.push(pool);
                }
                Extra::PutFreeze(_, freeze) => {
                    for prefix in moved(&freeze.scope) {
                        let mut copy = Freeze::clone(&freeze);
                        if prefix.len() > copy.scope.prefix.len() {
                            copy.scope.prefix = prefix.into();
                        }
                        self.freezes.push(Arc::new(copy));
                    }
                }
                _ => {}
            }
        }
    }
}

/// Makes all further moves wait for the definitions.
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

fn moving() -> ServiceError {
    ServiceError::limit(PREFIX_MOVING, 0)
}
