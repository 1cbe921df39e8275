//! Parses endpoint URLs and opens connections to them, with the configured transport options and TLS.

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use ticketlock_input::lookup::HostName;
use ticketlock_proto::task_group::TaskGroup;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::error::Error;
use crate::net::options::TransportOptions;
use crate::net::probe::confirm_address;
use crate::net::proxy::ProxyRoute;
use crate::net::server_io::ServerIo;
use crate::net::stream_limit::StreamLimit;
use crate::net::tls::Encryption;
use crate::platform::{Dial, Io};

/// The HTTP/2 connection window. The HTTP/2 stack limits the number of small unread frames, but that limit grows with
/// the window and is never reached at this size.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The TCP connect timeout for a cached address. It applies only if another endpoint does not depend on cached
/// addresses, so that the client has somewhere to fail over to.
const REMEMBERED_DIAL_TIMEOUT: Duration = Duration::from_millis(400);
pub(crate) const HTTPS: &str = "https://";

impl TransportOptions {
    fn connector(&self, url: &str, uri: &Uri, dial: Option<&Dial>) -> Connector {
        let default = || -> Dial { Arc::new(|host, port| Box::pin(connect_tcp(host, port))) };
        let host = uri.host().unwrap_or_default();
        let port = uri.port_u16().unwrap_or_default();
        let route_through = |proxy| ProxyRoute::new(proxy, host, port, self.resolver, &self.user_agent);
        let proxy_route = self.proxy.as_ref().and_then(route_through);
        Connector {
            dial: dial.cloned().unwrap_or_else(default),
            uses_proxy: proxy_route.is_some(),
            proxy_route,
            tls: url.starts_with(HTTPS).then(|| Arc::clone(&self.tls)),
            address: None,
            stream_limit: StreamLimit::unknown(),
            closing: Arc::new(watch::Sender::new(())),
        }
    }
}

/// A server that the client knows, and how to connect to it.
#[derive(Clone)]
pub(crate) struct KnownServer {
    /// The endpoint's URL, with any secrets redacted.
    pub url: String,
    endpoint: Endpoint,
    connector: Connector,
    pub transport: Arc<TransportOptions>,
    /// The endpoint's hostname, if the client resolves it.
    name: Option<Arc<HostName>>,
    /// True if the hostname resolved to several addresses when the current one was chosen.
    pub has_other_addresses: bool,
}

impl KnownServer {
    /// Returns the hostname that the client must resolve in order to connect. With a proxy, that is the proxy's
    /// hostname, because the proxy resolves the endpoint's.
    pub(crate) fn name(&self) -> Option<&Arc<HostName>> {
        match self.proxy() {
            Some(proxy) => proxy.name.as_ref(),
            None => self.name.as_ref(),
        }
    }

    /// Returns a copy of this server for each of `addresses`, starting with the one in use. Each address may be a
    /// different server process.
    pub(crate) fn for_each_address(&self, mut addresses: Vec<IpAddr>) -> Vec<Self> {
        addresses.dedup();
        // `false` sorts first, so this moves the address in use to the front.
        addresses.sort_by_key(|address| Some(*address) != self.address());
        let with_address = |address: &IpAddr| {
            let mut server = self.clone();
            server.connector.address = Some(*address);
            server.has_other_addresses = addresses.len() > 1;
            server
        };
        addresses.iter().map(with_address).collect()
    }

    /// The proxy route, if connections currently go through the proxy.
    pub(crate) fn proxy(&self) -> Option<&ProxyRoute> {
        self.connector.proxy_in_use().map(Arc::as_ref)
    }

    /// Returns a copy of this server that takes the other route: direct instead of through the proxy, or vice versa.
    /// Returns `None` if no proxy applies to the endpoint.
    pub(crate) fn by_other_route(&self) -> Option<Self> {
        self.connector.proxy_route.as_ref()?;
        let mut server = self.clone();
        server.connector.uses_proxy = !self.connector.uses_proxy;
        server.connector.address = None;
        server.has_other_addresses = false;
        Some(server)
    }

    /// Returns true if calls would cross the network in plaintext.
    pub(crate) fn is_exposed(&self) -> bool {
        self.connector.tls.is_none() && !is_local(self.endpoint.uri())
    }

    /// Returns the endpoint as `HOST:PORT` in lowercase, which is the same for all spellings of its URL.
    pub(crate) fn host_and_port(&self) -> String {
        let uri = self.endpoint.uri();
        let host = uri.host().unwrap_or_default().to_ascii_lowercase();
        format!("{host}:{}", uri.port_u16().unwrap_or_default())
    }

