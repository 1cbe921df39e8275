//! Resolves and binds the addresses on which a server listens.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use super::error::LaunchError;

/// The listen backlog, which must hold all clients that reconnect after a restart. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 65_535;

/// The bound sockets of a server.
pub struct Listeners {
    /// For clients.
    pub grpc: Vec<TcpListener>,
    /// For metrics and health checks.
    pub http: Vec<TcpListener>,
}

impl Listeners {
    pub async fn bind(grpc: &[ListenAddress], http: Option<&ListenAddress>) -> Result<Self, LaunchError> {
        Ok(Self {
            grpc: bind_all("--listen", grpc).await?,
            http: bind_all("--http", http.cloned().as_slice()).await?,
        })
    }

    /// Returns the port of the first listener for clients.
    pub fn port(&self) -> std::io::Result<u16> {
        match self.grpc.first() {
            Some(listener) => Ok(listener.local_addr()?.port()),
            None => Ok(0),
        }
    }

    /// Returns the address of the first listener for clients as a URL, with `host_name` if it listens on all addresses.
    #[must_use]
    pub fn default_url(&self, host_name: &str, is_encrypted: bool) -> String {
        let scheme = if is_encrypted { "https" } else { "http" };
        match self.grpc.first().map(TcpListener::local_addr) {
            Some(Ok(address)) if !address.ip().is_unspecified() => format!("{scheme}://{address}"),
            Some(Ok(address)) => format!("{scheme}://{host_name}:{}", address.port()),
            _ => String::new(),
        }
    }
}

/// An address to listen on: `HOST:PORT`, or `:PORT` for all addresses of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    pub host: String,
    pub port: u16,
}

impl FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = "expected HOST:PORT or :PORT";
        let (host, port) = text.trim().rsplit_once(':').ok_or(expected)?;
        let port = port.parse().map_err(|_| expected)?;
        // An IPv6 address is written in brackets.
        let host = host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']'))
            .unwrap_or(host);
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

impl ListenAddress {
    /// Looks up the socket addresses, without duplicates. An empty host means all addresses of this machine.
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, LaunchError> {
        let Self { host, port } = self;
        if host.is_empty() {
            // A socket for IPv6 also accepts connections over IPv4, but is not available on all machines.
            let has_ipv6 = std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
            let all = if has_ipv6 {
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, *port))
            } else {
                SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port))
            };
            return Ok(vec![all]);
        }
        let found = tokio::net::lookup_host((host.as_str(), *port))
            .await
            .map_err(|error| LaunchError::Listen(format!("DNS resolution of {host} failed: {error}")))?;

        // Order: keep the resolver's order, because the first address is advertised.
        let mut addresses = Vec::new();
        for address in found {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }
}

/// Listens on all addresses of an option. If IPv6 is disabled, a host's IPv4 addresses are enough. Any other error is
/// fatal, because two servers could otherwise each get some addresses of one name.
async fn bind_all(option: &str, requested: &[ListenAddress]) -> Result<Vec<TcpListener>, LaunchError> {
    let mut hosts = Vec::new();
    for address in requested {
        hosts.push(address.resolve().await?);
    }

    let mut listeners = Vec::new();
    for (ListenAddress { host, port }, addresses) in requested.iter().zip(&hosts) {
        // `:PORT` includes IPv4 whatever the system's default is, unless another entry serves IPv4 on that port.
        let serves_ipv4 = |other: &SocketAddr| other.is_ipv4() && other.port() == *port && *port != 0;
        let is_dual_stack = host.is_empty() && !hosts.iter().flatten().any(serves_ipv4);
        let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
        for address in addresses {
            let error = match open_listener(*address, is_dual_stack) {
                Ok(listener) => {
                    listeners.push(listener);
                    continue;
                }
                Err(error) => error,
            };

            let is_in_use = error.kind() == ErrorKind::AddrInUse;
            if address.is_ipv6() && has_ipv4 && !is_in_use && is_ipv6_disabled() {
                tracing::warn!(option, %address, "not listening on this address because IPv6 is disabled");
                continue;
            }
            let mut problem = format!("{option} {address}: {error}");
            if is_in_use && has_both_wildcards(&hosts.concat(), address.port()) {
                problem += &format!(
                    "; for all IPv4 and IPv6 addresses, use only {option} :{}",
                    address.port()
                );
            }
            return Err(LaunchError::Listen(problem));
        }
    }
    Ok(listeners)
}

fn open_listener(address: SocketAddr, is_dual_stack: bool) -> std::io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if is_dual_stack && address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Without this option, the previous process's closed connections would block the port for a minute.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn is_ipv6_disabled() -> bool {
    std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err()
}

/// Returns true for `0.0.0.0:PORT` together with `[::]:PORT`. They conflict, because the latter also accepts IPv4.
fn has_both_wildcards(addresses: &[SocketAddr], port: u16) -> bool {
    addresses.contains(&(Ipv4Addr::UNSPECIFIED, port).into())
        && addresses.contains(&(Ipv6Addr::UNSPECIFIED, port).into())
}
