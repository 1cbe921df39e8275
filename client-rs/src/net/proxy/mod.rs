//! Reaches servers through the HTTP proxy that the environment names.
//!
//! [`exceptions`] decides which endpoints need no proxy, and [`tunnel`] talks to the proxy. Many hosts have these
//! variables for the internet only, so [`probe`](crate::net::probe::probe) also tries the direct way.
//!
//! Invariant: no error contains the value of a variable, which can have a password.

mod exceptions;
mod tunnel;

use std::io;
use std::sync::Arc;

use ticketlock_input::lookup::HostName;

use crate::net::environment::variable;
use crate::net::options::TransportOptions;
use crate::platform::{Dial, Io};
use exceptions::Exceptions;
use tunnel::HttpProxy;

/// Of each list, the first variable that is not empty applies.
const PROXY_VARIABLES: [&str; 4] = ["grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy"];
const EXCEPTION_VARIABLES: [&str; 3] = ["no_grpc_proxy", "no_proxy", "NO_PROXY"];

/// The proxy of the environment, and its exceptions.
pub(crate) struct ProxySettings {
    /// The variable that names the proxy.
    variable: &'static str,
    /// `None` if the value of the variable is invalid.
    proxy: Option<HttpProxy>,
    exceptions: Exceptions,
}

impl ProxySettings {
    /// Returns `None` if no variable names a proxy.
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

/// The way to an endpoint through the proxy.
pub(crate) struct ProxyRoute {
    settings: Arc<ProxySettings>,
    /// The name of the proxy, if the client looks it up.
    pub name: Option<Arc<HostName>>,
    /// `HOST:PORT` of the endpoint, as in its URL. The proxy resolves the name.
    target: String,
    user_agent: String,
}

impl ProxyRoute {
    /// Returns `None` if the endpoint is only reached directly.
    pub(crate) fn new(host: &str, port: u16, transport: &TransportOptions) -> Option<Arc<Self>> {
        let settings = transport.proxy.as_ref()?;
        if settings.exceptions.contains(host, port) {
            return None;
        }
        Some(Arc::new(Self {
            settings: Arc::clone(settings),
            name: settings
                .proxy
                .as_ref()
                .and_then(|proxy| transport.resolver.name_of(&proxy.host)),
            target: format!("{host}:{port}"),
            user_agent: transport.user_agent.clone(),
        }))
    }

    /// `address` replaces the name of the proxy.
    pub(crate) async fn connect(&self, dial: &Dial, address: Option<String>) -> io::Result<Box<dyn Io>> {
        let Some(proxy) = &self.settings.proxy else {
            return Err(io::Error::other(
                "invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]",
            ));
        };
        let io = dial(address.unwrap_or_else(|| proxy.host.clone()), proxy.port).await?;
        proxy.open_tunnel(io, &self.target, &self.user_agent).await
    }

    /// Names the proxy and its variable, for messages.
    pub(crate) fn describe(&self) -> String {
        let variable = self.settings.variable;
        match &self.settings.proxy {
            Some(proxy) => format!("through the proxy {} ({variable})", proxy.address()),
            None => format!("through the proxy ({variable})"),
        }
    }
}
