//! Tests that a removed rule ends the streams that it has allowed, and nothing else.

use std::fs;

use tempfile::TempDir;
use test_support::PATIENCE;
use test_support::calls::{self, code_and_reason, expect_error, granted, queued, request, unlock};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, lock_call, unlock_call};
use ticketlock::internals::access::hash;
use ticketlock::internals::config::limits::Limits;
use ticketlock::internals::status::ErrorReason;
use ticketlock_client::Outcome;
use ticketlock_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

use crate::access::{connect, watch_request, with_token};

/// A server on which `ops` may use all keys. `team` and clients without a token may use `test/`, and at first also `prod/`.
struct Site {
    server: TestServer,
    dir: TempDir,
}

impl Site {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        write_rules(&dir, &["prod/", "test/"]);
        let server = start_server(config(|config| config.access = Some(dir.path().join("access.toml")))).await;
        Self { server, dir }
    }

    fn remove_rule(&self) {
        write_rules(&self.dir, &["test/"]);
        self.server.reloader.reload(Limits::default()).expect("valid");
    }

    /// Sends an HTTP request without a token.
    async fn send(&self, start: &str, headers: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.server.address).await.expect("connects");
        let length = body.len();
        let head = format!(
            "{start} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n"
        );
        stream.write_all((head + body).as_bytes()).await.expect("sent");
        stream
    }
}

fn write_rules(dir: &TempDir, prefixes: &[&str]) {
    let token = |name: &str| {
        let hash = hash(&format!("secret of {name}"));
        format!("[[token]]\nidentity = {name:?}\nsha256 = {hash:?}\n")
    };
    let rule = |name: &str, prefix: &str| {
        format!("[[rule]]\nidentity = {name:?}\nprefix = {prefix:?}\nallow = [\"acquire\", \"inspect\"]\n")
    };
    let rules = prefixes.iter().map(|it| rule("team", it) + &rule("anonymous", it));
    let text = token("ops") + &token("team") + &rule("ops", "") + &rules.collect::<String>();
    // The server must never read half of the file.
    fs::write(dir.path().join("new"), text).expect("written");
    fs::rename(dir.path().join("new"), dir.path().join("access.toml")).expect("renamed");
}

/// Goal: a watch, a waiter and a holder end, with or without a token. The lock stays until its lease ends, and other streams go on.
#[tokio::test]
async fn plain_streams_end() {
    for identity in [Some("team"), None] {
        let site = Site::start().await;
        let mut locks = site.server.locks().await;
        let mut open = async |identity, key| {
            let request = v1::LockRequest {
                request_id: vec![1; 16],
                on_disconnect: v1::OnDisconnect::Lease.into(),
                ttl: calls::proto_duration(3_600, 0),
                ..request(key, "a")
            };
            let opened = locks.lock(with_token(identity, request)).await;
            opened.expect("allowed").into_inner()
        };
        let mut blocker = open(Some("ops"), "prod/wanted").await;
        let token = granted(&mut blocker).await.fencing_token;
        let (mut holder, mut waiter) = (open(identity, "prod/held").await, open(identity, "prod/wanted").await);
        granted(&mut holder).await;
        queued(&mut waiter).await;
        let mut watch = async |prefix| {
            let opened = locks.watch_locks(with_token(identity, watch_request(prefix))).await;
            opened.expect("allowed").into_inner()
        };
        let (mut ended, mut kept) = (watch("prod/").await, watch("test/").await);

        site.remove_rule();
        let release = with_token(Some("ops"), unlock("prod/wanted", "a", token));
        locks.unlock(release).await.expect("answered");
        expect_error(calls::message(&mut waiter).await, ErrorReason::PermissionDenied);
        expect_error(calls::message(&mut holder).await, ErrorReason::PermissionDenied);
        let is_change =
            |it: v1::WatchLocksResponse| matches!(it.event, Some(v1::watch_locks_response::Event::Changed(_)));
        let error = loop {
            match timeout(PATIENCE, ended.message()).await.expect("in time") {
                Ok(message) => assert!(!is_change(message.expect("an error at the end"))),
                Err(error) => break error,
            }
        };
        assert_eq!(error.code(), Code::PermissionDenied);
        let held = site.server.service.read_key("prod/held", 0, None).await;
        assert_eq!(held.expect("answered").holders_total, 1);
        let _stream = calls::hold(&mut locks, "test/new", "a").await;
        while !is_change(kept.message().await.expect("no error").expect("not the end")) {}
    }
}

