//! Freezes, pools, promotions and corrections (rules F1, F2, M1 to M3, Q7 and R5 of `ticketlock-core`). Freezes and
//! pools are *definitions*: they exist even without tickets, and migrate with their keys to other partitions (see
//! `moves`).

mod freezes;
mod frozen_keys;
mod moves;

use std::sync::Arc;

use ticketlock_core::control::{MEMBERS_MAX, Member, Notice, PoolChange, Scope};
use ticketlock_core::job::{Forget, JobRecord, Run};
use ticketlock_core::output::Promoted;
use ticketlock_core::output::{Availability, PoolView};
use ticketlock_core::types::TicketId;

use super::Service;
use super::prefix_set::PrefixSet;
use super::shard::Priority;
use crate::status::{ApiError, ErrorReason};

pub(crate) use freezes::{FreezeChoice, IfLonger};
pub(crate) use frozen_keys::FrozenKeys;

/// Bound: pools per server.
const POOLS_MAX: usize = 10_000;
/// Bound: total members across a server's pools.
const MEMBERS_TOTAL_MAX: usize = 200_000;
/// Each identity's guaranteed quota, which applies even once the server-wide limits are reached: this many freezes, and
/// this many pools with [`MEMBERS_MAX`] members in total.
const DEFINITIONS_ASSURED: usize = 10;
/// The maximum number of waiters listed in a pool view.
const POOL_WAITERS: usize = 10;

pub(crate) struct Forgotten {
    /// The corrected run, or `None` if the key has no matching successful run.
    pub corrected: Option<Arc<Run>>,
    pub record: JobRecord,
}

/// A count of pools and their members, for quota checks.
#[derive(Clone, Copy)]
struct PoolUsage {
    pools: usize,
    members: usize,
}

impl PoolUsage {
    fn add(&mut self, members: usize) {
        self.pools += 1;
        self.members += members;
    }
}

impl Service {
    /// Promotes a waiter (Q7). If `skips_overtaken` is set, also removes the waiters that it overtakes. Returns `None`
    /// if the ticket is not waiting.
    pub(crate) async fn promote(
        &self,
        key: &str,
        ticket: TicketId,
        notice: Notice,
        skips_overtaken: bool,
    ) -> Result<Option<Promoted>, ApiError> {
        let shard = self.shards.for_key(key);
        let promoted =
            shard.change_and_wait(|rules, now, steps| rules.promote(key, ticket, notice, skips_overtaken, now, steps));
        promoted.await
    }

    /// Corrects a key's successful runs (R5). After a move, fails with `PrefixMoving` until this partition has copied
    /// all of the key's runs.
    pub(crate) async fn forget(&self, key: &str, what: &Forget, notice: Notice) -> Result<Forgotten, ApiError> {
        let work = async {
            if self.lacks_runs(key) {
                return Err(ApiError::PrefixMoving);
            }
            let forgotten = self.shards.for_key(key).change_and_wait(|rules, now, steps| Forgotten {
                corrected: rules.forget(key, what, notice, now, steps),
                record: rules.jobs().summary(key),
            });
            forgotten.await
        };
        self.require_active()?;
        self.change_before_move(&Scope::new(key, true), work).await
    }

    /// Returns true if both notices come from the same identity, which is the operator's name up to the first `/`.
    /// Without an access file, all operators count as one identity.
    fn has_same_identity(&self, one: &Notice, other: &Notice) -> bool {
        self.config().access.is_none() || one.by.split('/').next() == other.by.split('/').next()
    }

    /// Returns true if two operator names stand for the same operator. A name starts with `IDENTITY/` unless it arrived
    /// on the admin socket, so a name with an identity also matches the same name without it.
    pub(super) fn is_same_operator(&self, one: &str, other: &str) -> bool {
        let adds_identity = |long: &str, short: &str| long.split_once('/').is_some_and(|(_, name)| name == short);
        one == other || (self.config().access.is_some() && (adds_identity(one, other) || adds_identity(other, one)))
    }

