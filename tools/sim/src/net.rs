//! Connects the servers and their clients over the simulated network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use ticketlock::internals::grpc::connection::{Accepted, Listen, Peer};
use ticketlock::internals::store::BoxFuture;
use ticketlock_client::platform::{Dial, Io};
use turmoil::net::{TcpListener, TcpStream};

const PORT: u16 = 8476;

/// Returns the host name of a server.
#[must_use]
pub fn server_name(server: u32) -> String {
    format!("server-{server}")
}

/// Returns the URL at which clients reach a server.
#[must_use]
pub fn server_url(server: u32) -> String {
    format!("http://{}:{PORT}", server_name(server))
}

/// Accepts connections on the simulated host of a server.
pub struct SimListener(TcpListener);

impl SimListener {
    pub async fn bind() -> io::Result<Self> {
        Ok(Self(TcpListener::bind(("0.0.0.0", PORT)).await?))
    }
}

impl Listen for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async { Ok((Box::new(self.0.accept().await?.0) as _, Peer::Unknown)) })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Returns a function that connects from a simulated host to another one.
#[must_use]
pub fn dial() -> Dial {
    Arc::new(|host, port| {
        Box::pin(async move {
            let stream = TcpStream::connect((host, port)).await?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    })
}
