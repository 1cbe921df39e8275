//! What gRPC clients see around a failover. The servers share a journal in memory, and are connected by pipes, so that the time can be
//! simulated.

mod held_calls;
mod unreachable;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use test_support::calls::{LockClient, code_and_reason};
use ticketlock::internals::config::{AdminAccess, ServerConfig};
use ticketlock::internals::grpc::Server;
use ticketlock::internals::grpc::connection::{Accepted, Listen, Peer};
use ticketlock::internals::service::{IdSource, Service};
use ticketlock::internals::store::{BoxFuture, Role};
use ticketlock_core::sharding::ShardCount;
use ticketlock_proto::{SEEKS_ACTIVE_HEADER, v1};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

use super::TestJournal;

const PIPE_BYTES: usize = 256 * 1024;

/// A server with the complete API.
struct Node {
    service: Service,
    connections: mpsc::UnboundedSender<DuplexStream>,
    /// Once this is true, the connections stay open but deliver nothing.
    is_cut_off: watch::Sender<bool>,
    /// Dropping this stops the server, as SIGTERM does.
    _stop: oneshot::Sender<()>,
}

struct PipeListener(mpsc::UnboundedReceiver<DuplexStream>);

impl Listen for PipeListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async {
            match self.0.recv().await {
                Some(pipe) => Ok((Box::new(pipe) as _, Peer::Unknown)),
                None => std::future::pending().await,
            }
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Node {
    async fn start(journal: &TestJournal, seed: u64) -> Self {
        Self::start_with(journal, seed, ServerConfig::default()).await
    }

    /// Starts a server, and gives it time to find its role.
    async fn start_with(journal: &TestJournal, seed: u64, config: ServerConfig) -> Self {
        let config = ServerConfig {
            shards: ShardCount::new(1).expect("a power of two"),
            admin: AdminAccess::AllClients,
            ..config
        };
        let store = Arc::new(journal.start_server(seed).await);
        let server = Server::start(store, config, IdSource::seeded(seed)).await;
        let server = server.expect("the server starts");
        let service = server.service().clone();
        let (connections, accepted) = mpsc::unbounded_channel();
        let (stop, stopped) = oneshot::channel();
        tokio::spawn(server.run(PipeListener(accepted), None, async { drop(stopped.await) }));
        sleep(Duration::from_millis(10)).await;
        Self {
            service,
            connections,
            is_cut_off: watch::Sender::new(false),
            _stop: stop,
        }
    }

    /// Opens a connection. A standby closes it after a rejection, and the channel then opens another.
    async fn channel(&self) -> Channel {
        let connections = self.connections.clone();
        let is_cut_off = self.is_cut_off.subscribe();
        let connector = tower::service_fn(move |_| {
            let (client, near) = duplex(PIPE_BYTES);
            let (far, server) = duplex(PIPE_BYTES);
            tokio::spawn(forward(near, far, is_cut_off.clone()));
            let sent = connections.send(server).map_err(io::Error::other);
            async { sent.map(|()| TokioIo::new(client)) }
        });
        let endpoint = Endpoint::from_static("http://localhost");
        endpoint.connect_with_connector(connector).await.expect("connected")
    }

    async fn client(&self) -> LockClient {
        LockClient::new(self.channel().await)
    }

    fn is_active(&self) -> bool {
        self.service.role() == Some(Role::Active)
    }
}

async fn forward(mut near: DuplexStream, mut far: DuplexStream, mut is_cut_off: watch::Receiver<bool>) {
    let cut = async { is_cut_off.wait_for(|is_cut_off| *is_cut_off).await.is_ok() };
    tokio::select! {
        biased;
        true = cut => std::future::pending().await,
        _ = copy_bidirectional(&mut near, &mut far) => {}
    }
}

fn try_request(key: &str) -> Request<v1::TryLockRequest> {
    Request::new(v1::TryLockRequest {
        key: key.into(),
        owner: "owner".into(),
        ..Default::default()
    })
}

/// Returns the call with which the Rust client searches for the active server.
fn search_request() -> Request<v1::GetServerInfoRequest> {
    let mut request = Request::new(v1::GetServerInfoRequest {});
    let value = "true".parse().expect("a header value");
    request.metadata_mut().insert(SEEKS_ACTIVE_HEADER, value);
    request
}

/// Opens a session that sends nothing after its `Hello`.
async fn open_session(client: &mut LockClient) -> Result<Streaming<v1::SessionResponse>, Status> {
    open_session_with(client, Vec::new()).await
}

/// Opens a session that sends nothing after its `Hello` and `calls`.
async fn open_session_with(
    client: &mut LockClient,
    calls: Vec<v1::SessionCall>,
) -> Result<Streaming<v1::SessionResponse>, Status> {
    let hello = v1::SessionRequest {
        number: 1,
        calls,
        hello: Some(v1::Hello {
            owner: "owner".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let requests = tokio_stream::StreamExt::chain(tokio_stream::once(hello), tokio_stream::pending());
    let mut responses = client.session(requests).await?.into_inner();
    assert!(responses.message().await?.is_some_and(|first| first.welcome.is_some()));
    Ok(responses)
}

/// Returns the reason of a call's error, or "OK", and the milliseconds that the call took.
async fn timed<T>(call: impl Future<Output = Result<T, Status>>) -> (String, u128) {
    let started = Instant::now();
    let reason = match call.await {
        Ok(_) => "OK".to_owned(),
        Err(status) => code_and_reason(&status).1,
    };
    (reason, started.elapsed().as_millis())
}
