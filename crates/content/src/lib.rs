//! Writes shared content exactly once across several nodes, with locks and reference counts.
//!
//! This crate is for applications whose nodes share a directory and need the same resources, such as container image
//! layers. One node writes each resource, and the others reuse it. A [`Node`] uses double-checked locking: it first
//! checks the reference counts without contacting the lock server. If there is work to do, it acquires the resource's
//! lock, checks again, and only then creates a [`Writer`].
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
//! Start with [`Node`] for the full workflow, [`Writer`] for writing, and [`cluster_lock`] for locks without content.
//!
//! # Invariants
//!
//! - Content is published atomically: it is verified, fsynced, and then renamed to its final path.
//! - A reference is added after the content becomes visible, and removed before the content is deleted.
//! - A writer that has lost its lock cannot publish: the next holder removes the stale partial file, so the rename
//!   fails.
//! - All operations on a resource use the same lock. Its key includes the resource kind, but not the operation.
//!
//! A crash can leave content without a reference count. The next pull finds it by digest and counts it. A crash can
//! also leave a count without content, in which case the pull is not skipped.
//!
//! # Reference counts
//!
//! This crate combines the counting rules of `ticketlock-refcount`, which does no I/O, with the locks of
//! `ticketlock-client`. The lock server never sees the counts: it would need content-specific rules, and could not keep
//! counts and content consistent.
//!
//! References belong to a node ID. If several consumers on one node need the same content, such as images that share a
//! layer, give each its own references with [`Node::on_behalf_of`].
//!
//! Counts can be stored in three places:
//!
//! - Next to the content ([`FileStorage`], the default). All nodes that share the directory see the same counts.
//! - In a separate process (the `service` feature), for nodes without a shared directory for counts.
//! - Privately on each node. The counts then do not reflect other nodes' work, so after acquiring the lock, the node
//!   uses the previous holder's outcome (`Outcome` in `ticketlock-client`) and verifies the content. [`Node::delete`]
//!   checks only the node's own counts, so delete only resources that no other node uses.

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

/// Returns an id that no other call in any process returns.
fn random_id() -> [u8; 16] {
    use client::platform::{OsRandom, Random as _};

    let mut id = [0; 16];
    OsRandom.fill(&mut id);
    id
}
