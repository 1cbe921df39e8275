//! Ready-made uses of distributed locks, on a Ticketlock server or directly on Redis, MySQL, PostgreSQL or etcd.
//!
//! | module | use it for |
//! |---|---|
//! | [`locker`] | lock, try to lock, and unlock by key; locks are renewed automatically |
//! | [`provider`] | locks by key and owner that the caller refreshes, and locks for workflows |
//! | [`leased`] | lock objects with states and listeners, and leader election |
//!
//! All of them work on every [`LockStore`]. The configuration selects the store. Each store is a cargo feature:
//!
//! | feature | store |
//! |---|---|
//! | `server` (default) | a Ticketlock server: fair queues, pushed grants, shared locks and permits |
//! | `embedded` | a Ticketlock server inside this process, in memory or in a directory |
//! | `redis`, `mysql`, `postgres`, `etcd` | an existing database |
//!
//! The crate's `README.md` compares them. `DATABASES.md` describes how locks are stored in databases, for programs in other
//! languages.
//!
//! Locks are renewed and released on separate threads, so they are kept while the application blocks its runtime.
//! Listeners run in the runtime in which their object was created. These stores still depend on the application's runtime:
//! a database connection that the application passes in, a custom store without a [`LockStore::runtime`], and an embedded
//! server in a current-thread runtime.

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

/// The name of [`Stores`] in version 0.1.
#[deprecated(note = "use `Stores`")]
pub type Backends = Stores;
