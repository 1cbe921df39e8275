//! Tests of client connection tracking, using in-memory pipes instead of sockets.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http_body::Body as _;
use ticketlock_core::types::DetachCause;
use ticketlock_proto::v1;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tonic::body::Body;

use super::{Connection, Connections, Peer, TrackedIo};
use crate::access::Caller;
use crate::config::ServerConfig;
use crate::config::limits::Limits;
use crate::grpc::convert::requests::try_lock_request;
use crate::grpc::net::body_limits::LimitedBody;
use crate::grpc::net::stream_quota::CallPermit;
use crate::service::Clock;
use crate::status::ErrorReason;
use crate::telemetry::Telemetry;

/// Opens a connection. Returns `None` if it exceeds a limit.
fn connect_within_limit(connections: &Arc<Connections>, peer: Peer) -> Option<TrackedIo> {
    let io = connections.admit((Box::new(duplex(1).0), peer))?;
    io.connection.refusal().is_none().then_some(io)
}

/// Returns a connection with a keepalive timeout of 5 s: the server's end, the client's end, and its state.
fn connected() -> (TrackedIo, DuplexStream, Arc<Connection>, Arc<Connections>) {
    let clock = Clock::new();
    let connections = Connections::new(
        1,
        Duration::from_secs(5),
        clock,
        Telemetry::new(clock, &ServerConfig::default()),
    );
    let (ours, theirs) = duplex(64);
    let io = connections
        .admit((Box::new(ours), Peer::Unknown))
        .expect("the first one");
    let connection = Arc::clone(&io.connection);
    (io, theirs, connection, connections)
}

/// Goal: if the client has just sent data or has closed the connection, a stream counts as closed by the client.
#[tokio::test(start_paused = true)]
async fn a_client_that_responds_has_closed_its_stream() {
    let (mut io, mut theirs, connection, _connections) = connected();
    tokio::time::advance(Duration::from_secs(60)).await;
    theirs.write_all(b"reset").await.expect("written");
    io.read_exact(&mut [0; 5]).await.expect("read");
    assert_eq!(connection.detach_cause(), DetachCause::Closed, "data has just arrived");
    drop(theirs);
    tokio::time::advance(Duration::from_secs(60)).await;
    assert_eq!(io.read(&mut [0; 5]).await.expect("the end"), 0);
    drop(io);
    assert_eq!(connection.detach_cause(), DetachCause::Closed, "closed by the client");
}

/// Goal: a client counts as unreachable if no data has arrived for more than half the keepalive timeout, whether or not
/// the server has closed the connection. Otherwise the client has closed the stream, even if the server closed the
/// connection first.
#[tokio::test(start_paused = true)]
async fn a_silent_client_is_unreachable() {
    let (io, _theirs, connection, _connections) = connected();
    tokio::time::advance(Duration::from_millis(2_500)).await;
    assert_eq!(connection.detach_cause(), DetachCause::Closed);
    tokio::time::advance(Duration::from_millis(1)).await;
    assert_eq!(connection.detach_cause(), DetachCause::Unreachable);
    drop(io);
    assert_eq!(connection.detach_cause(), DetachCause::Unreachable);
    let (io, _theirs, connection, _connections) = connected();
    drop(io);
    assert_eq!(connection.detach_cause(), DetachCause::Closed);
}

/// Goal: closing a connection ends a pending read at once, and does not count as closed by the client.
#[tokio::test(start_paused = true)]
async fn closing_a_connection_ends_its_reads() {
    let (mut io, _theirs, connection, connections) = connected();
    let reading = tokio::spawn(async move { io.read(&mut [0; 1]).await });
    tokio::task::yield_now().await;
    connections.close_all();
    assert!(reading.await.expect("no panic").is_err());
    assert_eq!(connection.detach_cause(), DetachCause::Unreachable);
    connections.until_all_closed().await;
}

