//! The errors with which a server fails to start, reload its settings or keep running.

use std::io;

use super::net::tls::TlsError;
use crate::access::AccessError;
use crate::status::ApiError;

/// The reason why a server could not start or has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot start: {0}")]
    Start(#[from] ApiError),
    /// The descriptors for gRPC reflection are invalid.
    #[error("reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The descriptors for the HTTP API are invalid.
    #[error("HTTP API: {0}")]
    HttpApi(#[from] prost_reflect::DescriptorError),
    /// The gRPC server has failed.
    #[error("the gRPC server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The file with tokens and rules cannot be used.
    #[error("access file {0}")]
    Access(AccessError),
    /// The certificate cannot be used.
    #[error("TLS: {0}")]
    Tls(TlsError),
    /// The audit log cannot be written.
    #[error("cannot open the audit log {path}: {error}")]
    AuditLog { path: String, error: io::Error },
    /// The HTTP server for metrics and health checks could not be started.
    #[error("cannot start the HTTP server: {0}")]
    Http(io::Error),
}
