//! Storage-independent reference counting for resources shared by several nodes.
//!
//! This crate is for applications that manage shared resources themselves or supply their own storage for the counts.
//! `ticketlock-content` combines it with locks and files.
//!
//! A resource's reference count is the number of nodes that reference it. [`RefCountManager`] decides whether an
//! operation is needed and allowed, and afterwards updates the count in a [`RefCountStorage`] that you provide. All
//! counting rules live here, and the lock server keeps no counts. This crate uses no locks, files, sockets, clocks or
//! tasks.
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
//! # Invariants
//!
//! - References are keyed by node ID, so an update that is retried after a crash counts only once.
//! - Every change is a compare-and-set, so processes that share a storage backend never lose each other's updates.
//! - A failed operation does not change the count.
//!
//! See [`RefCountManager`] for reading and updating counts, [`contract`] for what a storage backend must guarantee, and
//! the `rules` module for the counting rules.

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

/// Bound: the maximum length of a resource id in bytes. The minimum is 1.
pub const RESOURCE_ID_BYTES_MAX: usize = 4096;
/// Bound: the maximum length of a node id in bytes. The minimum is 1. The lock server has the same limit for an owner.
pub const NODE_ID_BYTES_MAX: usize = 256;
/// Bound: the maximum number of nodes that hold a reference to one resource.
pub const REFERENCES_MAX: usize = 10_000;
