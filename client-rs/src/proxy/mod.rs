//! Reaches servers through the HTTP proxy that the environment names.
//!
//! [`exceptions`] decides which endpoints need no proxy, and [`tunnel`] talks to the proxy. Many hosts have these variables for the
//! internet only, so a [`ProxyRoute`] also tries the direct way.
//!
//! Invariant: no error contains the value of a variable, which can have a password.

mod exceptions;
mod tunnel;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::connector::{TransportOptions, root_cause};
use crate::environment::variable;
use crate::platform::{Dial, Io};
use exceptions::Exceptions;
use tunnel::HttpProxy;

/// Of each list, the first variable that is not empty applies.
const PROXY_VARIABLES: [&str; 4] = ["grpc_proxy", "https_proxy", "HTTPS_PROXY", "http_proxy"];
const EXCEPTION_VARIABLES: [&str; 3] = ["no_grpc_proxy", "no_proxy", "NO_PROXY"];
/// If one way has not led to a connection within this time, the other one is tried, too.
const TRY_OTHER_AFTER: Duration = Duration::from_secs(1);
const NO_ANSWER: &str = "no answer in time";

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

/// The two ways to an endpoint for which the proxy applies.
pub(crate) struct ProxyRoute {
    settings: Arc<ProxySettings>,
    /// The host of the endpoint, as in its URL. The proxy resolves it.
    host: String,
    port: u16,
    user_agent: &'static str,
    connect_timeout: Duration,
    /// The latest connection was a direct one, so the next one begins with that way.
    prefers_direct: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Proxy,
    Direct,
}

/// Why each way has failed.
struct WayProblems {
    proxy: String,
    direct: String,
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
            host: host.to_owned(),
            port,
            user_agent: transport.user_agent,
            connect_timeout: transport.connect_timeout,
            prefers_direct: AtomicBool::new(false),
        }))
    }

    pub(crate) fn prefers_direct(&self) -> bool {
        self.prefers_direct.load(Ordering::Relaxed)
    }

    /// Opens a connection in the way that works first. The direct way leads to `address`. An error describes both ways.
    pub(crate) async fn connect(&self, dial: &Dial, address: &str) -> io::Result<Box<dyn Io>> {
        let mut problems = WayProblems {
            proxy: NO_ANSWER.to_owned(),
            direct: NO_ANSWER.to_owned(),
        };
        // End before the caller's timeout. Otherwise, a firewall that drops the direct attempt would hide the answer of the proxy.
        let limit = self.connect_timeout - self.connect_timeout / 10;
        if let Ok(Some(io)) = timeout(limit, self.try_both_ways(dial, address, &mut problems)).await {
            return Ok(io);
        }
        let WayProblems { proxy, direct } = problems;
        let variable = self.settings.variable;
        let name = match &self.settings.proxy {
            Some(proxy) => format!("{} ({variable})", proxy.address()),
            None => format!("({variable})"),
        };
        Err(io::Error::other(format!(
            "through the proxy {name}: {proxy}; directly: {direct}"
        )))
    }

    async fn try_both_ways(&self, dial: &Dial, address: &str, problems: &mut WayProblems) -> Option<Box<dyn Io>> {
        let ways = if self.prefers_direct() {
            [Way::Direct, Way::Proxy]
        } else {
            [Way::Proxy, Way::Direct]
        };
        let mut untried = ways.into_iter();
        let mut attempts = FuturesUnordered::new();
        loop {
            if let Some(way) = untried.next() {
                attempts.push(async move { (way, self.try_way(way, dial, address).await) });
            }
            let Ok(finished) = timeout(self.patience(), attempts.next()).await else {
                continue;
            };
            match finished? {
                (way, Ok(io)) => {
                    self.prefers_direct.store(way == Way::Direct, Ordering::Relaxed);
                    return Some(io);
                }
                (Way::Proxy, Err(error)) => problems.proxy = root_cause(&error),
                (Way::Direct, Err(error)) => problems.direct = root_cause(&error),
            }
        }
    }

    async fn try_way(&self, way: Way, dial: &Dial, address: &str) -> io::Result<Box<dyn Io>> {
        if way == Way::Direct {
            return dial(address.to_owned(), self.port).await;
        }
        let Some(proxy) = &self.settings.proxy else {
            return Err(io::Error::other(
                "invalid URL; expected http://[USER:PASSWORD@]HOST[:PORT]",
            ));
        };
        let target = format!("{}:{}", self.host, self.port);
        let opening = proxy.open_tunnel(dial, &target, self.user_agent);
        if !self.prefers_direct() {
            return opening.await;
        }
        // The server is probably restarting. A silent proxy must not delay the next direct attempt.
        let opened = timeout(self.patience(), opening).await;
        opened.map_err(|_| io::Error::other(NO_ANSWER))?
    }

    /// The time after which the second way is tried. It leaves that way a part of a short connect timeout.
    fn patience(&self) -> Duration {
        TRY_OTHER_AFTER.min(self.connect_timeout / 2)
    }
}