    /// The IP address in use, if the client has resolved one.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.connector.address
    }

    /// The number of streams that the server or its proxy allows on one connection.
    pub(crate) fn streams_max(&self) -> u32 {
        self.connector.stream_limit.get()
    }

    /// Connects to the address in use without verifying it. The caller has to check which store it leads to.
    pub(crate) async fn connect(&self) -> Result<Channel, tonic::transport::Error> {
        let connector = ChannelConnector {
            server: self.clone(),
            is_address_checked: true,
        };
        self.new_endpoint().connect_with_connector(connector).await
    }

    pub(crate) fn connect_lazily(&self) -> Channel {
        let connector = ChannelConnector {
            server: self.clone(),
            is_address_checked: false,
        };
        self.new_endpoint().connect_with_connector_lazy(connector)
    }

    /// Returns the endpoint for a new channel, with an executor that runs all background work of that channel in one
    /// task.
    fn new_endpoint(&self) -> Endpoint {
        self.endpoint.clone().executor(TaskGroup::default())
    }

    /// Opens one connection to the address in use.
    fn open(&self, uri: &Uri) -> Connecting {
        let name = self.name.clone();
        let endpoints = Arc::clone(&self.transport.endpoint_names);
        // The address of a removed container drops packets, and must not delay the failover to another endpoint.
        let dial_deadline = async move {
            if let Some(name) = name {
                sleep(REMEMBERED_DIAL_TIMEOUT).await;
                if name.is_unresolved() && endpoints.any_resolves() {
                    return;
                }
            }
            pending().await
        };
        self.connector.connect(uri, dial_deadline)
    }

    /// Closes all connections to this server, so that their calls and streams fail over. A hung server would never
    /// close them itself.
    pub(crate) fn close_connections(&self) {
        self.connector.closing.send_replace(());
    }
}

pub(crate) fn names_of(servers: &[KnownServer]) -> Vec<Option<Arc<HostName>>> {
    servers.iter().map(|server| server.name().cloned()).collect()
}

/// Parses and validates the URLs of all endpoints.
pub(crate) fn servers(
    urls: &[String],
    transport: &TransportOptions,
    dial: Option<&Dial>,
) -> Result<Vec<KnownServer>, Error> {
    let urls: Vec<&str> = urls
        .iter()
        .map(|url| url.trim())
        .filter(|url| !url.is_empty())
        .collect();
    if urls.is_empty() {
        return Err(Error::Argument(
            "no endpoint is configured; expected at least one http://HOST:PORT".to_owned(),
        ));
    }
    urls.iter().map(|url| server(url, transport, dial)).collect()
}

const EXPECTED_URL: &str = "expected http://HOST:PORT or https://HOST:PORT";

/// Parses and validates an endpoint's URL, and applies the transport options.
pub(crate) fn server(url: &str, transport: &TransportOptions, dial: Option<&Dial>) -> Result<KnownServer, Error> {
    let shown = ticketlock_input::without_secrets(url);
    // `Connector` handles TLS itself, so tonic's `Endpoint` always gets an `http` URL.
    let with_scheme = match url.strip_prefix(HTTPS) {
        Some(address) => format!("http://{}", with_https_port(address)),
        None if url.contains("://") => url.to_owned(),
        None => format!("http://{url}"),
    };
    let endpoint = Endpoint::from_shared(with_scheme)
        .map_err(|error| Error::Argument(format!("endpoint {shown:?}: {error}; {EXPECTED_URL}")))?;

    let uri = endpoint.uri();
    if uri.scheme_str() != Some("http") || uri.host().is_none() || uri.port().is_none() {
        return Err(Error::Argument(format!("endpoint {shown:?}: {EXPECTED_URL}")));
    }
    if transport.token.is_some() && !url.starts_with(HTTPS) && !is_local(uri) {
        let text = format!("endpoint {shown:?}: the access token would be sent unencrypted; use https");
        return Err(Error::Argument(text));
    }

    let connector = transport.connector(url, uri, dial);
    let name = transport.resolver.name_of(uri.host().unwrap_or_default());
    let endpoint = endpoint
        .user_agent(transport.user_agent.as_str())
        .map_err(|error| Error::Argument(error.to_string()))?
        .connect_timeout(transport.connect_timeout)
        .http2_keep_alive_interval(transport.keepalive_interval)
        .keep_alive_timeout(transport.keepalive_timeout)
        .keep_alive_while_idle(true)
        .initial_connection_window_size(WINDOW_BYTES)
        .initial_stream_window_size(1024 * 1024);

    // The URL appears in errors and logs, so redact any password or query string.
    let may_contain_secrets = url.contains(['@', '?']);
    Ok(KnownServer {
        url: if may_contain_secrets { shown } else { url.to_owned() },
        endpoint,
        connector,
        transport: Arc::new(transport.clone()),
        name,
        has_other_addresses: false,
    })
}

/// Adds the default port 443 to `address`, a URL without its scheme, unless it already has a port.
fn with_https_port(address: &str) -> String {
    let authority_end = address.find(['/', '?', '#']).unwrap_or(address.len());
    let (authority, rest) = address.split_at(authority_end);
    // Credentials and IPv6 addresses also contain colons.
    let after_login = authority.rsplit('@').next().unwrap_or_default();
    let has_port = after_login.contains(':') && !after_login.ends_with(']');
    if has_port || after_login.is_empty() {
        return address.to_owned();
    }
    format!("{authority}:443{rest}")
}

