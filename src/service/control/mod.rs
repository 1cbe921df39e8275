//! Freezes, pools and promotions (rules F1, F2, M1 to M3 and Q7 of `ticketlock-core`). The first two are *definitions*: they exist without
//! tickets, and follow their keys to other partitions (`moves`).

mod freezes;
mod moves;

use std::sync::Arc;

use ticketlock_core::control::{Member, Notice, PoolChange, PoolRefusal, Promotion, Scope};
use ticketlock_core::output::PoolView;
use ticketlock_core::types::TicketId;

use super::shard::Priority;
use super::{Service, ServiceError};

pub(crate) use freezes::FREEZES_MAX;

/// Bound: pools of a server.
pub(crate) const POOLS_MAX: usize = 10_000;
/// Bound: members of all pools of a server.
pub(crate) const MEMBERS_TOTAL_MAX: usize = 200_000;
/// The number of waiters in the view of a pool.
const POOL_WAITERS: usize = 10;

/// The reason why a definition was not changed.
#[derive(Debug)]
pub(crate) enum ControlError {
    Service(ServiceError),
    Pool(PoolRefusal),
    TooManyFreezes,
    TooManyPools,
}

impl From<ServiceError> for ControlError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

/// The result of [`Service::promote`].
pub(crate) struct Promoted {
    pub promotion: Arc<Promotion>,
    /// True if the ticket was granted the lock at once.
    pub is_held: bool,
}

impl Service {
    /// Promotes a waiting ticket in its queue (Q7). Returns `None` if it does not wait.
    pub(crate) async fn promote(
        &self,
        key: &str,
        ticket: TicketId,
        notice: Notice,
    ) -> Result<Option<Promoted>, ServiceError> {
        let promoted = self.shards.for_key(key).change_and_wait(|rules, now, steps| {
            let promotion = rules.promote(key, ticket, notice, now, steps)?;
            Some(Promoted {
                promotion,
                is_held: !rules.is_waiting(key, ticket),
            })
        });
        promoted.await
    }

    /// Changes the pool of a key. Returns the pool after the change, with the members that `is_wanted` selects.
    pub(crate) async fn change_pool(
        &self,
        key: &Arc<str>,
        change: PoolChange,
        is_wanted: impl Fn(usize, &Member) -> bool,
    ) -> Result<Option<PoolView>, ControlError> {
        let work = async {
            if let Some(names) = change.names() {
                self.check_room_for_pool(key, names.len())?;
            }
            let changed = self.shards.for_key(key).change_and_wait(|rules, now, steps| {
                rules.change_pool(key, change, now, steps)?;
                Ok(rules.pool_view(key, is_wanted, POOL_WAITERS, now))
            });
            changed.await?.map_err(ControlError::Pool)
        };
        self.change_definitions(&Scope::new(Arc::clone(key), true), work).await
    }

    /// Fails if the server has no room for a pool with `size` members at this key. A pool can always shrink, even if a move has
    /// exceeded the limits.
    fn check_room_for_pool(&self, key: &str, size: usize) -> Result<(), ControlError> {
        let present_size = self.shards.for_key(key).peek(|rules| {
            let pool = rules.pool(key)?;
            Some(pool.present_members().count())
        })?;
        if present_size.is_some_and(|present_size| present_size >= size) {
            return Ok(());
        }
        let mut pools = 1;
        let mut members = size;
        for shard in self.shards.iter() {
            shard.peek(|rules| {
                for other in rules.pools().filter(|pool| *pool.key != *key) {
                    pools += 1;
                    members += other.members.len();
                }
            })?;
        }
        if pools > POOLS_MAX || members > MEMBERS_TOTAL_MAX {
            return Err(ControlError::TooManyPools);
        }
        if self.store().is_full() {
            return Err(ServiceError::StoreFull.into());
        }
        Ok(())
    }

    /// Returns a pool with the members that `is_wanted` selects.
    pub(crate) async fn pool(
        &self,
        key: &str,
        is_wanted: impl Fn(usize, &Member) -> bool,
    ) -> Result<Option<PoolView>, ServiceError> {
        self.check_definitions_present(&Scope::new(key, true))?;
        let view = self.read(key, Priority::Normal, |rules, now| {
            rules.pool_view(key, is_wanted, POOL_WAITERS, now)
        });
        let view = view.await?;
        let work = view
            .as_ref()
            .map_or(0, |view| view.members.len() + view.members_total / 64);
        self.pace_reads(work).await;
        Ok(view)
    }

    /// Returns the keys with this prefix that have a pool, in byte order.
    pub(crate) async fn keys_with_pools(&self, prefix: &str) -> Result<Vec<Arc<str>>, ServiceError> {
        self.check_definitions_present(&Scope::new(prefix, false))?;
        let found = self.read_shards(|_, rules, _| {
            let keys = rules.pools().map(|pool| &pool.key);
            Vec::from_iter(keys.filter(|key| key.starts_with(prefix)).cloned())
        });
        let mut keys = found.await?.concat();
        keys.retain(|key| self.owns_any(&Scope::new(Arc::clone(key), true)));
        keys.sort_unstable();
        self.pace_reads(keys.len() / 16).await;
        Ok(keys)
    }
}
