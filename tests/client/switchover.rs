//! Goal: a request without a wait timeout survives a planned failover, although the server that is shutting down keeps
//! answering until the next one is ready, and can exit at any moment.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use test_support::server::{StoppingServer, TestServer, listen, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::platform::{Dial, Io};
use ticketlock_client::{Client, Guard};
use ticketlock_proto::v1;
use tokio::net::TcpStream;
use tonic::body::Body;
use tower::{ServiceExt as _, service_fn};

/// Starts the shutdown of a memory server, which keeps draining while the returned lock is held.
async fn start_draining(server: TestServer) -> (StoppingServer, Guard) {
    let held = server.client("holder").await.lock("held").await.expect("granted");
    let mut stubs = server.locks().await;
    let stopping = server.stop();
    let probe = v1::TryLockRequest {
        key: "held".to_owned(),
        owner: "prober".to_owned(),
        ..Default::default()
    };
    while stubs.try_lock(probe.clone()).await.is_ok() {}
    (stopping, held)
}

/// Connects a client to `first`. Its second endpoint, `next`, refuses connections until `is_ready` returns true.
async fn connect(first: &str, next: &TestServer, is_ready: impl Fn() -> bool + Send + Sync + 'static) -> Client {
    let next_port = next.address.port();
    let dial: Dial = Arc::new(move |_, port| {
        let is_refused = port == next_port && !is_ready();
        Box::pin(async move {
            if is_refused {
                return Err(ErrorKind::ConnectionRefused.into());
            }
            Ok(Box::new(TcpStream::connect(("127.0.0.1", port)).await?) as Box<dyn Io>)
        })
    });
    let builder = Client::builder().endpoints([first, &next.endpoint]).dial(dial);
    builder.connect().await.expect("connected")
}

/// Decrements `left`, or returns false if it is zero.
fn count_down(left: &AtomicUsize) -> bool {
    left.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1))
        .is_ok()
}

/// Starts a gateway to `server`, and returns its URL. It answers probes as long as `calls_left` is above zero, and
/// counts that down for other calls. The call that reaches zero fails like all later ones, as if the server had exited.
async fn start_gateway(server: &TestServer, calls_left: Arc<AtomicUsize>) -> String {
    let upstream = server.channel().await;
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        if !request.uri().path().ends_with("/GetServerInfo") {
            count_down(&calls_left);
        }
        let has_exited = calls_left.load(Ordering::SeqCst) == 0;
        let upstream = upstream.clone();
        async move {
            if has_exited {
                return Err(io::Error::other("the server has exited"));
            }
            upstream.oneshot(request.map(Body::new)).await.map_err(io::Error::other)
        }
    });

    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move {
                let builder = auto::Builder::new(TokioExecutor::new());
                builder.serve_connection(TokioIo::new(connection), service).await
            });
        }
    });
    format!("http://{address}")
}

async fn expect_grant_by(next: &TestServer, client: &Client) {
    let _guard = client.lock("k").await.expect("granted by the next server");
    next.client("reader").await.try_lock("k").await.expect_err("held");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_waits_for_the_successor_of_a_draining_server() {
    let draining = start_server(ServerConfig::default()).await;
    let next = start_server(ServerConfig::default()).await;
    let refusals_left = Arc::new(AtomicUsize::new(usize::MAX));
    let refusals = Arc::clone(&refusals_left);
    let client = connect(&draining.endpoint, &next, move || !count_down(&refusals)).await;

    let _draining = start_draining(draining).await;
    refusals_left.store(3, Ordering::SeqCst);
    expect_grant_by(&next, &client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_fails_over_if_the_draining_server_exits_between_a_probe_and_the_retry() {
    for rejections in 0..3 {
        let draining = start_server(ServerConfig::default()).await;
        let next = start_server(ServerConfig::default()).await;
        let calls_left = Arc::new(AtomicUsize::new(rejections + 1));
        let gateway = start_gateway(&draining, Arc::clone(&calls_left)).await;
        let client = connect(&gateway, &next, move || calls_left.load(Ordering::SeqCst) == 0).await;

        let _draining = start_draining(draining).await;
        expect_grant_by(&next, &client).await;
    }
}
