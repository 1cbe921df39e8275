//! Starts a server in this process, on free ports.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::grpc::{Reloader, ServeError, Server};
use ticketlock::internals::service::{Clock, IdSource, Service, unix_seconds};
use ticketlock::internals::store::{MemoryStore, Store, file};
use ticketlock::internals::telemetry::Telemetry;
use ticketlock_client::{Client, LockInfo};
use ticketlock_core::sharding::ShardCount;
use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_client::AdminServiceClient;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

use crate::PATIENCE;
use crate::calls::LockClient;
use crate::ports::free_port;
use crate::wait::wait_until_async;

/// A running server. It stops when this value is dropped.
pub struct TestServer {
    /// The URL of the gRPC server, `http://127.0.0.1:PORT`.
    pub endpoint: String,
    /// The address of the gRPC server.
    pub address: SocketAddr,
    /// The address of the HTTP server with `/metrics`.
    pub http: SocketAddr,
    pub service: Service,
    pub reloader: Reloader,
    pub telemetry: Arc<Telemetry>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
}

/// Starts a server with the default configuration and the memory store. It runs until the runtime ends.
pub async fn serve() -> SocketAddr {
    start_server(ServerConfig::default()).await.detach()
}

/// Starts a server with the memory store.
pub async fn start_server(config: ServerConfig) -> TestServer {
    start_server_over(Arc::new(memory_store(&config)), config).await
}

/// Starts a server with this store.
pub async fn start_server_over(store: Arc<dyn Store>, config: ServerConfig) -> TestServer {
    start_server_on(listen().await.0, store, config).await
}

/// Starts a server with the default configuration and the file store in `dir`. A restart passes the address of the earlier server.
pub async fn start_file_server(dir: &Path, address: Option<SocketAddr>) -> TestServer {
    let address = address.unwrap_or_else(|| ([127, 0, 0, 1], free_port()).into());
    let listener = TcpListener::bind(address).await.expect("the address is free");
    start_server_on(listener, open_file_store(dir).await, ServerConfig::default()).await
}

/// Starts a server on a port that the test has already opened.
pub async fn start_server_on(listener: TcpListener, store: Arc<dyn Store>, config: ServerConfig) -> TestServer {
    crate::open_files::raise_limit();
    let server = Server::start(store, config, IdSource::system()).await.expect("starts");
    let (service, reloader) = (server.service().clone(), server.reloader());
    let telemetry = Arc::clone(server.telemetry());
    let address = listener.local_addr().expect("bound");
    let (pages, http) = listen().await;
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(server.run(listener, Some(pages), async move {
        // An error means that the test has ended and dropped the sender. Then the server stops, too.
        let _ = stopped.await;
    }));
    TestServer {
        endpoint: format!("http://{address}"),
        address,
        http,
        service,
        reloader,
        telemetry,
        stop,
        task,
    }
}

impl TestServer {
    /// Lets the server run until the runtime ends. Returns its address.
    pub fn detach(self) -> SocketAddr {
        std::mem::forget(self.stop);
        self.address
    }

    /// Connects the Rust client.
    pub async fn client(&self, owner: &str) -> Client {
        connect(self.address, owner).await
    }

    /// Opens a new connection.
    pub async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(self.endpoint.clone()).expect("an address");
        endpoint.connect().await.expect("connects")
    }

    /// Returns a client of the lock API with its own connection.
    pub async fn locks(&self) -> LockClient {
        LockServiceClient::new(self.channel().await)
    }

    /// Returns a client of the operator API, over its unix socket.
    pub async fn admin(&self) -> AdminServiceClient<Channel> {
        let info = self.locks().await.get_server_info(v1::GetServerInfoRequest {}).await;
        let socket = info.expect("answered").into_inner().admin_socket;
        let endpoint = Endpoint::from_shared(format!("unix:{socket}")).expect("a path");
        AdminServiceClient::new(endpoint.connect().await.expect("connects"))
    }

    /// Starts the shutdown. [`StoppingServer::ended`] waits for its end.
    pub fn stop(self) -> StoppingServer {
        self.stop.send(()).expect("still running");
        StoppingServer { task: self.task }
    }

    /// Waits until the server has stopped because a client has drained it.
    pub async fn drained(self) {
        StoppingServer { task: self.task }.ended().await;
    }

    /// Waits until the queue of a key has this length.
    pub async fn until_waiters(&self, key: &str, count: u64) {
        let has_length = async || {
            let view = self.service.read_key(key, 0, None).await.expect("the shard answers");
            view.waiters_total == count
        };
        wait_until_async(&format!("{key} has {count} waiters"), has_length).await;
    }

    /// Waits until there are no holders and no waiters.
    pub async fn until_empty(&self) {
        let is_empty = async || {
            let shards = self.service.totals();
            shards.iter().all(|totals| totals.holders + totals.waiters == 0)
        };
        wait_until_async("all tickets have ended", is_empty).await;
    }
}

/// A server that is shutting down.
pub struct StoppingServer {
    task: JoinHandle<Result<(), ServeError>>,
}

impl StoppingServer {
    /// Waits until the server has stopped without an error.
    pub async fn ended(self) {
        tokio::time::timeout(PATIENCE, self.task)
            .await
            .expect("in time")
            .expect("no panic")
            .expect("ends well");
    }
}

/// Returns the default configuration with two shards and the changes of the test.
pub fn config(change: impl FnOnce(&mut ServerConfig)) -> ServerConfig {
    let shards = ShardCount::new(2).expect("a power of two");
    let mut config = ServerConfig {
        shards,
        ..ServerConfig::default()
    };
    change(&mut config);
    config
}

/// Returns an empty memory store for a server with this configuration.
pub fn memory_store(config: &ServerConfig) -> MemoryStore {
    MemoryStore::new([7; 16], config.shards, unix_seconds())
}

/// Opens the file store in `dir`, for a server with the default configuration.
pub async fn open_file_store(dir: &Path) -> Arc<dyn Store> {
    let (shards, ids) = (ServerConfig::default().shards, IdSource::system());
    Arc::new(
        file::open(dir, shards, None, Clock::new(), &ids)
            .await
            .expect("a store"),
    )
}

/// Opens a listener on a free local port.
pub async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    (listener, address)
}

/// Connects a client to this address, for example that of a proxy.
pub async fn connect(address: SocketAddr, owner: &str) -> Client {
    let builder = Client::builder().endpoint(format!("http://{address}")).owner(owner);
    builder.connect().await.expect("connected")
}

/// Reads the state of a key until it satisfies `condition`, for conditions that have no event.
pub async fn wait_for_lock(client: &Client, key: &str, condition: impl Fn(&LockInfo) -> bool) -> LockInfo {
    let expected_state = async || {
        let lock = client.get(key).await.expect("the server responds");
        condition(&lock).then_some(lock)
    };
    wait_until_async(&format!("{key} has the expected state"), expected_state).await
}
