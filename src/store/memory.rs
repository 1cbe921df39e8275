//! The in-memory store. All locks are lost when the process exits.
//!
//! The store still keeps records, because the same process may acquire a shard again, for example after a panic.
//!
//! Each shard's ticket and token counter starts at `unix_seconds * 2^20`. Fencing tokens therefore keep increasing
//! across restarts, provided that the wall clock was not set back and that the shard used fewer than 2^20 numbers per
//! second on average.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::Change;
use ticketlock_core::sharding::ShardCount;

use super::{
    AcquiredShard, BoxFuture, Commit, CommitCallback, CommitLimits, HistoryQuery, Store, StoreError, StoreInfo,
    StoreLoad, StoreStatus, StoredAccess, StoredHistory, StoredPause,
};
use crate::store::shard_records::{ShardRecords, put_numbered_last};
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

/// Stores all records in the memory of this process.
pub struct MemoryStore {
    info: StoreInfo,
    shards: Vec<Mutex<StoredShard>>,
}

struct StoredShard {
    /// The epoch of the current writer, or 0 if the shard has never been acquired.
    epoch: u64,
    records: ShardRecords<()>,
}

impl MemoryStore {
    /// Creates an empty store. `unix_seconds` is the current wall-clock time.
    #[must_use]
    pub fn new(store_id: [u8; 16], shards: ShardCount, unix_seconds: u64) -> Self {
        let base = unix_seconds << 20;
        let new_shard = || {
            Mutex::new(StoredShard {
                epoch: 0,
                records: ShardRecords::new(base),
            })
        };
        let info = StoreInfo {
            id: store_id,
            name: "memory",
            is_persistent: false,
            limits: CommitLimits::UNLIMITED,
            keeps_commit_order: true,
            unsynced_lease_max: None,
            lost_lease_max: None,
            role: None,
            failover: None,
            roster: None,
            partition: None,
            settings: Arc::default(),
        };
        Self {
            info,
            shards: (0..shards.get()).map(|_| new_shard()).collect(),
        }
    }

    /// Drains `changes` and commits them synchronously.
    pub(crate) fn commit_now(&self, shard: u32, epoch: u64, changes: &mut Vec<Change>) -> Result<(), StoreError> {
        let mut stored = self.shard(shard)?.lock();
        if epoch != stored.epoch {
            return Err(StoreError::Fenced);
        }

        put_numbered_last(changes);
        for change in changes.drain(..) {
            stored.records.apply(change, (), unix_seconds);
        }
        Ok(())
    }

    fn shard(&self, shard: u32) -> Result<&Mutex<StoredShard>, StoreError> {
        let index = usize::try_from(shard).unwrap_or(usize::MAX);
        self.shards
            .get(index)
            .ok_or_else(|| StoreError::Unavailable(format!("internal error: shard {shard} does not exist")))
    }
}

impl Store for MemoryStore {
    fn info(&self) -> &StoreInfo {
        &self.info
    }

    fn status(&self) -> StoreStatus {
        StoreStatus {
            durability: "all locks are lost when the server stops",
            ..StoreStatus::default()
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        None
    }

    fn load(&self, _unsent: usize) -> StoreLoad {
        StoreLoad::Normal
    }

    fn acquire(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        Box::pin(async move {
            let mut stored = self.shard(shard)?.lock();
            stored.epoch += 1;
            Ok(AcquiredShard {
                epoch: stored.epoch,
                records: stored.records.to_records(|()| Duration::ZERO, |()| Duration::ZERO),
            })
        })
    }

    fn commit(&self, mut commit: Commit, callback: CommitCallback) {
        callback.report(self.commit_now(commit.shard, commit.epoch, &mut commit.changes));
    }

    fn as_memory(&self) -> Option<&MemoryStore> {
        Some(self)
    }

    fn heartbeat(&self) {}

    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<StoredHistory, StoreError>> {
        let selected = (0..)
            .zip(&self.shards)
            .filter(|(shard, _)| query.includes_shard(*shard));
        let history = query.merge(selected.map(|(_, stored)| stored.lock().records.history(&query)));
        Box::pin(ready(Ok(history)))
    }

    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let error = StoreError::Unavailable("the memory store does not support backups".to_owned());
        Box::pin(ready(Err(error)))
    }

    fn set_access(&self, _: StoredAccess) -> BoxFuture<'_, Result<(), StoreError>> {
        let error = StoreError::Unavailable("the memory store does not keep invitations".to_owned());
        Box::pin(ready(Err(error)))
    }

    fn pause(&self) -> Option<StoredPause> {
        None
    }

    fn end_pause(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(ready(Ok(())))
    }

    fn end_doubt(&self) {}

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}
