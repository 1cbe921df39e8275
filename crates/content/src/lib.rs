//! Writes shared content exactly once across several nodes, with locks and reference counts.
//!
//! Nodes that share a directory often need the same resources, such as the layers of an image. One node writes each
//! resource completely, and the others use the result. A [`Node`] first checks the reference counts, without a request
//! to the lock server, to find out if there is anything to do. If so, it acquires the resource's lock and checks again.
//! Only then does it create a [`Writer`] for the content.
//!
//! ```no_run
//! # fn download(_: &str) -> Vec<Vec<u8>> { Vec::new() }
//! use ticketlock_content::{ClientConfig, Error, Node};
//!
//! async fn pull(digest: &str) -> Result<(), Error> {
//!     let config = ClientConfig::new("http://127.0.0.1:8476", "node-7");
//!     let node = Node::builder(config, "/var/lib/layers").open()?;
//!     let mut writer = node.pull(digest).open().await?;
//!     if writer.is_locked() {
//!         for chunk in download(digest) {
//!             writer.write(&chunk)?;
//!         }
//!         writer.commit().await?;
//!     }
//!     writer.close().await
//! }
//! ```
//!
//! `ticketlock-refcount` contains the rules for reference counts and performs no I/O. `ticketlock-client` provides the
//! lock and does not depend on the content. This crate combines them; the lock server never receives reference counts.
//!
//! Invariants:
//! - Content is published atomically: it is verified, synced to disk, and then renamed to its final path.
//! - Order: a reference is added after the content is visible, and removed before the content is deleted.
//! - A writer that has lost its lock cannot publish content: the next holder removes the older partial file, so the
//!   rename fails.
//! - All operations on a resource use the same lock. Its key contains the kind of the resource, but not the operation.
//!
//! References belong to the id of a node. If several users of one node need the same content, such as images that share
//! a layer, each of them should have its own references: see [`Node::on_behalf_of`].
//!
//! By default, the counts are stored next to the content ([`FileStorage`]), so all nodes that share the directory use
//! the same counts. A node can also have its own counts. Then its counts after the grant do not include the work of
//! other nodes; instead, the node uses the outcome of the previous holder (`Outcome` in `ticketlock-client`) and
//! verifies the content. In this case, [`Node::delete`] only checks the node's own counts, so only delete resources
//! that no other node uses.
//!
//! Nodes without a common directory for counts can keep them in a separate process: see the feature `service`. The lock
//! server has no counts, because it would need rules that depend on the content, and could not keep both consistent.
//!
//! A crash can leave content without a count, which the next pull finds by its digest and counts, or a count without
//! content, which is no reason to skip a pull.
//!
//! Start with [`Node`] for the complete process, [`Writer`] for writing, and [`cluster_lock`] for locks without
//! content.

#![warn(missing_docs)]

mod acquire;
mod cluster;
mod config;
mod counts;
mod digest;
mod directory;
mod error;
mod kind;
mod maintenance;
mod names;
mod node;
mod node_id;
mod partial;
mod permissions;
#[cfg(feature = "service")]
pub mod service;
mod writer;

pub use acquire::WriterBuilder;
pub use cluster::{Cluster, cluster_lock};
pub use config::ClientConfig;
pub use counts::FileStorage;
pub use digest::{Digest, DigestError};
pub use error::Error;
pub use names::{KIND_BYTES_MAX, lock_key};
pub use node::{LockResult, Node, NodeBuilder, Skipped};
pub use ticketlock_client as client;
pub use ticketlock_refcount as refcount;
pub use writer::{Committed, Progress, Writer};

/// The name of [`WriterBuilder`] in version 0.1.
#[deprecated(note = "use `WriterBuilder`")]
pub type Opening = WriterBuilder;

/// Returns an id that no other call in any process returns.
fn random_id() -> [u8; 16] {
    use client::platform::{OsRandom, Random as _};

    let mut id = [0; 16];
    OsRandom.fill(&mut id);
    id
}
