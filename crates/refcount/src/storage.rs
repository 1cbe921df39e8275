//! The interface of a storage for reference counts. [`contract::check_storage`](crate::contract::check_storage) tests
//! the requirements that the signatures cannot express; every implementation should run it in its own tests.

use std::sync::Arc;

use crate::ReferenceCount;

/// Stores one record for each resource.
///
/// Both changes are compare-and-set operations by value: if the record is equal to `expected`, it is changed; otherwise
/// the call changes nothing and returns [`StorageError::Conflict`]. An empty record is equivalent to no record, so
/// `expected` is empty if a record is created. Comparing values is sufficient, even if a record was removed and created
/// again in between (ABA), because each new record depends only on the expected one. The names and the number of
/// references are within the limits that this crate defines: [`RefCountManager`](crate::RefCountManager) rejects all
/// others.
///
/// After a call has returned `Ok`, its change is as durable as the storage can make it, and every later `get_ref_count`
/// in any process that shares the storage returns it. Calls may block, so they must not be made from within an
/// asynchronous task.
pub trait RefCountStorage: Send + Sync {
    /// Returns the record of a resource, or an empty record if there is none.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] or [`StorageError::Failed`]. An implementation must not return a record that was never
    /// set.
    fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError>;

    /// Replaces the record if it is equal to `expected`.
    ///
    /// # Errors
    /// [`StorageError::Conflict`] if it is not equal. After [`StorageError::Failed`] the record is either unchanged or
    /// equal to `new`.
    fn set_ref_count(
        &self,
        resource_id: &str,
        expected: &ReferenceCount,
        new: &ReferenceCount,
    ) -> Result<(), StorageError>;

    /// Removes the record if it is equal to `expected`.
    ///
    /// # Errors
    /// [`StorageError::Conflict`] if it is not equal. After [`StorageError::Failed`] the record is either unchanged or
    /// removed.
    fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError>;

    /// Returns the ids of all resources that have a record, in any order. Only maintenance requires this, so the default
    /// implementation returns an error.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] or [`StorageError::Failed`].
    fn resource_ids(&self) -> Result<Vec<String>, StorageError> {
        Err(StorageError::Failed {
            what: "listing resources".to_owned(),
            source: "not supported by this storage backend".into(),
        })
    }
}

/// The error of a failed storage operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The record is not equal to the expected one. Nothing was changed.
    #[error("compare-and-set conflict: the record does not match the expected value")]
    Conflict,
    /// The stored data is damaged: no `set_ref_count` can have written it.
    #[error("{place}: {problem}")]
    Corrupt {
        /// The location of the damaged data, such as a path.
        place: String,
        /// A description of the damage.
        problem: String,
    },
    /// Reading or writing the storage failed.
    #[error("{what}: {source}")]
    Failed {
        /// The operation that failed.
        what: String,
        /// The cause of the failure.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Implements [`RefCountStorage`] for a pointer to a storage.
macro_rules! delegate {
    ($pointer:ty) => {
        impl<S: RefCountStorage + ?Sized> RefCountStorage for $pointer {
            fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError> {
                (**self).get_ref_count(resource_id)
            }

            fn set_ref_count(
                &self,
                resource_id: &str,
                expected: &ReferenceCount,
                new: &ReferenceCount,
            ) -> Result<(), StorageError> {
                (**self).set_ref_count(resource_id, expected, new)
            }

            fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
                (**self).delete_ref_count(resource_id, expected)
            }

            fn resource_ids(&self) -> Result<Vec<String>, StorageError> {
                (**self).resource_ids()
            }
        }
    };
}

delegate!(&S);
delegate!(Box<S>);
delegate!(Arc<S>);
