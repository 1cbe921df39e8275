//! Goal: one connection carries thousands of `Lock` streams, while sessions, watches and each address's memory stay limited.

#![expect(clippy::expect_used, reason = "tests")]

use std::collections::HashMap;

use futures_util::future::join_all;
use test_support::PATIENCE;
use test_support::calls::{LockClient, code_and_reason, expect_error, hold, lock, queued, request, unlock};
use test_support::server::{TestServer, config, start_server};
use test_support::test_session::{TestSession, lock_call};
use test_support::wait::wait_until_async;
use ticketlock::internals::status::ErrorReason;
use ticketlock_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::{Code, Status};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
const GRPC: (&str, &str) = ("content-type", "application/grpc");

/// An HTTP/2 client that sends its frames in one write, and ignores GOAWAY.
struct RawClient {
    socket: TcpStream,
    unsent: Vec<u8>,
    next_stream: u32,
    has_seen_goaway: bool,
}

impl RawClient {
    async fn connect(server: &TestServer) -> Self {
        let mut client = Self {
            socket: TcpStream::connect(server.address).await.expect("connects"),
            unsent: b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            next_stream: 1,
            has_seen_goaway: false,
        };
        client.frame(SETTINGS, 0, 0, &[]);
        client
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let [_, length @ ..] = u32::try_from(payload.len()).expect("short").to_be_bytes();
        self.unsent.extend(length);
        self.unsent.extend([kind, flags]);
        self.unsent.extend(stream.to_be_bytes());
        self.unsent.extend(payload);
    }

    /// Starts a call without completing its request, and returns its stream.
    fn start(&mut self, method: &str, headers: &[(&str, &str)]) -> u32 {
        let path = format!("/ticketlock.v1.LockService/{method}");
        let pseudo = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", &path),
            (":authority", "localhost"),
        ];
        let mut block = Vec::new();
        for (name, value) in pseudo.iter().chain(headers) {
            block.push(0);
            for text in [name, value] {
                block.push(u8::try_from(text.len()).expect("short"));
                block.extend(text.as_bytes());
            }
        }

        let stream = self.next_stream;
        self.next_stream += 2;
        self.frame(HEADERS, END_HEADERS, stream, &block);
        stream
    }

    fn call(&mut self, method: &str, request: &impl prost::Message) -> u32 {
        let stream = self.start(method, &[GRPC]);
        let mut body = vec![0];
        body.extend(u32::try_from(request.encoded_len()).expect("short").to_be_bytes());
        body.extend(request.encode_to_vec());
        self.frame(DATA, END_STREAM, stream, &body);
        stream
    }

    /// Sends the frames, and reads until the response to `last` starts. Returns which of the responses so far have a
    /// body. A rejected call has none.
    async fn exchange(&mut self, last: u32) -> HashMap<u32, bool> {
        let unsent = std::mem::take(&mut self.unsent);
        self.socket.write_all(&unsent).await.expect("sent");

        let mut has_body = HashMap::new();
        while !has_body.contains_key(&last) {
            let mut head = [0; 9];
            let read = tokio::time::timeout(PATIENCE, self.socket.read_exact(&mut head)).await;
            read.expect("in time").expect("still connected");
            let [high, middle, low, kind, flags, stream @ ..] = head;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.socket.read_exact(&mut payload).await.expect("a whole frame");

            self.has_seen_goaway |= kind == GOAWAY;
            if kind == HEADERS {
                let stream = u32::from_be_bytes(stream);
                has_body.entry(stream).or_insert(flags & END_STREAM == 0);
            }
        }
        has_body
    }

    /// Starts 300 sessions at once, and returns how many are accepted.
    async fn accepted_sessions(&mut self, headers: &[(&str, &str)]) -> usize {
        let streams = (0..300).map(|_| self.start("Session", headers));
        let last = streams.fold(0, u32::max);
        let responses = self.exchange(last).await;
        assert_eq!(responses.len(), 300);
        responses.into_values().filter(|has_body| *has_body).count()
    }
}

/// Goal: a client that cancels 2,000 requests before the server has read them keeps its connection and its lock.
#[tokio::test]
async fn thousands_of_requests_can_be_cancelled_beside_a_holder() {
    let server = start_server(config(|_| {})).await;
    let mut client = RawClient::connect(&server).await;
    let holder = client.call("Lock", &request("k", "holder"));
    client.exchange(holder).await;

    for _ in 0..2_000 {
        let waiter = client.call("Lock", &request("k", "waiter"));
        client.frame(RST_STREAM, 0, waiter, &CANCEL.to_be_bytes());
    }
    let last = client.call("Lock", &request("k", "last"));
    assert_eq!(client.exchange(last).await.get(&last), Some(&true));
    assert!(!client.has_seen_goaway);

    server.until_waiters("k", 1).await;
    let read = v1::GetLockRequest {
        key: "k".into(),
        ..Default::default()
    };
    let response = server.locks().await.get_lock(read).await.expect("answered");
    let holders = response.into_inner().lock.expect("in use").holders;
    assert!(matches!(&*holders, [holder] if holder.owner == "holder" && holder.connected));
}

/// Goal: by default, 4,080 locks at the same moment all succeed on one channel, and so do their unlocks.
#[tokio::test]
async fn thousands_of_calls_can_start_at_once() {
    let server = start_server(config(|_| {})).await;
    let locks = server.locks().await;
    let keys = Vec::from_iter((0..4_080).map(|number| format!("k/{number}")));
    let held = join_all(keys.iter().map(async |key| hold(&mut locks.clone(), key, "o").await)).await;

    let refused = lock(&mut locks.clone(), request("one more", "o")).await;
    expect_error(refused, ErrorReason::TooManyStreams);

    let release = async |(key, (_stream, token)): (&String, _)| {
        let response = locks.clone().unlock(unlock(key, "o", token)).await;
        assert_eq!(
            response.expect("answered").into_inner().result(),
            v1::UnlockResult::Released
        );
    };
    join_all(keys.iter().zip(held).map(release)).await;
    server.until_empty().await;
}

