//! The client's transport layer: endpoints, failover, proxies, TLS and credentials. Nothing here knows about sessions
//! or lock state.
//!
//! Start with [`connections`], which selects the server. [`connector`] opens a connection to it, and [`channel`] adds
//! the access token and headers to each call.

pub(crate) mod channel;
pub(crate) mod connections;
pub(crate) mod connector;
pub(crate) mod environment;
pub(crate) mod fallback;
mod file_reader;
pub(crate) mod headers;
pub(crate) mod lookups;
pub(crate) mod options;
pub(crate) mod probe;
pub(crate) mod proxy;
mod server_io;
mod store_check;
mod stream_limit;
pub(crate) mod tls;
pub(crate) mod token;
pub(crate) mod token_function;
mod version;
