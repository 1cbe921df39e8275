//! Connections, TLS, and the limits of requests and responses. Nothing here knows the calls of the API.

pub mod admin_socket;
pub mod body_limits;
pub mod connection;
pub(super) mod deadline;
mod listen;
mod plain_http;
pub(super) mod proxy_headers;
mod rejection_log;
pub(super) mod session_body_limit;
pub mod tls;
