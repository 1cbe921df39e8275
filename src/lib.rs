//! The server of Ticketlock, a distributed lock service, as a library.
//!
//! Applications use this crate for [`Embedded`], which runs a server in-process for tests and single-process
//! deployments. The rest of the crate implements the `ticketlock` binary.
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
//! The default `cli` feature only builds the binary. Set `default-features = false` to leave out its dependencies.
//!
//! To take locks from a standalone server, you only need the [`ticketlock_client`] crate.
//!
//! # Server architecture
//!
//! `ticketlock-core` implements the locking rules. This crate adds networking, storage and clocks.
//!
//! `grpc` converts each request to a command, and `http_api` exposes the same calls as JSON. `service` applies the
//! command to the shard that owns its key. A `store` commits the changes before any reply or event is sent.
//! `monitoring` and `telemetry` provide metrics, health checks and logs, `config` defines the configuration, and
//! `launch` assembles a server from these parts. The modules are private; start reading at `src/service/mod.rs`.

mod access;
mod config;
mod embedded;
mod grpc;
mod http_api;
#[doc(hidden)]
pub mod internals;
mod launch;
mod monitoring;
mod service;
mod status;
mod store;
mod sync;
mod system;
mod telemetry;
mod text;

pub use embedded::{Embedded, EmbeddedError};

/// Compiles the Rust examples in these READMEs as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../client-rs/README.md")]
struct ManualExamples;
