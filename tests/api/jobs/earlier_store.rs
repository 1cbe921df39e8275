//! A store as applications wrote it for earlier releases: it has only the required methods, so it keeps no extras.

use ticketlock::store::{AcquiredShard, BoxFuture, CommitCallback, CommitLimits, MemoryStore, Store, StoreError};
use ticketlock_core::record::Change;

pub struct EarlierStore(pub MemoryStore);

impl Store for EarlierStore {
    fn store_id(&self) -> [u8; 16] {
        self.0.store_id()
    }

    fn name(&self) -> &'static str {
        "earlier"
    }

    fn durability(&self) -> &'static str {
        self.0.durability()
    }

    fn limits(&self) -> CommitLimits {
        self.0.limits()
    }

    fn is_persistent(&self) -> bool {
        self.0.is_persistent()
    }

    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        self.0.acquire_shard(shard)
    }

    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback) {
        self.0.commit(shard, epoch, changes, callback);
    }
}
