//! A server in this process, and a proxy that can disconnect its clients and counts the bytes that they send.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ticketlock::ServerConfig;
use ticketlock_client::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::support::{TestServer, start_server};

/// A server that runs in the runtime of the test.
pub struct LocalServer {
    address: SocketAddr,
    server: TestServer,
}

impl LocalServer {
    pub async fn start() -> Self {
        let server = start_server(ServerConfig::default()).await;
        let address = server.endpoint.trim_start_matches("http://").parse();
        Self {
            address: address.expect("an address"),
            server,
        }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Connects a client directly to the server.
    pub async fn client(&self, owner: &str) -> Client {
        self.client_over(self.address, owner).await
    }

    /// Connects a client to this address, for example that of a proxy.
    pub async fn client_over(&self, address: SocketAddr, owner: &str) -> Client {
        let builder = Client::builder().endpoint(format!("http://{address}")).owner(owner);
        builder.connect().await.expect("connected")
    }

    pub async fn until_empty(&self) {
        self.server.until_empty().await;
    }

    /// Starts a proxy for the server. Returns its address, a sender that closes all its connections, and the number of bytes that
    /// the clients have sent.
    pub async fn start_proxy(&self) -> (SocketAddr, watch::Sender<bool>, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let proxy_address = listener.local_addr().expect("an address");
        let (disconnect, disconnects) = watch::channel(false);
        let bytes = Arc::new(AtomicUsize::new(0));
        let (server, counted) = (self.address, Arc::clone(&bytes));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (mut disconnects, bytes) = (disconnects.clone(), Arc::clone(&counted));
                // Earlier disconnects do not affect this connection.
                disconnects.mark_unchanged();
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = disconnects.changed() => {}
                        _ = forward(client, server, &bytes) => {}
                    }
                });
            }
        });
        (proxy_address, disconnect, bytes)
    }
}

/// Forwards both directions of a connection until one of them ends.
async fn forward(client: TcpStream, server: SocketAddr, bytes: &AtomicUsize) -> std::io::Result<()> {
    let server = TcpStream::connect(server).await?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let up = async {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let count = from_client.read(&mut buffer).await?;
            if count == 0 {
                return Ok(());
            }
            bytes.fetch_add(count, Ordering::Relaxed);
            to_server.write_all(buffer.get(..count).unwrap_or_default()).await?;
        }
    };
    let down = async {
        tokio::io::copy(&mut from_server, &mut to_client).await?;
        Ok(())
    };
    tokio::select! {
        biased;
        result = up => result,
        result = down => result,
    }
}

/// Returns the number in an environment variable, or `default` if there is none.
pub fn number_from(name: &str, default: usize) -> usize {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}