fn is_local(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the innermost cause of an error, because "Connection refused" is more helpful than "transport error".
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

async fn connect_tcp(host: String, port: u16) -> io::Result<Box<dyn Io>> {
    let uri = Uri::try_from(format!("http://{host}:{port}")).map_err(io::Error::other)?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let stream = connector.call(uri).await.map_err(io::Error::other)?;
    Ok(Box::new(stream.into_inner()))
}

/// Opens the connections of one channel. A channel reconnects automatically and then sends its calls immediately, so
/// this connector first verifies that the address does not now lead to a different store.
struct ChannelConnector {
    server: KnownServer,
    /// Skips the verification for the next connection only.
    is_address_checked: bool,
}

impl Service<Uri> for ChannelConnector {
    type Response = TokioIo<ServerIo>;
    type Error = io::Error;
    type Future = Connecting;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Connecting {
        let is_address_checked = std::mem::take(&mut self.is_address_checked);
        if is_address_checked || self.server.name().is_none() {
            return self.server.open(&uri);
        }

        let server = self.server.clone();
        Box::pin(async move {
            let confirmed = confirm_address(&server, &server.transport).await;
            let confirmed = confirmed.map_err(|problem| io::Error::other(problem.message))?;
            confirmed.open(&uri).await
        })
    }
}

type Connecting = Pin<Box<dyn Future<Output = io::Result<TokioIo<ServerIo>>> + Send>>;

/// Opens connections with a [`Dial`], optionally through a proxy and with TLS.
#[derive(Clone)]
pub(crate) struct Connector {
    dial: Dial,
    /// Set if a proxy applies to the endpoint.
    proxy_route: Option<Arc<ProxyRoute>>,
    /// False if connections bypass `proxy_route`.
    uses_proxy: bool,
    tls: Option<Arc<Encryption>>,
    /// The IP address to dial instead of the endpoint's hostname or, if the proxy is in use, the proxy's hostname.
    address: Option<IpAddr>,
    stream_limit: StreamLimit,
    /// Sending on this channel closes all of this connector's connections.
    closing: Arc<watch::Sender<()>>,
}

impl Connector {
    fn proxy_in_use(&self) -> Option<&Arc<ProxyRoute>> {
        self.proxy_route.as_ref().filter(|_| self.uses_proxy)
    }

    /// Opens a connection. A direct connection fails if `dial_deadline` completes before the TCP handshake does. The
    /// deadline does not apply to a proxy or to the TLS handshake.
    fn connect(&self, uri: &Uri, dial_deadline: impl Future<Output = ()> + Send + 'static) -> Connecting {
        let host = uri.host().unwrap_or_default().to_owned();
        let address = self.address.map(|address| match address {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        });
        let port = uri.port_u16().unwrap_or(80);

        let dial = Arc::clone(&self.dial);
        let proxy_route = self.proxy_in_use().cloned();
        let tls = self.tls.clone();
        let stream_limit = self.stream_limit.clone();
        let mut closing = self.closing.subscribe();
        Box::pin(async move {
            let dialed = match proxy_route {
                Some(route) => route.connect(&dial, address).await?,
                None => tokio::select! {
                    biased;
                    dialed = dial(address.unwrap_or_else(|| host.clone()), port) => dialed?,
                    () = dial_deadline => return Err(io::ErrorKind::TimedOut.into()),
                },
            };

            let io = match tls {
                // A hung server never completes the handshake, so closing the connections must abort it.
                Some(tls) => tokio::select! {
                    biased;
                    _ = closing.changed() => return Err(io::ErrorKind::ConnectionAborted.into()),
                    encrypted = tls.connect(&host, dialed) => encrypted?,
                },
                None => dialed,
            };
            Ok(TokioIo::new(ServerIo::new(io, closing, stream_limit.reader())))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// Returns an in-memory connection to a server that reads everything and never responds.
    async fn dial_unresponsive_server() -> io::Result<Box<dyn Io>> {
        let (client, mut server) = tokio::io::duplex(1024);
        tokio::spawn(async move { tokio::io::copy(&mut server, &mut tokio::io::sink()).await });
        Ok(Box::new(client))
    }

    /// Goal: the client can abandon a hung server, both during a read and during the TLS handshake.
    #[tokio::test]
    async fn closing_ends_the_wait_for_an_unresponsive_server() {
        let encryption = Encryption::from_files(crate::ClientTls::new(), crate::log::new());
        for tls in [None, Some(Arc::new(encryption))] {
            let connector = Connector {
                dial: Arc::new(|_, _| Box::pin(dial_unresponsive_server())),
                proxy_route: None,
                uses_proxy: false,
                tls,
                address: None,
                stream_limit: StreamLimit::unknown(),
                closing: Arc::new(watch::Sender::new(())),
            };
            let connecting = connector.connect(&Uri::from_static("http://localhost:1"), pending());
            let mut reading = Box::pin(async { connecting.await?.into_inner().read_u8().await });
            assert!(reading.as_mut().now_or_never().is_none());

            connector.closing.send_replace(());
            let error = reading.now_or_never().expect("ended").expect_err("closed");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        }
    }
}
