//! Locks for workflows. They ensure that an execution runs only once, and that only one caller at a time changes a template.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::random_bytes;
use crate::lock_provider::{LockProvider, ProviderError, ProviderLockOptions};
use crate::request::host_name;

/// The settings for one kind of workflow lock.
struct WorkflowLockKind {
    prefix: &'static str,
    ttl: Duration,
    retry_count: u32,
    retry_delay: Duration,
}

/// The lock of a workflow execution. A second caller does not wait, because an execution must run only once.
const EXECUTION: WorkflowLockKind = WorkflowLockKind {
    prefix: "workflow_execution:",
    ttl: Duration::from_secs(5 * 60),
    retry_count: 0,
    retry_delay: Duration::ZERO,
};

/// The lock of a workflow template. Callers wait, because a template is only locked for a short time.
const TEMPLATE: WorkflowLockKind = WorkflowLockKind {
    prefix: "workflow_template:",
    ttl: Duration::from_secs(10 * 60),
    retry_count: 2,
    retry_delay: Duration::from_secs(5),
};

/// Acquires workflow locks. Each lock has its own owner, which consists of the host name and a random part.
pub struct WorkflowLockProvider {
    provider: Arc<dyn LockProvider>,
}

impl fmt::Debug for WorkflowLockProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WorkflowLockProvider").field(&self.provider).finish()
    }
}

impl WorkflowLockProvider {
    /// Creates workflow locks on this provider.
    #[must_use]
    pub fn new(provider: Arc<dyn LockProvider>) -> Self {
        Self { provider }
    }

    /// Locks the key `workflow_execution:ID` for 5 minutes, without waiting.
    ///
    /// # Errors
    /// [`ProviderError::AlreadyRunning`], or [`ProviderError::Failed`].
    pub async fn lock_workflow_execution(&self, execution_id: &str) -> Result<WorkflowLockHandle, ProviderError> {
        let mut handle = self
            .acquire(&EXECUTION, execution_id)
            .await
            .map_err(|error| match error {
                ProviderError::LockByOther { key, owner } => ProviderError::AlreadyRunning { key, owner },
                error => error,
            })?;
        execution_id.clone_into(&mut handle.execution_id);
        Ok(handle)
    }

    /// Locks the key `workflow_template:ID` for 10 minutes. Waits for up to 10 seconds.
    ///
    /// # Errors
    /// [`ProviderError::LockByOther`] if another owner still holds the lock then, or [`ProviderError::Failed`].
    pub async fn lock_workflow_template(&self, template_id: &str) -> Result<WorkflowLockHandle, ProviderError> {
        let mut handle = self.acquire(&TEMPLATE, template_id).await?;
        template_id.clone_into(&mut handle.template_id);
        Ok(handle)
    }

    async fn acquire(&self, kind: &WorkflowLockKind, id: &str) -> Result<WorkflowLockHandle, ProviderError> {
        let lock_key = format!("{}{id}", kind.prefix);
        let owner = format!("{}-{:08x}", host_name(), u32::from_be_bytes(random_bytes()));
        let options = ProviderLockOptions {
            lock_key: lock_key.clone(),
            owner: owner.clone(),
            ttl: kind.ttl,
            retry_count: kind.retry_count,
            retry_delay: kind.retry_delay,
        };
        self.provider.lock(options).await?;
        Ok(WorkflowLockHandle {
            provider: Arc::clone(&self.provider),
            lock_key,
            owner,
            execution_id: String::new(),
            template_id: String::new(),
        })
    }

    /// Closes the provider.
    ///
    /// # Errors
    /// The errors of [`LockProvider::close`].
    pub async fn close(&self) -> Result<(), ProviderError> {
        self.provider.close().await
    }
}

/// A workflow lock that is held. Dropping the handle does not release the lock. It ends by [`unlock`](Self::unlock) or expires.
#[derive(Debug)]
pub struct WorkflowLockHandle {
    provider: Arc<dyn LockProvider>,
    lock_key: String,
    owner: String,
    execution_id: String,
    template_id: String,
}

impl WorkflowLockHandle {
    /// Releases the lock.
    ///
    /// # Errors
    /// The errors of [`LockProvider::unlock`].
    pub async fn unlock(&self) -> Result<(), ProviderError> {
        self.provider.unlock(&self.lock_key, &self.owner).await
    }

    /// Extends the lease to `ttl` from now.
    ///
    /// # Errors
    /// The errors of [`LockProvider::refresh_lock`].
    pub async fn refresh(&self, ttl: Duration) -> Result<(), ProviderError> {
        self.provider.refresh_lock(&self.lock_key, &self.owner, ttl).await
    }

    /// The key of the lock.
    #[must_use]
    pub fn lock_key(&self) -> &str {
        &self.lock_key
    }

    /// The owner that holds the lock.
    #[must_use]
    pub fn owner(&self) -> &str {
        &self.owner
    }

    /// The id of the execution; empty for the lock of a template.
    #[must_use]
    pub fn execution_id(&self) -> &str {
        &self.execution_id
    }

    /// The id of the template; empty for the lock of an execution.
    #[must_use]
    pub fn template_id(&self) -> &str {
        &self.template_id
    }
}
