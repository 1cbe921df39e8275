//! The Ticketlock server as a library. The rules of locks are in `ticketlock-core`; this crate adds network, storage
//! and time.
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
