//! The sources of new connections.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use std::{fmt, io};

#[cfg(target_os = "linux")]
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use crate::store::BoxFuture;

/// The byte stream of a connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ByteStream for T {}

/// A new connection, and what is known about its client.
pub type Accepted = (Box<dyn ByteStream>, Peer);

/// Accepts connections. Implemented by TCP listeners, and by the network of the simulation.
pub trait Listen: Send + 'static {
    /// Waits for the next connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>>;

    /// Returns the address of this listener.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Returns true if this listener has a loopback address.
    fn has_loopback_address(&self) -> bool {
        self.local_addr()
            .is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    /// Makes each connection that is accepted from now on fail once data that they sent has gone unacknowledged for `timeout`, where the transport
    /// supports that.
    fn set_ack_timeout(&self, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }
}

impl Listen for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            let (stream, address) = accept_tcp(self).await?;
            Ok((Box::new(stream) as _, Peer::Address(address)))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }

    #[cfg(target_os = "linux")]
    fn set_ack_timeout(&self, timeout: Duration) -> io::Result<()> {
        // The kernel reads the option as a signed number.
        let millis = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
        Ok(sockopt::set_tcp_user_timeout(self, millis.cast_unsigned())?)
    }
}

async fn accept_tcp(listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, address) = listener.accept().await?;
    // Disable Nagle's algorithm, which would delay small frames such as grants.
    stream.set_nodelay(true)?;
    // A connection that arrived before `set_ack_timeout` has not inherited the option. That call reports the errors.
    #[cfg(target_os = "linux")]
    if let Ok(millis) = sockopt::tcp_user_timeout(listener) {
        let _ = sockopt::set_tcp_user_timeout(&stream, millis);
    }
    Ok((stream, address))
}

/// Accepts the connections of several listeners.
impl Listen for Vec<TcpListener> {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        let accepting = self.iter_mut().map(Listen::accept);
        Box::pin(async {
            let (accepted, _index, _others) = futures_util::future::select_all(accepting).await;
            accepted
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.first().ok_or(io::ErrorKind::NotConnected)?.local_addr()
    }

    fn has_loopback_address(&self) -> bool {
        self.iter().any(Listen::has_loopback_address)
    }

    fn set_ack_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.iter().try_for_each(|listener| listener.set_ack_timeout(timeout))
    }
}

/// The client of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    Address(SocketAddr),
    /// The id of a user of this machine, who has opened the socket for operators.
    User(u32),
    /// The client runs in this process.
    Unknown,
}

impl Peer {
    pub(super) fn ip(self) -> Option<IpAddr> {
        match self {
            Self::Address(address) => Some(address.ip().to_canonical()),
            Self::User(_) | Self::Unknown => None,
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::User(user) => write!(f, "user {user}"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_from_before_the_startup_gets_the_ack_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let _client = TcpStream::connect(address).await.expect("the kernel queues it");
        listener.set_ack_timeout(Duration::from_secs(15)).expect("supported");

        let (stream, _) = accept_tcp(&listener).await.expect("accepted");
        assert_eq!(sockopt::tcp_user_timeout(&stream), Ok(15_000));
    }
}
