//! The error type of [`RefCountManager`](crate::RefCountManager).

use crate::rules::Refused;
use crate::storage::StorageError;

/// The error of a failed call of [`RefCountManager`](crate::RefCountManager). No count has changed, except possibly
/// after [`StorageError::Failed`], whose documentation lists the possible states.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A name is empty or too long. The storage was not called.
    #[error("{field}: expected 1 to {limit} bytes, got {length}")]
    Name {
        /// The invalid argument: `resource_id` or `node_id`.
        field: &'static str,
        /// The actual length in bytes.
        length: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The rules do not allow the operation while other references exist.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The resource already has the maximum number of references.
    #[error(
        "the resource already has the maximum of {limit} references; remove the references of nodes that no longer \
         exist"
    )]
    Full {
        /// The maximum number of references to one resource.
        limit: usize,
    },
    /// Concurrent changes of the same record made every attempt of this call fail.
    #[error("gave up after {limit} conflicting updates of the same record; retry the call")]
    Contended {
        /// The number of conflicts after which a call gives up.
        limit: usize,
    },
    /// The storage could not read or change the record.
    #[error("storage: {0}")]
    Storage(#[from] StorageError),
}
