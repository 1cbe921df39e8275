//! Assembles a server, for both `ticketlock serve` and [`Embedded`](crate::Embedded).
//!
//! The caller binds [`Listeners`] or brings its own, opens an [`OpenStore`], starts an [`Instance`] on it, and runs
//! that. Options, signals and standard output belong to the process, so they are left to the caller.

mod error;
mod listeners;
mod reload;
mod stores;

use std::sync::Arc;

use tokio::net::TcpListener;

use crate::config::ServerConfig;
use crate::grpc::Server;
use crate::grpc::connection::Listen;
use crate::store::{BoxFuture, Logins};
use crate::system::random::IdSource;
use stores::StoreDirectory;

pub use error::LaunchError;
pub use listeners::{ListenAddress, Listeners};
pub use reload::ConfigReloader;
pub use stores::{OpenStore, StoreOptions, is_store_missing};

/// A server that has recovered its locks, but does not accept clients yet.
pub struct Instance {
    server: Server,
    store_failure: BoxFuture<'static, String>,
    logins: Option<Arc<Logins>>,
}

impl Instance {
    pub async fn start(opened: OpenStore, config: ServerConfig) -> Result<Self, LaunchError> {
        let server = Server::start(opened.store, config, IdSource::system()).await?;
        if let Some(directory) = &opened.directory {
            log_directory(directory, &server);
        }
        Ok(Self {
            server,
            store_failure: opened.failure,
            logins: opened.logins.map(Arc::new),
        })
    }

    #[must_use]
    pub fn reloader(&self) -> ConfigReloader {
        ConfigReloader {
            server: self.server.reloader(),
            logins: self.logins.clone(),
        }
    }

    /// Serves until `shutdown` completes or an operator drains the server, and then shuts down gracefully. If the store
    /// fails permanently, returns immediately, because it can no longer persist what the server would grant.
    pub async fn run(
        self,
        listener: Box<dyn Listen>,
        http: Vec<TcpListener>,
        shutdown: BoxFuture<'static, ()>,
    ) -> Result<(), LaunchError> {
        let reloader = self.reloader();
        let shutdown = async move {
            tokio::select! {
                biased;
                () = shutdown => {}
                () = reloader.test_logins() => {}
            }
        };
        tokio::select! {
            biased;
            failure = self.store_failure => Err(LaunchError::StoreFailed(failure)),
            result = self.server.run_boxed(listener, http, Box::pin(shutdown)) => Ok(result?),
        }
    }
}

/// Tells the operator which directory is used, and what it contains.
fn log_directory(StoreDirectory { path, is_new }: &StoreDirectory, server: &Server) {
    if *is_new {
        tracing::info!(path = path.to_str(), "new store");
    } else {
        let locks: u64 = server.service().totals().iter().map(|shard| shard.holders).sum();
        tracing::info!(path = path.to_str(), locks, "existing store");
    }
}
