//! Reference counts as a separate service, for nodes that do not share a directory for counts. Requires the
//! feature `service`.
//!
//! [`serve`] makes any storage of counts available to other processes, usually a [`FileStorage`](crate::FileStorage).
//! [`RemoteStorage`] is the client: a storage that a node uses with
//! [`NodeBuilder::counts`](crate::NodeBuilder::counts). The service stores records and makes no decisions; the nodes
//! apply the rules. It is independent of locks and of the lock server, but can run on the same machine. It has no
//! authentication, so only the nodes should be able to reach its port. While it is unavailable, nodes neither download nor
//! delete anything.
//!
//! ```no_run
//! # async fn f() -> Result<(), Box<dyn std::error::Error>> {
//! use ticketlock_content::{ClientConfig, FileStorage, Node, service};
//!
//! // In one process:
//! let listener = tokio::net::TcpListener::bind("10.0.0.7:8478").await?;
//! service::serve(FileStorage::open("/var/lib/counts")?, listener, std::future::pending()).await?;
//!
//! // On each node:
//! let config = ClientConfig::new("http://10.0.0.7:8476", "node-7");
//! let counts = service::RemoteStorage::new("http://10.0.0.7:8478")?;
//! let node = Node::builder(config, "/var/lib/layers").counts(counts).open()?;
//! # Ok(()) }
//! ```
//!
//! Invariants:
//! - A confirmed change is as durable as the underlying storage makes it. The service itself has no state.
//! - The service rejects names and numbers over the limits of `ticketlock-refcount` before it calls the storage.

mod remote;
mod serve;

pub use remote::RemoteStorage;
pub use serve::serve;

/// The generated code: messages, the client, and the trait for the server. The `.proto` file in `proto/` is the
/// reference documentation.
#[expect(
    unused_qualifications,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]
pub mod v1 {
    include!("../../generated/ticketlock.refcount.v1.rs");
}

/// Bound: the maximum size of a message in bytes. A message with two records of the maximum size is smaller.
const MESSAGE_BYTES_MAX: usize = 6 * 1024 * 1024;

/// The error if the service cannot run, or if a [`RemoteStorage`] cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// The URL of the service is invalid.
    #[error("url: expected http://HOST:PORT, got {url:?}")]
    Url {
        /// The value that is not a valid URL.
        url: String,
    },
    /// The thread for calls, or its tokio runtime, could not be created.
    #[error("failed to start the client thread for the reference count service: {0}")]
    Thread(std::io::Error),
    /// The server failed while it was running.
    #[error("reference count service failed: {0}")]
    Serve(tonic::transport::Error),
}
