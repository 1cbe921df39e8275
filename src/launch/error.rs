//! The errors with which a server fails to start, or stops.

use crate::grpc::ServeError;
use crate::store::file::OpenError;
use crate::store::journal::DriverError;

#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// An address cannot be resolved or bound.
    #[error("{0}")]
    Listen(String),
    /// The store does not exist, and must not be created.
    #[error("the store does not exist")]
    StoreMissing,
    #[error(transparent)]
    Directory(#[from] OpenError),
    #[error(transparent)]
    Database(#[from] DriverError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The store of a running server has failed permanently.
    #[error("{0}")]
    StoreFailed(String),
}

impl LaunchError {
    /// True if the database is unresponsive, so that a later attempt may succeed with the same configuration.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Database(DriverError::Unknown(_)))
    }
}
