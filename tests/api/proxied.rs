//! Tests of what clients behind a proxy need from the server. `tests/python/proxies/test_proxies.py` uses real proxies.

use std::time::Duration;

use test_support::calls::{code_and_reason, event, granted, hold, lock, message, proto_duration, request};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::TestSession;
use ticketlock::internals::status::ErrorReason;
use ticketlock_client::Client;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use ticketlock_proto::v1::session_call::Call;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

/// Sends a request over HTTP/1.1, and returns the lines of the response.
async fn send_http(server: &TestServer, request_line: &str) -> Lines<BufReader<TcpStream>> {
    let stream = TcpStream::connect(server.endpoint.trim_start_matches("http://")).await;
    let mut stream = stream.expect("connects");
    let request = format!("{request_line} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    BufReader::new(stream).lines()
}

async fn skip_to(lines: &mut Lines<BufReader<TcpStream>>, expected: &str) {
    while lines.next_line().await.expect("read").expect("still open") != expected {}
}

/// Goal: with `client_renews`, an open stream does not keep a lock. Without it, it does.
#[tokio::test]
async fn only_the_client_renews_if_it_says_so() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let short = |key, client_renews| v1::LockRequest {
        ttl: proto_duration(0, 100_000_000),
        client_renews,
        ..request(key, "o")
    };
    let _kept = lock(&mut locks, short("kept", false)).await.expect("taken");
    let mut silent = lock(&mut locks, short("silent", true)).await.expect("taken");
    granted(&mut silent).await;
    assert!(matches!(event(&mut silent).await, Event::Lost(lost) if lost.reason() == v1::LostReason::Expired));
    let kept = server.service.read_key("kept", 1, None).await.expect("answered");
    assert_eq!(kept.holders.len(), 1);
}

/// Goal: quiet streams carry empty messages or comments, but watches over gRPC only on request.
#[tokio::test]
async fn quiet_streams_carry_data() {
    let server = start_server(config(|config| config.keepalive_interval = Duration::from_millis(50))).await;
    let mut locks = server.locks().await;
    let watch = |keepalive| v1::WatchLocksRequest {
        prefix: "k".into(),
        keepalive,
    };
    let mut plain = locks.watch_locks(watch(false)).await.expect("opened").into_inner();
    let mut kept = locks.watch_locks(watch(true)).await.expect("opened").into_inner();
    while kept.message().await.expect("no error").expect("open").event.is_some() {}
    for request_line in ["GET /v1/watch", "POST /v1/lock?key=page&owner=o"] {
        let mut lines = send_http(&server, request_line).await;
        skip_to(&mut lines, "x-accel-buffering: no").await;
        skip_to(&mut lines, ":").await;
    }
    let (mut stream, _) = hold(&mut locks, "k", "o").await;
    assert_eq!(
        message(&mut stream).await.expect("no error"),
        Some(v1::LockResponse::default())
    );
    loop {
        let event = plain.message().await.expect("no error").expect("open").event;
        if let v1::watch_locks_response::Event::Changed(_) = event.expect("not empty") {
            break;
        }
    }
}

/// Goal: the server keeps an idle HTTP/1.1 connection for longer than load balancers do.
#[tokio::test]
async fn idle_connections_stay_open() {
    let server = start_server(config(|_| {})).await;
    let mut lines = send_http(&server, "HEAD /v1/info").await;
    skip_to(&mut lines, "").await;
    tokio::time::pause();
    let next = tokio::time::timeout(Duration::from_secs(600), lines.next_line()).await;
    assert!(next.is_err(), "{next:?}");
    assert_eq!(lines.next_line().await.expect("closed later"), None);
}

/// Goal: a proxy can use all streams of its connection for single locks. Only then it opens another one.
#[tokio::test]
async fn a_proxy_can_fill_its_connection() {
    let server = start_server(config(|config| config.limits.streams_per_connection_max = 300)).await;
    let (mut locks, mut open) = (server.locks().await, Vec::new());
    for _ in 0..server.service.limits().streams_per_connection_max {
        let mut forwarded = tonic::Request::new(request("k", "o"));
        forwarded
            .metadata_mut()
            .insert("via", "2 proxy".parse().expect("valid"));
        open.push(locks.lock(forwarded).await.expect("accepted"));
    }
}

/// Goal: sessions that need too much memory are ended and told why. Others on the same connection continue.
#[tokio::test]
async fn the_memory_of_sessions_is_limited() {
    let server = start_server(config(|config| config.limits.unread_bytes_per_address_max = 1)).await;
    let (mut locks, mut sessions) = (server.locks().await, Vec::new());
    for _ in 0..7 {
        sessions.push(TestSession::open(&mut locks, "o", 1).await);
    }
    let mut send = |bytes| {
        let mut session = sessions.pop().expect("enough sessions");
        session.send_calls([(1, Call::Lock(request(&"k".repeat(bytes), "o")))]);
        session
    };
    let mut large = send(65_400);
    large.next_event().await;
    send(60_000).expect_failure(ErrorReason::Overloaded).await;
    send(500).next_grant(1).await;
}

/// Goal: a client that meets a limit of connections or sessions is told which one, also if it waits for a while.
#[tokio::test]
async fn clients_are_told_the_limit() {
    let server = start_server(config(|config| {
        (config.limits.connections_max, config.limits.sessions_per_connection_max) = (2, 0);
    }))
    .await;
    let client = Client::connect(&server.endpoint).await.expect("connects");
    let refused = client
        .lock("k")
        .wait(Duration::from_secs(3))
        .await
        .expect_err("no session");
    assert_eq!(refused.reason(), "TOO_MANY_STREAMS", "{refused}");
    let status = lock(&mut server.locks().await, request("k", "o"))
        .await
        .expect_err("no connection");
    assert_eq!(
        code_and_reason(&status),
        (tonic::Code::Unavailable, "OVERLOADED".to_owned())
    );
    let refused = Client::connect(&server.endpoint).await.expect_err("no connection");
    assert!(
        refused
            .to_string()
            .contains("connections from one address: the limit is 1 "),
        "{refused}"
    );
}