/// Goal: the clients of one address can use half of all connections. Others can still connect.
#[tokio::test]
async fn one_address_cannot_use_all_connections() {
    let clock = Clock::new();
    let connections = Connections::new(
        4,
        Duration::from_secs(5),
        clock,
        Telemetry::new(clock, &ServerConfig::default()),
    );
    let connect = |ip: [u8; 4]| connect_within_limit(&connections, Peer::Address(SocketAddr::from((ip, 1))));
    let greedy = [connect([10, 0, 0, 1]), connect([10, 0, 0, 1])];
    assert!(greedy.iter().all(Option::is_some));
    assert!(connect([10, 0, 0, 1]).is_none());
    assert!(connect([10, 0, 0, 2]).is_some());
    drop(greedy);
    assert!(connect([10, 0, 0, 1]).is_some());
}

/// Goal: a connection that does not begin HTTP/2 is closed after the keepalive timeout, even if it sends some bytes.
#[tokio::test(start_paused = true)]
async fn a_connection_without_a_handshake_is_closed() {
    let (mut io, mut theirs, _connection, connections) = connected();
    let reading = tokio::spawn(async move { while io.read(&mut [0; 1]).await.is_ok_and(|read| read > 0) {} });
    let sending = async {
        theirs.write_all(b"PRI * HTTP/2.0").await.expect("written");
        reading.await.expect("no panic");
    };
    let started = connections.clock.now();
    tokio::select! {
        biased;
        () = connections.close_silent() => {}
        () = sending => {}
    }
    let took = connections.clock.now().since(started);
    assert_eq!(took.as_secs(), 6, "after the timeout, at the next check");
}

/// Goal: only a local client can re-enter a lock by naming its owner, unless `trust_owners` is set.
#[test]
fn only_local_clients_reenter() {
    let may_reenter = |address: &str, trust_owners| {
        let peer = Peer::Address(address.parse().expect("an address"));
        let connection = Connection::new(peer, Arc::default(), Duration::ZERO, Clock::new());
        let request = v1::TryLockRequest {
            key: "k".into(),
            owner: "a".into(),
            same_owner: v1::SameOwner::Reenter.into(),
            ..Default::default()
        };
        let mut request = try_lock_request(request, &Limits::default()).expect("valid");
        connection
            .identify(&mut request, None, trust_owners)
            .map_err(|failure| failure.reason())
    };
    assert_eq!(may_reenter("127.0.0.1:1", false), Ok(()));
    assert_eq!(may_reenter("[::ffff:127.0.0.1]:1", false), Ok(()));
    assert_eq!(may_reenter("10.0.0.1:1", false), Err(ErrorReason::PermissionDenied));
    assert_eq!(may_reenter("10.0.0.1:1", true), Ok(()));
}

/// Goal: a connection over the limit is closed at once. When another one closes, a new one is accepted.
#[tokio::test]
async fn connections_are_limited() {
    let (io, _theirs, _connection, connections) = connected();
    assert!(connect_within_limit(&connections, Peer::Unknown).is_none());
    drop(io);
    assert!(connect_within_limit(&connections, Peer::Unknown).is_some());
}

/// Goal: a response counts as unread until its buffer is dropped. Above the limit, further responses end with an error,
/// and the client counts as unreachable because it has not read that error yet.
#[tokio::test]
async fn unread_responses_are_limited() {
    let (_io, _theirs, connection, connections) = connected();
    let next_part = async || {
        let body = Body::new("x".repeat(100_000));
        let telemetry = Arc::clone(&connections.telemetry);
        let mut body = LimitedBody::new(
            body,
            Arc::clone(&connection),
            CallPermit::default(),
            telemetry,
            50_000,
            Caller::default(),
        );
        poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    };
    let part = next_part().await.expect("a part").expect("no error");
    assert!(part.is_data());
    assert_eq!(connection.detach_cause(), DetachCause::Closed);
    let refused = next_part().await.expect("a part").expect("no error");
    let status = refused.trailers_ref().and_then(tonic::Status::from_header_map);
    assert_eq!(status.expect("an error").code(), tonic::Code::ResourceExhausted);
    assert_eq!(connection.detach_cause(), DetachCause::Unreachable);
    drop(part);
    assert!(next_part().await.expect("a part").expect("no error").is_data());
}
