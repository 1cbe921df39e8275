//! The in-memory store. All locks are lost when the process exits.
//!
//! The store still keeps records, because the same process may acquire a shard again, for example after a panic.
//!
//! Each shard's ticket and token counter starts at `unix_seconds * 2^20`. Fencing tokens therefore keep increasing
//! across restarts, provided that the wall clock was not set back and that the shard used fewer than 2^20 numbers per
//! second on average.

use std::sync::Arc;

use ticketlock_core::output::Step;
use ticketlock_core::record::{Change, Extra, ShardExtras, TicketExtras};
use ticketlock_core::sharding::ShardCount;

use super::{AcquiredShard, BoxFuture, CommitCallback, CommitLimits, HistoryQuery, PastTicket, Store, StoreError};
use crate::store::shard_records::{ShardRecords, extra_records, take_ticket_extras};
use crate::sync::Mutex;
use crate::system::clock::unix_seconds;

/// Stores all records in the memory of this process.
pub struct MemoryStore {
    store_id: [u8; 16],
    shards: Vec<Mutex<StoredShard>>,
}

struct StoredShard {
    /// The epoch of the current writer, or 0 if the shard has never been acquired.
    epoch: u64,
    records: ShardRecords<Option<Arc<TicketExtras>>>,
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
        Self {
            store_id,
            shards: (0..shards.get()).map(|_| new_shard()).collect(),
        }
    }

    /// Drains the changes from `steps` and commits them synchronously.
    pub(crate) fn commit_now(&self, shard: u32, epoch: u64, steps: &mut Step) -> Result<(), StoreError> {
        let (changes, extras) = steps.drain_changes();
        self.apply(shard, epoch, changes, extras.as_slice())
    }

    fn apply(
        &self,
        shard: u32,
        epoch: u64,
        changes: impl Iterator<Item = Change>,
        extras: &[(usize, Extra)],
    ) -> Result<(), StoreError> {
        let mut stored = self.shard(shard)?.lock();
        if epoch != stored.epoch {
            return Err(StoreError::Fenced);
        }

        let mut later_extras = extras;
        for (index, change) in changes.enumerate() {
            let own = take_ticket_extras(&mut later_extras, index);
            stored.records.apply(change, own, unix_seconds);
        }

        for record in extra_records(extras) {
            stored.records.apply_extra(record.clone(), None);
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
    fn store_id(&self) -> [u8; 16] {
        self.store_id
    }

    fn name(&self) -> &'static str {
        "memory"
    }

    fn durability(&self) -> &'static str {
        "all locks are lost when the server stops"
    }

    fn is_persistent(&self) -> bool {
        false
    }

    fn limits(&self) -> CommitLimits {
        CommitLimits::UNLIMITED
    }

    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        Box::pin(async move {
            let mut stored = self.shard(shard)?.lock();
            stored.epoch += 1;
            Ok(AcquiredShard {
                epoch: stored.epoch,
                records: stored.records.to_records(),
            })
        })
    }

    fn keeps_definitions(&self) -> bool {
        true
    }

    fn take_extras(&self, shard: u32) -> Option<ShardExtras> {
        let stored = self.shard(shard).ok()?.lock();
        let mut all = ShardExtras::default();
        for (ticket, tag) in stored.records.ticket_tags() {
            if let Some(extras) = tag.as_deref() {
                all.tickets.push((ticket, extras.clone()));
            }
        }
        all.records = stored.records.extras().collect();
        all.causes_of_ends = stored.records.causes_of_ends();
        Some(all)
    }

    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback) {
        self.commit_with_extras(shard, epoch, changes, Vec::new(), callback);
    }

    fn commit_with_extras(
        &self,
        shard: u32,
        epoch: u64,
        changes: Vec<Change>,
        extras: Vec<(usize, Extra)>,
        callback: CommitCallback,
    ) {
        callback.report(self.apply(shard, epoch, changes.into_iter(), &extras));
    }

    fn as_memory(&self) -> Option<&MemoryStore> {
        Some(self)
    }

    fn history_gap(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Option<u64>, StoreError>> {
        let selected = (0..)
            .zip(&self.shards)
            .filter(|(shard, _)| query.includes_shard(*shard));
        let gaps = selected.filter_map(|(_, stored)| stored.lock().records.history_gap());
        Box::pin(std::future::ready(Ok(gaps.max())))
    }

    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Vec<PastTicket>, StoreError>> {
        let mut found = Vec::new();
        for (shard, stored) in (0..).zip(&self.shards) {
            if query.includes_shard(shard) {
                found.extend(stored.lock().records.history(&query));
            }
        }
        let found = query.merge(found);
        Box::pin(std::future::ready(Ok(found)))
    }
}
