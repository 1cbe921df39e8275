//! The configuration shared by all of a client's connections.

use std::sync::Arc;
use std::time::Duration;

use tonic::codegen::http::HeaderMap;

use crate::log::Log;
use crate::net::lookups::{EndpointNames, ExpectedStore, Resolver};
use crate::net::proxy::ProxySettings;
use crate::net::tls::Encryption;
use crate::net::token::TokenSource;

/// Transport configuration: timeouts, keepalive, TLS, credentials, DNS and the proxy.
#[derive(Clone)]
pub(crate) struct TransportOptions {
    /// How long a connection may be idle before the client sends an HTTP/2 ping.
    pub keepalive_interval: Duration,
    /// The connection is closed if a ping is not answered within this time.
    pub keepalive_timeout: Duration,
    /// The timeout for each connection attempt.
    pub connect_timeout: Duration,
    /// Replaces `connect_timeout` as the timeout of a server search when DNS resolution is slow.
    pub lookup_timeout: Duration,
    /// True to use a server even if it is a standby.
    pub accepts_standby: bool,
    /// True to send a query through the admin socket if the client port would deny it.
    pub reads_as_operator: bool,
    /// Used for endpoints that start with `https`.
    pub tls: Arc<Encryption>,
    pub token: Option<TokenSource>,
    /// The application's custom headers.
    pub headers: Arc<HeaderMap>,
    pub resolver: Resolver,
    /// Each keyspace partition's `Connections` has its own instance.
    pub expected_store: Arc<ExpectedStore>,
    /// Like `expected_store`, separate for each keyspace partition.
    pub endpoint_names: Arc<EndpointNames>,
    /// True if the connection only cleans up after an earlier client, and so skips the comparison of stores.
    pub is_reconnect: bool,
    pub proxy: Option<Arc<ProxySettings>>,
    /// Sent with all calls, and to the proxy.
    pub user_agent: String,
    pub log: Log,
}
