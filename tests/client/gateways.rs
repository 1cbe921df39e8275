//! Goal: a client works behind a gateway that speaks HTTP/2 itself, and allows few streams on a connection.

use std::time::Duration;

use futures_util::future::try_join_all;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use test_support::PATIENCE;
use test_support::server::{TestServer, listen, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock_client::{Client, Outcome, Unlocked};
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt as _;

/// Starts a gateway, and returns its URL. It only forwards requests with the header `x-team: red` and the user agent of the client.
async fn start_gateway(server: &TestServer, streams_max: u32) -> String {
    let (listener, address) = listen().await;
    let upstream = server.channel().await;
    let service = upstream.map_request(|request: http::Request<hyper::body::Incoming>| {
        let header = |name| request.headers().get(name).expect(name).as_bytes();
        assert_eq!(header("x-team"), b"red");
        assert!(header("user-agent").starts_with(b"ticketlock-rust/"));
        request.map(Body::new)
    });
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            connection.set_nodelay(true).expect("a socket");
            let service = TowerToHyperService::new(service.clone());
            tokio::spawn(async move {
                let mut builder = auto::Builder::new(TokioExecutor::new());
                builder.http2().max_concurrent_streams(streams_max);
                builder.serve_connection(TokioIo::new(connection), service).await
            });
        }
    });
    format!("http://{address}")
}

async fn use_all_kinds_of_calls(client: &Client) {
    let _watch = client.watch("").await.expect("a watch");
    let locks = (0..25).map(|number| client.lock(format!("k{number}")).into_future());
    let guards = try_join_all(locks).await.expect("granted");
    try_join_all(guards.iter().map(|guard| client.get(guard.key())))
        .await
        .expect("answered");
    let unlocks = guards.into_iter().map(|guard| guard.unlock(Outcome::success()));
    for result in try_join_all(unlocks).await.expect("answered") {
        assert_eq!(result, Unlocked::Unlocked);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_do_not_wait_behind_long_streams() {
    let server = start_server(ServerConfig::default()).await;
    for (streams_max, plain_streams) in [(1, false), (1, true), (10, false), (10, true)] {
        let builder = Client::builder().endpoint(start_gateway(&server, streams_max).await);
        let builder = builder.header("X-Team", "red").expect("valid");
        // After a timeout, a call would be repeated on a new connection, and would hide the defect.
        let builder = builder.call_timeout(Duration::from_secs(3_600));
        let client = builder.plain_streams(plain_streams).connect().await.expect("connected");
        let finished = timeout(PATIENCE, use_all_kinds_of_calls(&client)).await;
        assert!(finished.is_ok(), "{streams_max} streams, plain_streams={plain_streams}");
    }
}