async fn watch(locks: &mut LockClient) -> Result<tonic::Streaming<v1::WatchLocksResponse>, Status> {
    let request = v1::WatchLocksRequest {
        prefix: "none/".into(),
        keepalive: false,
    };
    locks.watch_locks(request).await.map(tonic::Response::into_inner)
}

/// Goal: a connection has at most 240 watches, which leave room for locks and sessions. An operator can raise the limit.
#[tokio::test]
async fn watches_have_a_lower_limit() {
    for (streams_max, watches_max) in [(4_096, 240), (8_192, 496)] {
        let server = start_server(config(|config| config.limits.streams_per_connection_max = streams_max)).await;
        let mut locks = server.locks().await;
        let _held = hold(&mut locks, "first", "o").await;
        let mut watches = Vec::new();
        for _ in 0..watches_max {
            watches.push(watch(&mut locks).await.expect("within the limit"));
        }

        expect_error(watch(&mut locks).await, ErrorReason::TooManyStreams);
        hold(&mut locks, "second", "o").await;
        TestSession::open(&mut locks, "o", 1).await;
    }
}

/// Goal: after 256 sessions, a client or proxy is sent to a new connection, and its sessions continue on the old one.
#[tokio::test]
async fn additional_sessions_move_to_a_new_connection() {
    let server = start_server(config(|_| {})).await;
    let mut locks = server.locks().await;
    let mut sessions = Vec::new();
    for _ in 0..256 {
        sessions.push(TestSession::open(&mut locks, "o", 1).await);
    }

    // tonic fails a call that coincides with GOAWAY, instead of sending it again.
    let is_accepted = async || locks.session(tokio_stream::pending()).await.is_ok();
    wait_until_async("a session on a new connection", is_accepted).await;
    for (number, session) in sessions.iter_mut().enumerate() {
        session.send_calls([(1, lock_call(&format!("k{number}")))]);
        session.next_grant(1).await;
    }
}

/// Goal: of a burst of sessions, only a proxy's are all accepted, because it cannot know the limit. The others may retry.
#[tokio::test]
async fn a_burst_of_sessions_is_limited_unless_it_is_forwarded() {
    let server = start_server(config(|_| {})).await;
    let mut direct = RawClient::connect(&server).await;
    assert_eq!(direct.accepted_sessions(&[GRPC]).await, 256);
    let mut proxy = RawClient::connect(&server).await;
    assert_eq!(proxy.accepted_sessions(&[GRPC, ("via", "2 proxy")]).await, 300);

    let locks = server.locks().await;
    let open = async |_| locks.clone().session(tokio_stream::pending()).await;
    let sessions = join_all((0..600).map(open)).await;
    let mut errors = sessions.iter().filter_map(|session| session.as_ref().err());
    let rejected = errors.find(|status| status.code() != Code::Cancelled);
    assert_eq!(
        code_and_reason(rejected.expect("a rejection")),
        (Code::Unavailable, "OVERLOADED".to_owned())
    );
}

/// Goal: calls that never complete are limited per address, even if they have no bytes or are rejected anyway. Another
/// connection from that address can still lock and unlock, and the quota returns when the calls end.
#[tokio::test]
async fn incomplete_calls_are_limited() {
    let server = start_server(config(|config| {
        config.limits.unread_bytes_per_address_max = 1024 * 1024
    }))
    .await;
    let mut locks = server.locks().await;
    let mut held = Vec::new();
    for number in 0..1_000 {
        held.push(hold(&mut locks, &format!("k/{number}"), "o").await);
    }

    for header in [GRPC, ("origin", "https://other.example")] {
        let mut client = RawClient::connect(&server).await;
        let last = (0..1_000).map(|_| client.start("GetLock", &[header])).fold(0, u32::max);
        let rejected = client.exchange(last).await;
        assert!(rejected.values().all(|has_body| !has_body));
        // The connection's share is 256 calls, and the quota has room for about 165.
        assert!((550..=744).contains(&rejected.len()), "{}", rejected.len());

        let (_stream, token) = hold(&mut locks, "k", "o").await;
        let response = locks.unlock(unlock("k", "o", token)).await.expect("answered");
        assert_eq!(response.into_inner().result(), v1::UnlockResult::Released);
    }

    let has_room = async || {
        let mut client = RawClient::connect(&server).await;
        client.accepted_sessions(&[GRPC, ("via", "2 proxy")]).await == 300
    };
    wait_until_async("the quota is free again", has_room).await;
}

/// Goal: `Lock` streams are limited per address even if they outlive their tickets, and each connection keeps its share.
#[tokio::test]
async fn lock_streams_are_limited_per_address() {
    let server = start_server(config(|config| config.limits.tickets_per_address_max = 100)).await;
    let mut locks = server.locks().await;
    let _held = hold(&mut locks, "k", "holder").await;

    // With an initial window of 0, the client accepts no message, so the refusals never leave the server.
    let mut client = RawClient::connect(&server).await;
    client.frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    let no_wait = v1::LockRequest {
        wait_timeout: Some(prost_types::Duration::default()),
        ..request("k", "impatient")
    };
    for number in 0..=356 {
        let stream = client.call("Lock", &no_wait);
        assert_eq!(client.exchange(stream).await.get(&stream), Some(&(number < 356)));
    }
    assert!(client.has_seen_goaway);

    queued(&mut lock(&mut locks, request("k", "other")).await.expect("accepted")).await;
}
