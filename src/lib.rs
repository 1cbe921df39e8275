//! [`Embedded`] runs a Ticketlock server inside of your process, for tests and for applications with one process.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use ticketlock::Embedded;
//!
//! let server = Embedded::memory().await?;
//! let client = server.client().connect().await?;
//! let guard = client.lock("jobs/nightly").await?;
//! assert!(client.try_lock("jobs/nightly").await.is_err());
//! drop(guard);
//! server.stop().await;
//! # Ok(()) }
//! ```
//!
//! To take locks from a separate server, you only need the crate [`ticketlock_client`].
//!
//! # The parts of the server
//!
//! The rules of locks are in `ticketlock-core`; this crate adds network, storage and time.
//!
//! [`grpc`] converts a request to a command, and [`http_api`] offers the same calls with JSON.
//! [`service`] applies the command to the shard of its key. A [`store`] commits the changes, and only then are replies
//! and events sent. [`monitoring`] and [`telemetry`] provide metrics, health checks and logs. Start reading at
//! [`service`]. The settings are in [`config`] and [`limits`].

pub mod access;
pub mod config;
pub mod embedded;
pub mod grpc;
pub mod http_api;
pub mod monitoring;
pub mod service;
pub mod status;
pub mod store;
pub mod sync;
mod system;
pub mod telemetry;
pub mod text;

pub use config::{ServerConfig, limits};
pub use embedded::Embedded;
pub use monitoring as http;
pub use service::Service;
pub use store::Store;
pub use system::process::pid_space;
pub use system::{clock, process, random};

/// Compiles the Rust programs of these pages.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../client-rs/README.md")]
struct ManualExamples;
