//! The configuration of a [`LockProvider`], and the types that create providers from it.

use std::sync::Arc;
use std::time::Duration;

use crate::config_error::ConfigError;
use crate::lock_provider::{LockProvider, ProviderError, ProviderLockOptions, StoreLockProvider};
use crate::locker_config::check_ttl;
use crate::stores::{BackendType, Stores};
use crate::stores_config::StoresConfig;
use crate::workflow::WorkflowLockProvider;

/// The configuration of a [`LockProvider`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(from = "crate::config_files::ProviderFile"))]
pub struct LockConfig {
    /// The type of the store. Default: `mysql`; `remote` for a file that has `endpoints` and no section of a database.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::name"))]
    pub provider: BackendType,
    /// The duration of a lease, unless a request sets its own. Default: 5 minutes.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::duration"))]
    pub default_ttl: Duration,
    /// The number of retries in the options that [`LockConfig::options`] returns. Default: 3.
    pub default_retry_count: u32,
    /// The pause between these attempts. Default: 1 s.
    #[cfg_attr(feature = "serde", serde(with = "crate::format::duration"))]
    pub default_retry_delay: Duration,
    /// The connections to the stores.
    #[cfg_attr(feature = "serde", serde(flatten))]
    pub stores: StoresConfig,
}

impl Default for LockConfig {
    fn default() -> Self {
        Self {
            provider: BackendType::MySql,
            default_ttl: Duration::from_secs(5 * 60),
            default_retry_count: 3,
            default_retry_delay: Duration::from_secs(1),
            stores: StoresConfig::default(),
        }
    }
}

impl LockConfig {
    /// Returns options with the configured lease and retries.
    #[must_use]
    pub fn options(&self, lock_key: impl Into<String>, owner: impl Into<String>) -> ProviderLockOptions {
        ProviderLockOptions {
            lock_key: lock_key.into(),
            owner: owner.into(),
            ttl: self.default_ttl,
            retry_count: self.default_retry_count,
            retry_delay: self.default_retry_delay,
        }
    }
}

/// Creates lock providers from configurations.
#[derive(Clone, Debug, Default)]
pub struct LockProviderFactory {
    stores: Stores,
}

impl LockProviderFactory {
    /// Creates a factory that can use these stores.
    #[must_use]
    pub fn new(stores: Stores) -> Self {
        Self { stores }
    }

    /// Creates the configured provider.
    ///
    /// # Errors
    /// If a field is invalid, or the store does not exist or cannot be reached.
    pub async fn create_lock_provider(&self, config: &LockConfig) -> Result<Arc<dyn LockProvider>, ConfigError> {
        check_ttl(config.default_ttl)?;
        let store = self.stores.connect(&config.provider, &config.stores, None).await?;
        Ok(Arc::new(StoreLockProvider::new(store, config.default_ttl)))
    }

    /// Creates workflow locks on the configured provider.
    ///
    /// # Errors
    /// The errors of [`create_lock_provider`](Self::create_lock_provider).
    pub async fn create_workflow_lock_provider(
        &self,
        config: &LockConfig,
    ) -> Result<WorkflowLockProvider, ConfigError> {
        Ok(WorkflowLockProvider::new(self.create_lock_provider(config).await?))
    }
}

/// Owns the lock provider of an application.
#[derive(Debug)]
pub struct LockManager {
    workflows: WorkflowLockProvider,
    config: LockConfig,
}

impl LockManager {
    /// Creates the configured provider.
    ///
    /// # Errors
    /// The errors of [`LockProviderFactory::create_lock_provider`].
    pub async fn new(factory: &LockProviderFactory, config: LockConfig) -> Result<Self, ConfigError> {
        let workflows = factory.create_workflow_lock_provider(&config).await?;
        Ok(Self { workflows, config })
    }

    /// Returns the provider of workflow locks.
    #[must_use]
    pub fn workflow_lock_provider(&self) -> &WorkflowLockProvider {
        &self.workflows
    }

    /// Returns the configuration of the provider.
    #[must_use]
    pub fn config(&self) -> &LockConfig {
        &self.config
    }

    /// Closes the provider.
    ///
    /// # Errors
    /// The errors of [`LockProvider::close`].
    pub async fn close(&self) -> Result<(), ProviderError> {
        self.workflows.close().await
    }
}
