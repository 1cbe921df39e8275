//! The settings that all connections of a client share.

use std::sync::Arc;
use std::time::Duration;

use tonic::codegen::http::HeaderMap;

use crate::net::lookups::{EndpointNames, ExpectedStore, Resolver};
use crate::net::proxy::ProxySettings;
use crate::net::tls::Encryption;
use crate::net::token::TokenSource;

/// Timeouts and keepalive settings of the connections.
#[derive(Clone)]
pub(crate) struct TransportOptions {
    /// A connection that is silent for this long is pinged.
    pub keepalive_interval: Duration,
    /// The connection is closed if a ping is not answered within this time.
    pub keepalive_timeout: Duration,
    /// Limits each attempt to connect.
    pub connect_timeout: Duration,
    /// Replaces `connect_timeout` as the limit of a search that slow lookups delay.
    pub lookup_timeout: Duration,
    /// True to use a server even if it is a standby.
    pub accepts_standby: bool,
    /// True to use the socket for operators for queries that the port would refuse.
    pub reads_as_operator: bool,
    /// Used for endpoints that start with `https`.
    pub tls: Arc<Encryption>,
    pub token: Option<TokenSource>,
    /// The further headers of the application.
    pub headers: Arc<HeaderMap>,
    pub resolver: Resolver,
    /// The connections to each partition have their own.
    pub expected_store: Arc<ExpectedStore>,
    /// Also separate for each partition.
    pub endpoint_names: Arc<EndpointNames>,
    pub proxy: Option<Arc<ProxySettings>>,
    /// Sent with all calls, and to the proxy.
    pub user_agent: String,
}
