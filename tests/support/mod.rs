//! Starts a server in this process on free ports, and calls it with the generated client code.

pub mod test_session;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ticketlock::config::ServerConfig;
use ticketlock::grpc::server::{ServeError, Server};
use ticketlock::grpc::{ErrorReason, Reloader};
use ticketlock::service::{IdSource, Service, unix_seconds};
use ticketlock::store::{MemoryStore, Store};
use ticketlock_core::sharding::ShardCount;
use ticketlock_proto::v1;
use ticketlock_proto::v1::admin_service_client::AdminServiceClient;
use ticketlock_proto::v1::lock_response::Event;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

/// A timeout that is long enough for all events in these tests, even on a slow machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

pub type LockClient = LockServiceClient<Channel>;

/// A running server. It stops when this value is dropped.
pub struct TestServer {
    /// The URL of the gRPC server, `http://127.0.0.1:PORT`.
    pub endpoint: String,
    /// The address of the HTTP server with `/metrics`.
    pub http: SocketAddr,
    pub service: Service,
    pub reloader: Reloader,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
}

/// Starts a server with the memory store.
pub async fn start_server(config: ServerConfig) -> TestServer {
    let store = MemoryStore::new([7; 16], config.shards, unix_seconds());
    start_server_over(Arc::new(store), config).await
}

pub async fn start_server_over(store: Arc<dyn Store>, config: ServerConfig) -> TestServer {
    let server = Server::start(store, config, IdSource::system()).await.expect("starts");
    let (service, reloader) = (server.service().clone(), server.reloader());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let pages = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
    let http = pages.local_addr().expect("bound");
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(server.run(listener, Some(pages), async move {
        // An error means that the test has ended and dropped the sender. Then the server stops, too.
        let _ = stopped.await;
    }));
    TestServer {
        endpoint,
        http,
        service,
        reloader,
        stop,
        task,
    }
}

impl TestServer {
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

    /// Waits until there are no holders and no waiters.
    pub async fn until_empty(&self) {
        let empty = async {
            while self
                .service
                .totals()
                .iter()
                .any(|totals| totals.holders + totals.waiters > 0)
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(PATIENCE, empty)
            .await
            .expect("all tickets have ended");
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

/// Returns a lock request with only the required fields.
pub fn request(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        key: key.into(),
        owner: owner.into(),
        ..v1::LockRequest::default()
    }
}

/// Returns an unlock request with a fencing token.
pub fn unlock(key: &str, owner: &str, token: u64) -> v1::UnlockRequest {
    v1::UnlockRequest {
        key: key.into(),
        owner: owner.into(),
        fencing_token: token,
        ..v1::UnlockRequest::default()
    }
}

pub fn proto_duration(seconds: i64, nanos: i32) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos })
}

/// Requests a lock, and returns the stream of its events.
pub async fn lock(locks: &mut LockClient, request: v1::LockRequest) -> Result<Streaming<v1::LockResponse>, Status> {
    locks.lock(request).await.map(tonic::Response::into_inner)
}

/// Returns the next message of a stream, or its error.
pub async fn message(stream: &mut Streaming<v1::LockResponse>) -> Result<Option<v1::LockResponse>, Status> {
    tokio::time::timeout(PATIENCE, stream.message())
        .await
        .expect("a message in time")
}

/// Returns the next event. Panics if the stream has ended.
pub async fn event(stream: &mut Streaming<v1::LockResponse>) -> Event {
    let next = async {
        loop {
            if let Some(event) = message(stream).await.expect("no error").expect("not the end").event {
                return event;
            }
        }
    };
    tokio::time::timeout(PATIENCE, next).await.expect("an event in time")
}

/// Returns the next event, which must be a grant.
pub async fn granted(stream: &mut Streaming<v1::LockResponse>) -> v1::Granted {
    match event(stream).await {
        Event::Granted(granted) => granted,
        other => panic!("a grant was expected, not {other:?}"),
    }
}

/// Returns the next event, which must be a position in the queue.
pub async fn queued(stream: &mut Streaming<v1::LockResponse>) -> v1::Queued {
    match event(stream).await {
        Event::Queued(queued) => queued,
        other => panic!("a position in the queue was expected, not {other:?}"),
    }
}

/// Returns the code and the reason of a status. The reason is empty if it is missing or has another domain.
pub fn code_and_reason(status: &Status) -> (Code, String) {
    let details = status.get_error_details();
    let info = details.error_info().filter(|info| info.domain == "ticketlock");
    (status.code(), info.map(|info| info.reason.clone()).unwrap_or_default())
}

/// Acquires a lock that is free. Returns its stream and its fencing token.
pub async fn hold(locks: &mut LockClient, key: &str, owner: &str) -> (Streaming<v1::LockResponse>, u64) {
    let mut stream = lock(locks, request(key, owner)).await.expect("taken");
    let token = granted(&mut stream).await.fencing_token;
    (stream, token)
}

/// Checks that the call failed with this reason, the code that belongs to it, and a message. Returns the status.
#[track_caller]
pub fn expect_error<T>(result: Result<T, Status>, expected: ErrorReason) -> Status {
    let status = result.err().unwrap_or_else(|| panic!("{expected:?} was expected"));
    assert_eq!(
        code_and_reason(&status),
        (expected.code(), expected.name().to_owned()),
        "{status:?}"
    );
    assert!(!status.message().is_empty(), "{expected:?} has no message");
    let hint = status.get_error_details().retry_info().is_some();
    assert_eq!(
        hint,
        expected.code() == Code::Unavailable || expected == ErrorReason::ShardBusy,
        "{expected:?}: only unavailable and overloaded servers send a retry delay"
    );
    status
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
