//! Goal: the client and the CLI promptly reject a server older than 0.12.0, and use every other one. The servers are
//! real, behind a gateway that edits what they report about themselves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use test_support::PATIENCE;
use test_support::built::binary;
use test_support::programs::isolated;
use test_support::server::{TestServer, config, listen, start_server};
use ticketlock_client::{Client, Error, FailureKind};
use ticketlock_proto::codec::Codec;
use ticketlock_proto::v1;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tower::{ServiceExt as _, service_fn};

/// Longer than any test, so that a retry until this timeout fails it.
const HOUR: Duration = Duration::from_secs(3_600);
/// A version whose `Welcome` has no `store`.
const OLD: &str = "0.9.0";

struct Gateway {
    url: String,
    /// The number of `GetServerInfo` calls so far.
    probes: Arc<AtomicUsize>,
}

/// Starts a gateway at which `server` reports `version`. With `active_server`, it appears as a standby of that server.
async fn start_gateway(server: &TestServer, version: &'static str, active_server: Option<&str>) -> Gateway {
    let real = server.locks().await.get_server_info(v1::GetServerInfoRequest {}).await;
    let info = v1::GetServerInfoResponse {
        version: version.to_owned(),
        active: active_server.is_none(),
        active_server: active_server.unwrap_or_default().to_owned(),
        ..real.expect("answered").into_inner()
    };

    let probes = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&probes);
    let upstream = server.channel().await;
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (info, upstream, counter) = (info.clone(), upstream.clone(), Arc::clone(&counter));
        async move {
            let request = request.map(Body::new);
            match request.uri().path() {
                "/ticketlock.v1.LockService/GetServerInfo" => {
                    counter.fetch_add(1, Ordering::SeqCst);
                    Ok(report(info, request).await)
                }
                "/ticketlock.v1.LockService/Session" if version == OLD => Ok(welcome_without_store(request).await),
                _ => upstream.oneshot(request).await,
            }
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
    let url = format!("http://{address}");
    Gateway { url, probes }
}

async fn report(info: v1::GetServerInfoResponse, request: http::Request<Body>) -> http::Response<Body> {
    let answer = move |_: Request<v1::GetServerInfoRequest>| std::future::ready(Ok(Response::new(info.clone())));
    Grpc::new(Codec::default()).unary(service_fn(answer), request).await
}

async fn welcome_without_store(request: http::Request<Body>) -> http::Response<Body> {
    let answer = |_: Request<Streaming<v1::SessionRequest>>| {
        let welcome = v1::SessionResponse {
            welcome: Some(v1::Welcome::default()),
            ..Default::default()
        };
        let responses = stream::iter([Ok::<_, Status>(welcome)]).chain(stream::pending());
        std::future::ready(Ok(Response::new(responses)))
    };
    Grpc::new(Codec::default()).streaming(service_fn(answer), request).await
}

async fn expect_too_old<T>(old: &Gateway, call: impl IntoFuture<Output = Result<T, Error>>) {
    let error = timeout(PATIENCE, call)
        .await
        .expect("no retries")
        .err()
        .expect("rejected");
    assert_eq!(error.reason(), "SERVER_TOO_OLD", "{error}");
    assert!(matches!(&error, Error::Failed(failure) if failure.kind == FailureKind::FailedPrecondition));
    assert!(!error.is_retryable() && error.has_no_side_effects());
    for part in [old.url.as_str(), OLD, "upgrade the server"] {
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_reaches_an_old_server() {
    let server = start_server(config(|_| {})).await;
    let old = start_gateway(&server, OLD, None).await;
    let builder = || Client::builder().endpoint(&old.url).connect_timeout(HOUR);
    expect_too_old(&old, builder().retry_for(HOUR).connect()).await;

    for plain_streams in [false, true] {
        let client = builder().plain_streams(plain_streams).connect_lazy().expect("valid");
        expect_too_old(&old, client.lock("k").wait(HOUR)).await;
        expect_too_old(&old, client.try_lock("k")).await;
        expect_too_old(&old, client.get("k")).await;
        expect_too_old(&old, client.watch("k")).await;
        expect_too_old(&old, client.follow("k").changed()).await;
        timeout(PATIENCE, client.flush()).await.expect("nothing to cancel");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_supported_server_costs_one_probe() {
    let server = start_server(config(|_| {})).await;
    for version in ["0.12.0", "0.13.0-rc.1", "1.0.0"] {
        let gateway = start_gateway(&server, version, None).await;
        let client = Client::connect(&gateway.url).await.expect(version);
        let _guard = client.lock(version).await.expect("granted");
        assert_eq!(gateway.probes.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_endpoint_does_not_hide_a_current_one() {
    let server = start_server(config(|_| {})).await;
    let old = start_gateway(&server, OLD, None).await;
    let old_standby = start_gateway(&server, OLD, Some(&server.endpoint)).await;

    for endpoints in [
        vec![&old.url, &server.endpoint],
        vec![&server.endpoint, &old.url],
        vec![&old_standby.url],
    ] {
        let client = Client::builder()
            .endpoints(endpoints)
            .connect()
            .await
            .expect("connected");
        assert_eq!(client.server_url(), server.endpoint);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_standby_nor_a_hung_endpoint_delays_the_error() {
    let server = start_server(config(|_| {})).await;
    let old = start_gateway(&server, OLD, None).await;
    let standby = start_gateway(&server, "0.12.0", Some(&old.url)).await;
    let (_listener, hung) = listen().await;

    for other in [standby.url, format!("http://{hung}")] {
        let builder = Client::builder().endpoints([&other, &old.url]);
        expect_too_old(&old, builder.connect_timeout(HOUR).retry_for(HOUR).connect()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_notices_an_old_server_after_a_change_of_endpoints() {
    let server = start_server(config(|_| {})).await;
    let old = start_gateway(&server, OLD, None).await;
    let client = server.client("worker").await;

    client.set_endpoints([&old.url]).expect("valid");
    expect_too_old(&old, client.lock("k").wait(HOUR)).await;
    expect_too_old(&old, client.get("k")).await;

    client.set_endpoints([&server.endpoint]).expect("valid");
    let _guard = client.lock("k").await.expect("granted");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_exits_with_69() {
    let server = start_server(config(|_| {})).await;
    let old = start_gateway(&server, OLD, None).await;

    for line in [
        "lock k --wait 1h -- echo started",
        "wait k",
        "watch k",
        "ls",
        "health",
        "hold k --for 1m --reason x",
    ] {
        let mut command = isolated(binary());
        command.args(line.split(' ')).env("TICKETLOCK_ENDPOINT", &old.url);
        let mut command = tokio::process::Command::from(command);
        let output = timeout(PATIENCE, command.kill_on_drop(true).output()).await;
        let output = output.expect("no retries").expect("it starts");

        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(69), "{line}: {message}");
        assert!(output.stdout.is_empty(), "{line}");
        for part in [old.url.as_str(), OLD, "upgrade the server"] {
            assert!(message.contains(part), "{line}: {message}");
        }
    }
}
