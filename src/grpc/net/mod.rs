//! Connections, TLS, and limits on request and response bodies. Nothing here decodes or handles RPCs.

pub mod admin_socket;
pub mod body_limits;
mod byte_count;
pub mod connection;
pub(super) mod deadline;
mod listen;
pub(super) mod local_hosts;
mod plain_http;
pub(super) mod proxy_headers;
mod rejection_log;
pub(super) mod session_body_limit;
pub(super) mod stream_quota;
pub mod tls;
