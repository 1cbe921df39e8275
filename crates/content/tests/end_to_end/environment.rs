//! The test environment: a lock server in this process, and a directory that nodes share.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use test_support::faulty_store::{Faults, FaultyStore};
use test_support::server::{memory_store, start_server_over};
use test_support::wait::wait_until_async;
use ticketlock::internals::config::ServerConfig;
use ticketlock_content::client::Client;
use ticketlock_content::{ClientConfig, Digest, Node, NodeBuilder, Writer};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The timeout for all waits. It is only reached if a test fails.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A lock server and a temporary directory. Both end when the test ends.
pub struct TestEnvironment {
    /// The URL of the server, `http://HOST:PORT`.
    pub url: String,
    /// The address of the server's metrics.
    metrics_address: SocketAddr,
    /// The directory that the nodes share.
    pub directory: TempDir,
}

impl TestEnvironment {
    pub async fn new() -> Self {
        Self::with(ServerConfig::default(), Faults::default()).await
    }

    /// Starts a server with this configuration and a store that fails according to `faults`.
    pub async fn with(config: ServerConfig, faults: Faults) -> Self {
        let store = FaultyStore::new(memory_store(&config), faults);
        let server = start_server_over(Arc::new(store), config).await;
        Self {
            metrics_address: server.http,
            url: format!("http://{}", server.detach()),
            directory: tempfile::tempdir().expect("a temporary directory"),
        }
    }

    pub fn config(&self, node_id: &str) -> ClientConfig {
        ClientConfig::new(&self.url, node_id)
    }

    pub fn builder(&self, node_id: &str) -> NodeBuilder {
        self.builder_with(self.config(node_id))
    }

    /// Returns a builder for a node whose lock keys are those of [`key`].
    pub fn builder_with(&self, config: ClientConfig) -> NodeBuilder {
        Node::builder(config, self.directory.path()).kind("layer")
    }

    /// Returns a node with this id.
    pub fn node(&self, node_id: &str) -> Node {
        self.builder(node_id).open().expect("opened")
    }

    /// Returns a client to observe and change locks independently of the nodes.
    pub async fn client(&self) -> Client {
        Client::connect(&self.url).await.expect("connected")
    }

    /// Waits until the queue of the key has exactly `count` waiters. The server may still be loading the key after a failed commit.
    pub async fn wait_for_waiters(&self, key: &str, count: u64) {
        let client = self.client().await;
        let has_waiters = async || match client.get(key).await {
            Ok(lock) => lock.waiters_total == count,
            Err(error) => {
                assert_eq!(error.reason(), "STORE_UNAVAILABLE", "{error}");
                false
            }
        };
        wait_until_async(&format!("{key} has {count} waiters"), has_waiters).await;
    }

    /// Returns the server's metrics about clients: calls, acquisitions, unlocks and open connections.
    pub async fn client_metrics(&self) -> Vec<String> {
        const METRIC_NAMES: [&str; 4] = [
            "ticketlock_request_seconds_count",
            "ticketlock_acquisitions_total",
            "ticketlock_unlocks_total",
            "ticketlock_connections ",
        ];
        let text = self.metrics().await;
        let is_client_metric = |line: &&str| METRIC_NAMES.iter().any(|name| line.starts_with(name));
        let mut lines: Vec<String> = text.lines().filter(is_client_metric).map(str::to_owned).collect();
        lines.sort();
        assert!(
            lines.iter().any(|line| line.starts_with("ticketlock_connections ")),
            "{text}"
        );
        lines
    }

    async fn metrics(&self) -> String {
        let mut stream = TcpStream::connect(self.metrics_address).await.expect("connects");
        let request = "GET /metrics HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read");
        response
    }

    /// Checks that there are no partial files.
    #[track_caller]
    pub fn check_no_partial(&self) {
        let left = entries(&self.directory.path().join("partial"));
        assert!(left.is_empty(), "remaining partial files: {left:?}");
    }
}

/// Returns the names of the entries of a directory.
pub fn entries(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("an existing directory");
    entries
        .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
        .collect()
}

/// Returns content and its resource id, which is the digest of the content.
pub fn layer(text: &str) -> (String, Vec<u8>) {
    let content = text.repeat(1_000).into_bytes();
    (Digest::of(&content).to_string(), content)
}

/// Returns the key of a layer's lock.
pub fn key(resource_id: &str) -> String {
    ticketlock_content::lock_key("layer", resource_id).expect("a key")
}

/// Writes the content in several chunks and commits it.
pub async fn write(writer: &mut Writer, content: &[u8]) {
    assert!(writer.is_locked(), "{writer:?}");
    for chunk in content.chunks(700) {
        assert_eq!(writer.write(chunk).expect("written"), chunk.len());
    }
    writer.commit().await.expect("committed");
}

/// Pulls a resource that has no references yet.
pub async fn pull(node: &Node, resource_id: &str, content: &[u8]) {
    let mut writer = node.pull(resource_id).open().await.expect("opened");
    write(&mut writer, content).await;
    writer.close().await.expect("closed");
}

/// Returns the ids of the nodes that hold a reference to the resource.
pub async fn nodes(node: &Node, resource_id: &str) -> Vec<String> {
    let count = node.references(resource_id).await.expect("read");
    count.nodes().map(str::to_owned).collect()
}

/// Returns the visible content of a resource.
pub fn content(node: &Node, resource_id: &str) -> Option<Vec<u8>> {
    fs::read(node.path(resource_id)).ok()
}
