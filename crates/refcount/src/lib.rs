//! Reference counting rules for resources that several nodes share, without I/O.
//!
//! Nodes hold references to a resource; the reference count is the number of these nodes. [`RefCountManager`] decides
//! if an operation is necessary and if it is allowed, and updates the count afterwards. It stores the counts in a
//! [`RefCountStorage`] that the application provides. All rules for reference counts are in this crate: the lock server
//! has no reference counts, and this crate uses no locks, files, sockets, clocks or tasks.
//!
//! ```
//! use ticketlock_refcount::{MemoryStorage, Operation, OperationResult, RefCountManager};
//!
//! # fn main() -> Result<(), ticketlock_refcount::Error> {
//! let counts = RefCountManager::new(MemoryStorage::new());
//! assert_eq!(counts.should_skip_operation(Operation::Pull, "layer-1")?, None);
//! // … the layer is pulled here, under a lock …
//! counts.update_ref_count(Operation::Pull, "layer-1", "node-a", OperationResult::Success)?;
//! let skip = counts.should_skip_operation(Operation::Pull, "layer-1")?;
//! assert_eq!(skip.map(|it| it.to_string()), Some("already referenced by 1 node".to_owned()));
//! # Ok(()) }
//! ```
//!
//! Invariants:
//! - A reference is identified by the id of the node that holds it, so an update that is repeated after a crash counts
//!   once.
//! - Every change is a compare-and-set, so processes that share a storage never lose each other's updates.
//! - A failed operation does not change the count.
//!
//! Start with `rules` for the rules, [`RefCountManager`] for reading and updating counts, and [`contract`] for the
//! requirements on a storage.

#![warn(missing_docs)]

pub mod contract;
mod count;
mod counts;
mod error;
mod memory;
mod rules;
mod storage;

pub use count::ReferenceCount;
pub use counts::RefCountManager;
pub use error::Error;
pub use memory::MemoryStorage;
pub use rules::{Operation, OperationResult, Refused, SkipReason};
pub use storage::{RefCountStorage, StorageError};

/// The name of [`OperationResult`] in version 0.1.
#[deprecated(note = "use `OperationResult`")]
pub type Ended = OperationResult;

/// Bound: the maximum length of a resource id in bytes. The minimum is 1.
pub const RESOURCE_ID_BYTES_MAX: usize = 4096;
/// Bound: the maximum length of a node id in bytes. The minimum is 1. The lock server has the same limit for an owner.
pub const NODE_ID_BYTES_MAX: usize = 256;
/// Bound: the maximum number of nodes that hold a reference to one resource.
pub const REFERENCES_MAX: usize = 10_000;
