//! Starts Ticketlock servers in the test process, and creates clients and stores for them.

use std::net::SocketAddr;
use std::sync::Arc;

use test_support::server::{serve, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::service::Service;
use ticketlock::internals::telemetry::Telemetry;
use ticketlock_client::Client;
use ticketlock_recipes::{LockStore, ServerStore};

/// A Ticketlock server, and functions that connect to it.
pub struct TestServer {
    endpoint: String,
}

impl TestServer {
    pub async fn new() -> Self {
        let endpoint = format!("http://{}", serve().await);
        Self { endpoint }
    }

    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub async fn client(&self, owner: &str) -> Client {
        let client = Client::builder().endpoint(&self.endpoint).owner(owner).connect().await;
        client.expect("connected")
    }

    pub async fn store(&self, owner: &str) -> Arc<dyn LockStore> {
        server_store(self.client(owner).await)
    }
}

/// Creates a store that uses this client, without a prefix.
pub fn server_store(client: Client) -> Arc<dyn LockStore> {
    Arc::new(ServerStore::new(client, ""))
}

/// Starts a server, and also returns the objects that render its metrics.
pub async fn start_server_with_telemetry() -> (Arc<Telemetry>, Service, SocketAddr) {
    let server = start_server(ServerConfig::default()).await;
    (Arc::clone(&server.telemetry), server.service.clone(), server.detach())
}
