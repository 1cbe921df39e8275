//! Connects to servers through the HTTP proxy configured in the environment.
//!
//! [`exceptions`] decides which endpoints bypass the proxy, and [`tunnel`] talks to the proxy. Many hosts set the proxy
//! variables only for internet access, so [`probe`](crate::net::probe::probe) also tries a direct connection.
//!
//! Invariant: no error includes the value of a proxy variable, which may contain a password.

mod exceptions;
mod tunnel;

use std::io;
use std::sync::Arc;

use ticketlock_input::lookup::HostName;

use crate::net::environment::variable;
use crate::net::lookups::Resolver;
use crate::platform::{Dial, Io};
use exceptions::Exceptions;
use tunnel::HttpProxy;

/// In each of these two lists, the first non-empty variable wins.
const PROXY_VARIABLES: [&str; 4] = ["grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy"];
const EXCEPTION_VARIABLES: [&str; 3] = ["no_grpc_proxy", "no_proxy", "NO_PROXY"];

/// The proxy configured in the environment, and the endpoints that bypass it.
pub(crate) struct ProxySettings {
    /// The environment variable that the proxy URL came from.
    variable: &'static str,
    /// `None` if the value of the variable is invalid.
    proxy: Option<HttpProxy>,
    exceptions: Exceptions,
}

impl ProxySettings {
    /// Returns `None` if no proxy variable is set.
    pub(crate) fn from_environment() -> Option<Arc<Self>> {
        let with_value = |name| Some((name, variable(name)?));
        let (name, url) = PROXY_VARIABLES.into_iter().find_map(with_value)?;
        let exceptions = EXCEPTION_VARIABLES.into_iter().find_map(variable);
        Some(Arc::new(Self {
            variable: name,
            proxy: HttpProxy::parse(&url),
            exceptions: Exceptions::parse(&exceptions.unwrap_or_default()),
        }))
    }
}

pub(crate) struct ProxyRoute {
    settings: Arc<ProxySettings>,
    /// The proxy's hostname, if the client resolves it.
    pub name: Option<Arc<HostName>>,
    /// `HOST:PORT` of the endpoint, as in its URL. The proxy resolves the name.
    target: String,
    user_agent: String,
}

impl ProxyRoute {
    /// Returns `None` if the endpoint bypasses the proxy.
    pub(crate) fn new(
        settings: &Arc<ProxySettings>,
        host: &str,
        port: u16,
        resolver: Resolver,
        user_agent: &str,
    ) -> Option<Arc<Self>> {
        if settings.exceptions.contains(host, port) {
            return None;
        }
        Some(Arc::new(Self {
            settings: Arc::clone(settings),
            name: settings.proxy.as_ref().and_then(|proxy| resolver.name_of(&proxy.host)),
            target: format!("{host}:{port}"),
            user_agent: user_agent.to_owned(),
        }))
    }

    /// Opens a tunnel to the endpoint. If `address` is set, it is dialed instead of the proxy's hostname.
    pub(crate) async fn connect(&self, dial: &Dial, address: Option<String>) -> io::Result<Box<dyn Io>> {
        let Some(proxy) = &self.settings.proxy else {
            return Err(io::Error::other(
                "invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]",
            ));
        };
        let io = dial(address.unwrap_or_else(|| proxy.host.clone()), proxy.port).await?;
        proxy.open_tunnel(io, &self.target, &self.user_agent).await
    }

    /// Describes the proxy and its environment variable for error messages.
    pub(crate) fn describe(&self) -> String {
        let variable = self.settings.variable;
        match &self.settings.proxy {
            Some(proxy) => format!("through the proxy {} ({variable})", proxy.address()),
            None => format!("through the proxy ({variable})"),
        }
    }
}
