//! Runs the storage test suite on [`MemoryStorage`]. The SQLite example runs it on its own storage.

use std::sync::Arc;

use ticketlock_refcount::{MemoryStorage, ReferenceCount, StorageError, contract};

/// Goal: the memory storage passes the test suite.
#[test]
fn memory_storage_passes_contract() {
    let storage = Arc::new(MemoryStorage::new());
    contract::check_storage(|| Arc::clone(&storage));
}

/// Goal: the test suite rejects a storage that writes without comparing.
#[test]
#[should_panic(expected = "expected a conflict")]
fn contract_rejects_storage_without_comparison() {
    struct NonComparingStorage(MemoryStorage);

    impl ticketlock_refcount::RefCountStorage for NonComparingStorage {
        fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError> {
            self.0.get_ref_count(resource_id)
        }

        fn set_ref_count(&self, id: &str, _: &ReferenceCount, new: &ReferenceCount) -> Result<(), StorageError> {
            let current = self.0.get_ref_count(id)?;
            self.0.set_ref_count(id, &current, new)
        }

        fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
            self.0.delete_ref_count(resource_id, expected)
        }
    }

    let storage = Arc::new(NonComparingStorage(MemoryStorage::new()));
    contract::check_storage(|| Arc::clone(&storage));
}
