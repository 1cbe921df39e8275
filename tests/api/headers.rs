//! Goal: the server follows the gRPC protocol for deadlines and compression, also for clients that do not enforce them themselves.

use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use prost::Message as _;
use test_support::calls::{expect_error, hold, message, queued, request};
use test_support::server::{TestServer, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use tonic::Status;
use tonic::body::Body;

use crate::errors::start_server_with_faults;

/// Sends a request with this header. It uses no channel of tonic, which would apply a deadline itself.
async fn call_with(server: &TestServer, method: &str, (name, value): (&str, &str)) -> http::Response<Body> {
    let message = request("k", "o").encode_to_vec();
    let body = [
        &[0, 0, 0, 0, u8::try_from(message.len()).expect("short")],
        message.as_slice(),
    ]
    .concat();
    let request = http::Request::post(format!("{}/ticketlock.v1.LockService/{method}", server.endpoint))
        .header("content-type", "application/grpc")
        .header(name, value)
        .body(Body::new(axum::body::Body::from(body)));
    let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
    let response = client.request(request.expect("valid")).await;
    response.expect("answered").map(Body::new)
}

#[tokio::test]
async fn a_deadline_ends_a_waiting_stream_and_its_ticket() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let holder = hold(&mut locks, "k", "holder").await;
    // The client of tonic only applies this time to the first response.
    let mut waiting = tonic::Request::new(request("k", "late"));
    waiting.set_timeout(std::time::Duration::from_secs(4));
    let mut waiting = locks.lock(waiting).await.expect("queued").into_inner();
    queued(&mut waiting).await;
    expect_error(message(&mut waiting).await, ErrorReason::DeadlineExceeded);
    let key = v1::GetLockRequest {
        key: "k".into(),
        ..Default::default()
    };
    let state = locks.get_lock(key).await.expect("read").into_inner();
    assert_eq!(state.lock.map(|it| (it.holders_total, it.waiters_total)), Some((1, 0)));
    drop(holder);
}

#[tokio::test]
async fn a_deadline_ends_a_call_that_waits_for_the_store() {
    let (server, faults) = start_server_with_faults(|_| {}).await;
    faults.hold_commits(server.service.shards().shard_of("k"));
    let response = call_with(&server, "TryLock", ("grpc-timeout", "50m")).await;
    let status = Status::from_header_map(response.headers()).expect("an error");
    expect_error::<()>(Err(status), ErrorReason::DeadlineExceeded);
}

#[tokio::test]
async fn a_refused_compression_names_the_accepted_ones() {
    let server = start_server(ServerConfig::default()).await;
    let response = call_with(&server, "TryLock", ("grpc-encoding", "gzip")).await;
    let accepted = response.headers().get("grpc-accept-encoding");
    assert_eq!(accepted.and_then(|it| it.to_str().ok()), Some("identity"));
    let status = Status::from_header_map(response.headers()).expect("an error");
    expect_error::<()>(Err(status), ErrorReason::Unimplemented);
}
