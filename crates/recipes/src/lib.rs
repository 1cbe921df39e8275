//! High-level distributed locks and leader election, backed by a Ticketlock server or directly by Redis, MySQL,
//! PostgreSQL or etcd.
//!
//! This crate is for applications that want the same locking API on any of these backends.
//!
//! | Module | Provides |
//! |---|---|
//! | [`locker`] | lock, try-lock and unlock by key, with automatic lease renewal |
//! | [`provider`] | locks by key and owner that the caller renews, and workflow locks |
//! | [`leased`] | lock objects with states and listeners, and leader election |
//!
//! Every module works with every [`LockStore`]. Enable a store with its Cargo feature, and select it in the
//! configuration:
//!
//! | Feature | Store |
//! |---|---|
//! | `server` (default) | a Ticketlock server: FIFO queues, no polling, shared locks and semaphores |
//! | `embedded` | an in-process Ticketlock server, in memory or persisted to a directory |
//! | `redis`, `mysql`, `postgres`, `etcd` | an existing database |
//!
//! The crate's `README.md` compares the stores. `DATABASES.md` documents how locks are stored in each database, so that
//! applications in other languages can interoperate.
//!
//! Listeners run on the runtime in which their lock object was created. Locks are renewed and released on background
//! threads, so blocking your runtime does not lose them. The exceptions, which do depend on your runtime, are:
//!
//! - a database connection that you pass in;
//! - a custom store without a [`LockStore::runtime`];
//! - an embedded server on a current-thread runtime.

#![warn(missing_docs)]

mod attempts;
mod clock;
mod config_error;
#[cfg(feature = "serde")]
mod config_files;
#[cfg(feature = "serde")]
pub mod format;
mod guard;
pub mod leased;
mod lock_config;
mod lock_provider;
pub mod locker;
mod locker_config;
mod locks;
mod log;
pub mod provider;
mod request;
mod store;
mod stores;
mod stores_config;
mod workflow;

pub use async_trait::async_trait;
pub use clock::now;
pub use config_error::ConfigError;
pub use guard::{LockGuard, Released};
pub use request::{AcquireRequest, Mode, OnPosition};
pub use store::{Acquired, Grant, Hold, Holder, LockStore, StoreError};
pub use stores::*;
pub use stores_config::{EtcdConfig, RedisConfig, Secret, SqlConfig, StoresConfig, TlsConfig};
