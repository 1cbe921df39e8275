//! Ticketlock servers that run inside this process.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use ticketlock::Embedded;
use tokio::sync::Mutex;

use super::server::connect_client;
use crate::config_error::ConfigError;
use crate::store::{LockStore, StoreError};
use crate::stores_config::StoresConfig;

/// The servers that this process runs: one in memory, and one for each directory.
#[derive(Default)]
pub(super) struct EmbeddedServers {
    /// The running servers by directory. The key of the server in memory is `None`.
    running: Mutex<BTreeMap<Option<PathBuf>, Embedded>>,
}

impl fmt::Debug for EmbeddedServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedServers").finish_non_exhaustive()
    }
}

impl EmbeddedServers {
    pub async fn memory(&self, config: &StoresConfig, prefix: &str) -> Result<Arc<dyn LockStore>, ConfigError> {
        self.connect(None, "memory", config, prefix).await
    }

    pub async fn file(&self, config: &StoresConfig, prefix: &str) -> Result<Arc<dyn LockStore>, ConfigError> {
        let missing = || ConfigError::field("dir", "required for the `file` backend");
        let dir = config.dir.as_ref().ok_or_else(missing)?;
        let dir =
            ticketlock::internals::store::file::resolve(dir).map_err(|problem| ConfigError::field("dir", problem))?;
        let dir = std::path::absolute(dir).map_err(|error| ConfigError::field("dir", error.to_string()))?;
        self.connect(Some(dir), "file", config, prefix).await
    }

    async fn connect(
        &self,
        dir: Option<PathBuf>,
        name: &str,
        config: &StoresConfig,
        prefix: &str,
    ) -> Result<Arc<dyn LockStore>, ConfigError> {
        let mut running = self.running.lock().await;
        running.retain(|_, server| !server.has_stopped());
        if !running.contains_key(&dir) {
            let started = match &dir {
                None => Embedded::memory().await,
                Some(dir) => Embedded::file(dir).await,
            };
            let server = started.map_err(|error| ConfigError::Connect {
                name: name.to_owned(),
                error: StoreError::Refused {
                    store: "the embedded server".to_owned(),
                    problem: error.to_string(),
                },
            })?;
            running.insert(dir.clone(), server);
        }
        let builder = running.get(&dir).map(Embedded::client).unwrap_or_default();
        connect_client(builder, name, config, prefix).await
    }
}
