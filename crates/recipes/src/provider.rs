//! Locks by key and owner, with a lease that the caller refreshes: [`LockProvider`]. Workflow locks are built on it.
//!
//! These locks are not renewed automatically: they end by [`unlock`](LockProvider::unlock) or expire. Calls with the same key and
//! owner refer to the same lock, even from different processes. On a Ticketlock server and in etcd, a call with retries waits
//! in the queue once, for the total time of the retries.
//!
//! ```no_run
//! # async fn f() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use ticketlock_recipes::BackendType;
//! use ticketlock_recipes::provider::{LockConfig, LockProviderFactory};
//!
//! let config = LockConfig { provider: BackendType::Remote, ..LockConfig::default() };
//! let locks = LockProviderFactory::default().create_lock_provider(&config).await?;
//! locks.lock(config.options("order:123", "worker-7")).await?;
//! // … during long work: …
//! locks.refresh_lock("order:123", "worker-7", Duration::from_secs(300)).await?;
//! locks.unlock("order:123", "worker-7").await?;
//! # Ok(()) }
//! ```

pub use crate::lock_config::{LockConfig, LockManager, LockProviderFactory};
pub use crate::lock_provider::{LockProvider, ProviderError, ProviderLockOptions, StoreLockProvider};
pub use crate::workflow::{WorkflowLockHandle, WorkflowLockProvider};