/// Goal: a client loses the lock and the place for which its rule is gone, and keeps those of its other rule.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_keeps_what_is_still_allowed() {
    let site = Site::start().await;
    let (ops, team) = (connect(&site.server, "ops").await, connect(&site.server, "team").await);
    let blockers = ops.lock_many(["prod/wanted", "test/wanted"], |it| it).await;
    let kept = team.lock("test/held").ttl(PATIENCE * 10).await.expect("free");
    let lost = team.lock("prod/held").ttl(PATIENCE / 6).await.expect("free");
    let [refused, waiting] = ["prod/wanted", "test/wanted"].map(|key| tokio::spawn(team.lock(key).into_future()));
    for key in ["prod/wanted", "test/wanted"] {
        site.server.until_waiters(key, 1).await;
    }

    site.remove_rule();
    for guard in blockers.expect("free") {
        guard.unlock(Outcome::success()).await.expect("answered");
    }
    let refused = refused.await.expect("no panic").expect_err("no grant");
    assert_eq!(refused.reason(), "PERMISSION_DENIED");
    assert!(waiting.await.expect("no panic").expect("granted").is_held());
    timeout(PATIENCE, lost.lost()).await.expect("its lease is not renewed");
    assert!(kept.is_held());
}

/// Goal: a session only ends if it has locks, and has used the rule. Its locks stay, although their policy is to release them.
#[tokio::test]
async fn only_sessions_that_need_the_rule_end() {
    let site = Site::start().await;
    let mut locks = site.server.locks().await;
    let mut sessions = Vec::new();
    for (key, unlocks) in [("prod/earlier", true), ("test/held", false), ("prod/held", false)] {
        let mut session = TestSession::open(&mut locks, key, 1).await;
        session.send_calls([(1, lock_call(key))]);
        let token = session.next_grant(1).await.1.fencing_token;
        if unlocks {
            session.send_calls([(2, unlock_call(key, token))]);
            session.next_event().await;
            session.next_event().await;
        }
        sessions.push(session);
    }

    site.remove_rule();
    let ended = sessions.pop().expect("a session").next_message().await;
    let expected = (Code::Unavailable, "RULES_CHANGED".to_owned());
    assert_eq!(code_and_reason(&ended.expect_err("the end")), expected);
    for (mut session, key) in sessions.into_iter().zip(["test/1", "test/2"]) {
        session.send_calls([(3, lock_call(key))]);
        session.next_grant(3).await;
    }
    let held = site.server.service.read_key("prod/held", 0, None).await;
    assert_eq!(held.expect("answered").holders_total, 1);
}

/// Goal: a waiting HTTP request and streams of events end with the reason.
#[tokio::test]
async fn http_requests_end() {
    let site = Site::start().await;
    let _held = connect(&site.server, "ops").await.lock("prod/k").await.expect("free");
    let mut watch = site.send("GET /v1/watch?prefix=prod/", "", "").await;
    watch.read_u8().await.expect("the response begins");
    let waiter = site
        .send("POST /v1/lock", "", r#"{"key": "prod/k", "owner": "a"}"#)
        .await;
    let (accept, body) = ("Accept: text/event-stream\r\n", r#"{"key": "prod/k", "owner": "b"}"#);
    let events = site.send("POST /v1/lock", accept, body).await;
    site.server.until_waiters("prod/k", 2).await;

    site.remove_rule();
    for (mut stream, expected) in [
        (waiter, "403 Forbidden"),
        (watch, "event: error"),
        (events, "event: error"),
    ] {
        let mut text = String::new();
        let read = timeout(PATIENCE, stream.read_to_string(&mut text)).await;
        read.expect("in time").expect("text");
        assert!(text.contains(expected) && text.contains("PERMISSION_DENIED"), "{text}");
    }
    site.server.until_waiters("prod/k", 0).await;
}
