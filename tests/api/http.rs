//! Tests of the HTTP server, and of the shutdown of the whole server.

use std::collections::BTreeSet;

use test_support::calls::{event, granted, lock, message, proto_duration, queued, request, unlock};
use test_support::server::{TestServer, start_server};
use ticketlock::internals::config::ServerConfig;
use ticketlock::internals::telemetry::names;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_response::Event;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::site::Site;

/// Requests a page. Returns the status line and the body.
async fn page(server: &TestServer, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(server.http).await.expect("connects");
    let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("read");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    (head.lines().next().unwrap_or_default().to_owned(), body.to_owned())
}

/// Goal: `/metrics` returns exactly the metrics of the table, and they count what happens.
#[tokio::test]
async fn metrics_are_those_of_the_table() {
    let server = start_server(ServerConfig::default()).await;
    let mut locks = server.locks().await;
    let mut first = lock(&mut locks, request("k", "a")).await.expect("taken");
    let token = granted(&mut first).await.fencing_token;
    let mut second = lock(&mut locks, request("k", "b")).await.expect("in the queue");
    queued(&mut second).await;
    locks.unlock(unlock("k", "a", token)).await.expect("answered");
    granted(&mut second).await;
    let attempt = v1::TryLockRequest {
        key: "k".into(),
        owner: "c".into(),
        ..Default::default()
    };
    locks.try_lock(attempt.clone()).await.expect("answered");
    locks
        .try_lock(v1::TryLockRequest {
            ttl: proto_duration(0, 0),
            ..attempt
        })
        .await
        .expect_err("refused");

    let (status, text) = page(&server, "/metrics").await;
    assert!(status.contains("200"), "{status}");
    let scraped: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        .filter(|name| !name.starts_with("process_"))
        .collect();
    // The memory store has no disk and no partitions, and this server monitors no jobs and has no TLS.
    let missing = [
        // Only the command knows the address of its page.
        names::PAGE_INFO,
        names::STORE_FREE,
        names::PARTITION_INFO,
        names::PARTITION_PREFIXES,
        names::JOB_SUCCESS,
        names::JOB_FAILURE,
        names::JOB_OVERDUE,
        names::CERTIFICATE_EXPIRY,
        names::ISSUER_KEYS_AGE,
        names::STANDBY_READY,
    ]
    .map(|metric| metric.name);
    let table = names::ALL
        .iter()
        .map(|metric| metric.name)
        .filter(|name| !missing.contains(name));
    let table: BTreeSet<&str> = table.collect();
    assert_eq!(scraped, table, "left: /metrics, right: the table");
    for line in [
        "ticketlock_acquisitions_total{mode=\"exclusive\",outcome=\"granted\"} 2",
        "ticketlock_acquisitions_total{mode=\"exclusive\",outcome=\"would_wait\"} 1",
        "ticketlock_contended_acquisitions_total{mode=\"exclusive\"} 1",
        "ticketlock_handoff_seconds_count 1",
        "ticketlock_hold_seconds_count{mode=\"exclusive\"} 1",
        "ticketlock_holders 1",
        "ticketlock_waiters 0",
        "ticketlock_live_streams{rpc=\"Lock\"} 1",
        "ticketlock_errors_total{reason=\"INVALID_TTL\"} 1",
        "ticketlock_request_seconds_count{rpc=\"TryLock\",code=\"INVALID_ARGUMENT\"} 1",
        "ticketlock_unlocks_total{outcome=\"released\"} 1",
        "ticketlock_ready 1",
    ] {
        assert!(text.lines().any(|scraped| scraped == line), "{line} in\n{text}");
    }
    assert!(
        !text.contains("\"k\"") && !text.contains("\"a\""),
        "keys and owners are never labels"
    );
}

/// Goal: `/healthz` and `/readyz` respond, and `/readyz` describes the store.
#[tokio::test]
async fn health_and_readiness() {
    let server = start_server(ServerConfig::default()).await;
    assert!(page(&server, "/healthz").await.0.contains("200"));
    let (status, text) = page(&server, "/readyz").await;
    assert!(status.contains("200") && text.contains("memory"), "{status} {text}");
}

/// Goal: a server that shuts down notifies waiters and holders, and `/readyz` returns the reason. It ends within its time limit,
/// although clients keep their connections and locks.
#[tokio::test]
async fn a_shutdown_ends_within_its_time_limit() {
    let within = std::time::Duration::from_secs(4);
    let config = ServerConfig {
        shutdown_timeout: within,
        ..ServerConfig::default()
    };
    let server = start_server(config).await;
    let mut locks = server.locks().await;
    let mut held = lock(&mut locks, request("k", "a")).await.expect("taken");
    granted(&mut held).await;
    let mut waiting = lock(&mut locks, request("k", "b")).await.expect("in the queue");
    queued(&mut waiting).await;
    // Clients that never read from their connections.
    let _idle = server.locks().await;
    let _silent = TcpStream::connect(server.endpoint.trim_start_matches("http://"))
        .await
        .expect("connects");

    let http = server.http;
    let started = tokio::time::Instant::now();
    let ending = server.stop();
    assert!(matches!(event(&mut waiting).await, Event::ServerDraining(_)));
    assert!(matches!(event(&mut held).await, Event::ServerDraining(_)));
    let mut probe = TcpStream::connect(http).await.expect("the HTTP server still runs");
    probe
        .write_all(b"GET /readyz HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n")
        .await
        .expect("sent");
    let mut answer = String::new();
    probe.read_to_string(&mut answer).await.expect("read");
    assert!(answer.contains("503") && answer.contains("shutting down"), "{answer}");
    ending.ended().await;
    assert!(started.elapsed() < within * 2, "ended after {:?}", started.elapsed());
    // The stream ends, with or without an error.
    while let Ok(Some(_)) = message(&mut held).await {}
}

/// Goal: retrying a request whose lock was lost returns the reason, not a 503 that invites more retries.
#[tokio::test]
async fn a_retry_reports_that_its_lock_was_lost() {
    let site = Site::start("");
    let body = r#"{"key": "k", "owner": "a", "ttl": "0.1s", "request_id": "0b0e8f0e-5d0c-4c53-9d57-3f2f6a1c7e41"}"#;
    assert_eq!(site.post("a", "/v1/lock", body).await.0, 200);
    // This request returns only after the first lease has expired.
    let next = r#"{"key": "k", "owner": "b"}"#;
    assert_eq!(site.post("b", "/v1/lock", next).await.0, 200);

    let (status, retry) = site.post("a", "/v1/lock", body).await;
    assert_eq!(status, 409, "{retry}");
    assert_eq!(retry.pointer("/lost/reason"), Some(&"LOST_REASON_EXPIRED".into()));
}

/// Goal: only a body that exceeds the limit is reported as too large.
#[tokio::test]
async fn a_broken_body_is_not_reported_as_too_large() {
    let server = start_server(ServerConfig::default()).await;
    let oversized = format!("40001\r\n{}", " ".repeat(0x40001));
    for (chunks, status, detail) in [
        ("2\r\n{}\r\nxyz\r\n", "400", "incomplete or incorrectly framed"),
        (oversized.as_str(), "413", "too large"),
    ] {
        let mut stream = TcpStream::connect(server.address).await.expect("connects");
        let request = format!(
            "POST /v1/lock HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
             Transfer-Encoding: chunked\r\n\r\n{chunks}"
        );
        stream.write_all(request.as_bytes()).await.expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("read");
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
        assert!(response.contains(detail), "{response}");
    }
}
