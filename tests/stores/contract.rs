//! Goal: the stores that need no database server pass the tests that all stores must pass.

use std::cell::RefCell;
use std::sync::Arc;

use test_support::faulty_store::{Faults, FaultyStore};
use test_support::store_contract::{acquire, check_store};
use ticketlock::internals::service::{Clock, IdSource};
use ticketlock::internals::store::{MemoryStore, Store, StoreError, file};
use ticketlock_core::record::NumberedRecord;
use ticketlock_core::sharding::ShardCount;

fn new_memory_store() -> MemoryStore {
    MemoryStore::new([1; 16], ShardCount::new(4).expect("a power of two"), 1_000)
}

#[tokio::test]
async fn memory_store_passes_contract() {
    check_store(async || new_memory_store()).await;
}

#[tokio::test]
async fn file_store_passes_contract() {
    let dirs = RefCell::new(Vec::new());
    let open = async || {
        let dir = tempfile::tempdir().expect("a directory");
        let shards = ShardCount::new(4).expect("a power of two");
        let store = file::open(dir.path(), shards, None, Clock::new(), &IdSource::system()).await;
        let store = store.expect("opened");
        dirs.borrow_mut().push(dir);
        store
    };
    check_store(open).await;
}

/// Without faults, the faulty store behaves like the wrapped store.
#[tokio::test]
async fn faulty_store_without_faults_passes_contract() {
    check_store(async || FaultyStore::new(new_memory_store(), Faults::default())).await;
}

/// A store may report the results of commits asynchronously.
#[tokio::test]
async fn faulty_store_with_late_results_passes_contract() {
    let faults = Faults::default();
    faults.defer_results();
    check_store(async || FaultyStore::new(new_memory_store(), faults.clone())).await;
}

async fn check_store_that_drops(is_dropped: fn(&NumberedRecord) -> bool) {
    let faults = Faults::default();
    faults.drop_records(is_dropped);
    check_store(async || FaultyStore::new(new_memory_store(), faults.clone())).await;
}

#[tokio::test]
#[should_panic(expected = "the store must keep each record")]
async fn a_store_that_drops_a_freeze_fails_the_contract() {
    check_store_that_drops(|record| matches!(record, NumberedRecord::Freeze(..))).await;
}

#[tokio::test]
#[should_panic(expected = "the store must keep each record")]
async fn a_store_that_drops_a_pool_fails_the_contract() {
    check_store_that_drops(|record| matches!(record, NumberedRecord::Pool(..))).await;
}

#[tokio::test]
#[should_panic(expected = "the store must keep each record")]
async fn a_store_that_drops_a_run_fails_the_contract() {
    check_store_that_drops(|record| matches!(record, NumberedRecord::Run(..))).await;
}

/// The counter starts at `unix_seconds * 2^20`, so that a later process assigns greater numbers.
#[tokio::test]
async fn memory_store_counts_from_the_wall_clock() {
    let (_, records) = acquire(&new_memory_store(), 0).await;
    assert_eq!(records.base, 1_000 << 20);
    assert_eq!(records.mark, records.base);
}

#[tokio::test]
async fn memory_store_refuses_unknown_shards() {
    let store: Arc<dyn Store> = Arc::new(new_memory_store());
    assert!(matches!(store.acquire(4).await, Err(StoreError::Unavailable(_))));
}