    /// Changes the pool of a key. Returns the pool after the change, with the members that `is_wanted` selects. Fails if
    /// `expected_version` is set and the pool has another version.
    pub(crate) async fn change_pool(
        &self,
        key: &Arc<str>,
        change: PoolChange,
        expected_version: Option<u64>,
        is_wanted: impl Fn(usize, &Member) -> bool,
    ) -> Result<Option<PoolView>, ApiError> {
        let work = async {
            match &change {
                PoolChange::Members(names, notice) => self.check_room_for_pool(key, names.len(), notice)?,
                PoolChange::Capacity(size, notice) => self.check_room_for_pool(key, *size as usize, notice)?,
                _ => {}
            }
            let changed = self.shards.for_key(key).change_and_wait(|rules, now, steps| {
                check_pool_version(expected_version, rules.pool_version(key))?;
                rules.change_pool(key, change, now, steps).map_err(ApiError::Pool)?;
                Ok(rules.pool_view(key, is_wanted, POOL_WAITERS, now))
            });
            changed.await?
        };
        self.change_definitions(&Scope::new(Arc::clone(key), true), work).await
    }

    /// Fails if a pool with `size` members at this key would exceed the server's limits. Shrinking a pool is always
    /// allowed, even if a prefix move has pushed the server over the limits.
    fn check_room_for_pool(&self, key: &str, size: usize, notice: &Notice) -> Result<(), ApiError> {
        let present_size = self.shards.for_key(key).peek(|rules| {
            let pool = rules.pool(key)?;
            Some(pool.present_members().count())
        })?;
        if present_size.is_some_and(|present_size| present_size >= size) {
            return Ok(());
        }

        let mut all = PoolUsage {
            pools: 1,
            members: size,
        };
        let mut own = all;
        for shard in self.shards.iter() {
            shard.peek(|rules| {
                for other in rules.pools().filter(|pool| *pool.key != *key) {
                    all.add(other.members.len());
                    if self.has_same_identity(&other.notice, notice) {
                        own.add(other.members.len());
                    }
                }
            })?;
        }

        let has_room = all.pools <= POOLS_MAX && all.members <= MEMBERS_TOTAL_MAX;
        let is_within_quota = own.pools <= DEFINITIONS_ASSURED && own.members <= MEMBERS_MAX;
        if !has_room && !is_within_quota {
            let message = format!(
                "too many pools or members: the limit is {POOLS_MAX} pools and {MEMBERS_TOTAL_MAX} members in total, \
                 and you would exceed your guaranteed quota of {DEFINITIONS_ASSURED} pools or {MEMBERS_MAX} members; \
                 remove or shrink some pools"
            );
            return Err(ApiError::new(ErrorReason::TooManyDefinitions, message));
        }
        if self.store().status().is_full {
            return Err(ApiError::StoreFull);
        }
        Ok(())
    }

    /// Returns a pool with the members that `is_wanted` selects.
    pub(crate) async fn pool(
        &self,
        key: &str,
        is_wanted: impl Fn(usize, &Member) -> bool,
    ) -> Result<Option<PoolView>, ApiError> {
        self.check_definitions_present(&Scope::new(key, true))?;
        let view = self.read(key, Priority::Normal, |rules, now| {
            let mut view = rules.pool_view(key, is_wanted, POOL_WAITERS, now)?;
            view.key.availability = self.shards.context.availability(key, view.key.availability);
            if view.key.availability != Availability::Free {
                view.available = 0;
            }
            Some(view)
        });
        let view = view.await?;
        let work = view.as_ref().map_or(0, |view| {
            // A member without a holder is little more than its name.
            let holders = view.members.iter().filter(|member| member.holder.is_some()).count();
            1 + holders + view.members.len() / 16 + view.members_total / 64
        });
        self.pace_reads(work).await;
        Ok(view)
    }

    /// Returns the keys under `prefixes` that have a pool, in byte order.
    pub(crate) async fn keys_with_pools(&self, prefixes: &PrefixSet) -> Result<Vec<Arc<str>>, ApiError> {
        for scope in prefixes.scopes() {
            self.check_definitions_present(&scope)?;
        }
        let found = self.read_shards(|_, rules, _| {
            let keys = rules.pools().map(|pool| &pool.key);
            Vec::from_iter(keys.filter(|key| prefixes.contains(key)).cloned())
        });
        let mut keys = found.await?.concat();
        keys.retain(|key| self.owns_key(key));
        keys.sort_unstable();
        self.pace_reads(keys.len() / 16).await;
        Ok(keys)
    }
}

/// Fails unless a pool has the version that a conditional change expects. A key without a pool has version 0.
fn check_pool_version(expected: Option<u64>, present: u64) -> Result<(), ApiError> {
    let message = match expected {
        None => return Ok(()),
        Some(version) if version == present => return Ok(()),
        Some(0) => "the key already has a pool, which was left as it is; edit that pool instead",
        Some(_) => "the pool has changed since you read it, and was left as it is; review it and try again",
    };
    Err(ApiError::new(ErrorReason::PoolChanged, message))
}
