//! Tracks the connections of clients: when data last arrived, why they ended, and how many streams they have.
//!
//! If a stream ends, HTTP/2 does not say why. The rules need the reason (T3): if the client has closed the stream, its
//! lock ends at once; if the client is unreachable, its lock is kept until the promised lease ends. So this module
//! wraps the I/O of each connection, and a stream that is dropped calls [`Connection::detach_cause`].

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ticketlock_core::command::LockRequest;
use ticketlock_core::types::{DetachCause, SameOwner, Time};
use ticketlock_proto::task_group::yield_turn;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::byte_count::ByteCount;
use super::stream_quota::{AddressQuotas, StreamQuotas};
use crate::service::Clock;
use crate::status::{ApiError, ErrorReason};
use crate::sync::{DashMap, Mutex, Notify};
use crate::telemetry::Telemetry;

pub use super::listen::{Accepted, ByteStream, Listen, Peer};

/// The number of bytes that start an HTTP/2 connection: the client preface and the first frame's header.
const HANDSHAKE_BYTES: usize = 24 + 9;
/// The interval at which connections without a handshake are closed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// Bound: over-limit connections that are kept open briefly, only to send their clients an error.
const REFUSED_MAX: usize = 32;
/// The bytes that a connection reads before other connections get their turn. The HTTP/2 library would otherwise start
/// all the thousands of calls that have arrived, which delays other clients' renewals.
const TURN_BYTES: usize = 16 * 1024;
/// Replaces `TURN_BYTES` for a client that has too many calls. Rejecting them takes time too.
const THROTTLED_TURN_BYTES: usize = 1024;

/// The open connections of a server.
pub struct Connections {
    open: DashMap<u64, Arc<Connection>>,
    /// The connections over the limit. They do not count as open.
    refused: DashMap<u64, Arc<Connection>>,
    /// The usage of each client address.
    clients: DashMap<IpAddr, Arc<ClientUsage>>,
    next_number: AtomicU64,
    /// Bound: open connections of the server.
    open_max: usize,
    keepalive_timeout: Duration,
    clock: Clock,
    telemetry: Arc<Telemetry>,
    /// Notified whenever a connection has closed.
    closed: Notify,
}

/// The resources used by all clients at one IP address. Connections and tickets are counted by reference counts: each
/// connection holds an `Arc` of this struct, and each ticket a clone of its client's ticket counter.
#[derive(Default)]
struct ClientUsage {
    /// The counter for clients without an access token.
    anonymous_tickets: Arc<()>,
    /// The counter of each identity, so that teams behind one NAT address cannot use up each other's limit.
    tickets_by_identity: Mutex<HashMap<String, Arc<()>>>,
    unread_responses: Arc<AtomicUsize>,
    incomplete_requests: Arc<AtomicUsize>,
    stream_quotas: AddressQuotas,
}

impl ClientUsage {
    fn ticket_counter(&self, identity: Option<&str>) -> Arc<()> {
        let Some(identity) = identity else {
            return Arc::clone(&self.anonymous_tickets);
        };
        let mut counters = self.tickets_by_identity.lock();
        match counters.get(identity) {
            Some(counter) => Arc::clone(counter),
            None => Arc::clone(counters.entry(identity.to_owned()).or_default()),
        }
    }

    /// Forgets the identities without tickets. Returns true if any client still has one.
    fn forget_idle_identities(&self) -> bool {
        let mut counters = self.tickets_by_identity.lock();
        counters.retain(|_, counter| Arc::strong_count(counter) > 1);
        !counters.is_empty() || Arc::strong_count(&self.anonymous_tickets) > 1
    }
}

/// The connection limit that a new connection exceeds.
#[derive(Clone, Copy)]
struct ExceededLimit {
    limit: usize,
    /// What the limit counts, for the error message.
    counted: &'static str,
}

/// The state of one connection.
pub struct Connection {
    /// The name of the client for logs: its address, or the id of its user.
    address: Arc<str>,
    /// The client runs on this machine or in this process.
    is_local: bool,
    usage: Arc<ClientUsage>,
    unread_responses: ByteCount,
    incomplete_requests: ByteCount,
    stream_quotas: StreamQuotas,
    opened: Time,
    /// Set if this connection is over a limit, and only stays open to send its client the error.
    exceeded: Option<ExceededLimit>,
    /// The number of bytes received. Counting stops once it reaches `HANDSHAKE_BYTES`.
    handshake: AtomicUsize,
    /// How many more bytes the connection may read in its current turn. Unlimited before its first one.
    turn_bytes_left: AtomicUsize,
    is_throttled: AtomicBool,
    /// Time of the last incoming data, in nanoseconds of the server's clock.
    last_read_ns: AtomicU64,
    /// The client has closed or reset the connection.
    is_closed_by_client: AtomicBool,
    /// Set by `close`. The next read that would block then fails, which closes the connection.
    is_closing: AtomicBool,
    /// Notified when the client should open another connection, which a load balancer may send to another server.
    reconnect_wanted: Notify,
    /// Wakes a pending read, so that it sees `is_closing`.
    read_waker: Mutex<Option<Waker>>,
    /// A client from which no data has arrived for longer than this counts as unreachable.
    silent_after: Duration,
    clock: Clock,
    /// The number of long-lived streams.
    stream_count: AtomicU32,
    session_count: AtomicU32,
    watch_count: AtomicU32,
    /// The number of `Lock` streams that wait in a queue.
    waiter_count: AtomicU32,
    /// The number of `Lock` streams that hold a lock.
    holder_count: AtomicU32,
}

/// The I/O of a connection. It records when data arrives and how the connection ends.
pub struct TrackedIo {
    inner: Box<dyn ByteStream>,
    connection: Arc<Connection>,
    connections: Arc<Connections>,
    /// The key in `Connections::open`.
    number: u64,
}

/// Request extension: the connection on which the request arrived.
#[derive(Clone)]
pub struct RequestConnection(pub Arc<Connection>);

impl Connections {
    /// Creates an empty set for at most `open_max` connections.
    #[must_use]
    pub fn new(open_max: u32, keepalive_timeout: Duration, clock: Clock, telemetry: Arc<Telemetry>) -> Arc<Self> {
        let open_max = usize::try_from(open_max).unwrap_or(usize::MAX);
        Arc::new(Self {
            open: DashMap::default(),
            refused: DashMap::default(),
            clients: DashMap::default(),
            next_number: AtomicU64::new(0),
            open_max,
            keepalive_timeout,
            clock,
            telemetry,
            closed: Notify::new(),
        })
    }

    /// Wraps a new connection. The clients of one address can use half of the limit, so that others can still connect.
    /// A few over-limit connections stay open briefly, so that their requests can be answered with
    /// [`Connection::refusal`]. For the others, this closes the connection and returns `None`.
    pub(in crate::grpc) fn admit(self: &Arc<Self>, (inner, peer): Accepted) -> Option<TrackedIo> {
        let usage = peer
            .ip()
            .map(|address| Arc::clone(&self.clients.entry(address).or_default()));
        let exceeded = self.exceeded_limit(peer, usage.as_ref());
        if exceeded.is_some() {
            self.telemetry.count_refused_connection();
            if self.refused.len() >= REFUSED_MAX {
                return None;
            }
        }

        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        // A refused connection does not count toward its address's limit.
        let usage = match usage {
            Some(usage) if exceeded.is_none() => usage,
            _ => Arc::default(),
        };
        let connection = Arc::new(Connection {
            exceeded,
            ..Connection::new(peer, usage, self.keepalive_timeout / 2, self.clock)
        });

        let set = if exceeded.is_some() { &self.refused } else { &self.open };
        set.insert(number, Arc::clone(&connection));
        self.telemetry.set_connections(self.open.len());
        Some(TrackedIo {
            inner,
            connection,
            connections: Arc::clone(self),
            number,
        })
    }

    /// Returns the limit that one more connection from `peer` would exceed. `usage` is the usage of the peer's IP
    /// address, if it has one.
    fn exceeded_limit(&self, peer: Peer, usage: Option<&Arc<ClientUsage>>) -> Option<ExceededLimit> {
        if let Some(usage) = usage {
            // Each connection holds one reference. Subtract the two held by `clients` and by the caller.
            let open_of_address = Arc::strong_count(usage) - 2;
            let limit = self.open_max.div_ceil(2);
            if open_of_address >= limit {
                return Some(ExceededLimit {
                    limit,
                    counted: "connections from one address",
                });
            }
        }
        // Connections to the admin socket are exempt, so that operators can always connect.
        if self.open.len() >= self.open_max && !matches!(peer, Peer::User(_)) {
            return Some(ExceededLimit {
                limit: self.open_max,
                counted: "connections",
            });
        }
        None
    }

    /// Closes connections that have not started HTTP/2 within the keepalive timeout. After that, the HTTP/2 library
    /// closes connections that do not answer its pings. Never ends.
    pub async fn close_silent(&self) {
        loop {
            self.clock.sleep(CLEANUP_INTERVAL).await;
            let now = self.clock.now();
            for entry in self.open.iter() {
                let connection = entry.value();
                let is_silent = connection.handshake.load(Ordering::Relaxed) < HANDSHAKE_BYTES;
                if is_silent && now.since(connection.opened) > self.keepalive_timeout {
                    connection.close();
                }
            }
            for entry in self.refused.iter() {
                let connection = entry.value();
                if now.since(connection.opened) > CLEANUP_INTERVAL {
                    connection.close();
                }
            }
            // Forgets the addresses that have neither connections nor tickets.
            self.clients.retain(|_, usage| {
                let is_connected = Arc::strong_count(usage) > 1;
                let has_tickets = usage.forget_idle_identities();
                is_connected || has_tickets
            });
        }
    }

    /// Returns the time since data last arrived on any connection with a session, or `None` if there is no session.
    pub(in crate::grpc) fn session_silence(&self) -> Option<Duration> {
        let with_sessions = self
            .open
            .iter()
            .filter(|connection| connection.session_count.load(Ordering::SeqCst) > 0);
        let last_read = with_sessions
            .map(|connection| connection.last_read_ns.load(Ordering::SeqCst))
            .max()?;
        Some(self.clock.now().since(Time(last_read)))
    }

    /// Waits until all connections have closed.
    pub async fn until_all_closed(&self) {
        loop {
            // Order: register for the notification before the check, so that none is missed.
            let mut closed = std::pin::pin!(self.closed.notified());
            closed.as_mut().enable();
            if self.open.is_empty() {
                return;
            }
            closed.await;
        }
    }

    /// Closes all connections, without waiting for their clients.
    pub fn close_all(&self) {
        for entry in self.open.iter().chain(self.refused.iter()) {
            entry.value().close();
        }
    }
}

impl Connection {
    fn new(peer: Peer, usage: Arc<ClientUsage>, silent_after: Duration, clock: Clock) -> Self {
        Self {
            is_local: peer.ip().is_none_or(|address| address.is_loopback()),
            unread_responses: ByteCount::new(Arc::clone(&usage.unread_responses)),
            incomplete_requests: ByteCount::new(Arc::clone(&usage.incomplete_requests)),
            stream_quotas: StreamQuotas::new(&usage.stream_quotas),
            usage,
            opened: clock.now(),
            exceeded: None,
            handshake: AtomicUsize::new(0),
            turn_bytes_left: AtomicUsize::new(usize::MAX),
            is_throttled: AtomicBool::new(false),
            address: peer.to_string().into(),
            last_read_ns: AtomicU64::new(clock.now().0),
            is_closed_by_client: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
            reconnect_wanted: Notify::new(),
            read_waker: Mutex::new(None),
            silent_after,
            clock,
            stream_count: AtomicU32::new(0),
            session_count: AtomicU32::new(0),
            watch_count: AtomicU32::new(0),
            waiter_count: AtomicU32::new(0),
            holder_count: AtomicU32::new(0),
        }
    }

    /// If this connection is over a limit, returns the error with which to answer all of its requests.
    pub(in crate::grpc) fn refusal(&self) -> Option<ApiError> {
        let ExceededLimit { limit, counted } = self.exceeded?;
        let text = format!(
            "too many {counted}: the limit is {limit} (determined by --connections-max or the server's open file limit)"
        );
        Some(ApiError::new(ErrorReason::Overloaded, text).with("limit", limit))
    }

    /// Call this before each poll of the future that serves this connection.
    pub(in crate::grpc) fn start_turn(&self) {
        let is_throttled = self.is_throttled.load(Ordering::Relaxed);
        let bytes = if is_throttled { THROTTLED_TURN_BYTES } else { TURN_BYTES };
        self.turn_bytes_left.store(bytes, Ordering::Relaxed);
    }

    /// Shortens this connection's turns for as long as it stays open.
    pub(super) fn throttle(&self) {
        self.is_throttled.store(true, Ordering::Relaxed);
    }

    /// Makes the server close this connection gracefully, with GOAWAY on HTTP/2.
    pub(in crate::grpc) fn ask_to_reconnect(&self) {
        self.reconnect_wanted.notify_one();
    }

    /// Waits for a call of [`ask_to_reconnect`](Self::ask_to_reconnect).
    pub(in crate::grpc) async fn until_asked_to_reconnect(&self) {
        self.reconnect_wanted.notified().await;
    }

    /// True if the client runs on this machine or in this process.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// Returns the address of the client for logs and responses.
    #[must_use]
    pub fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Adds this client to a request for a lock. Without authentication, anybody can state the name of a holder, so
    /// only clients on this machine may join its lock and receive its token, unless `trust_owners` is set.
    #[inline]
    pub fn identify(
        &self,
        request: &mut LockRequest,
        identity: Option<&str>,
        trust_owners: bool,
    ) -> Result<(), ApiError> {
        if request.spec.same_owner == SameOwner::Reenter && !self.is_local && !trust_owners {
            let problem = "REENTER is only allowed for clients on the server's host because a remote client could \
                           impersonate the holder; start the server with --trust-owners to allow REENTER for all \
                           clients";
            return Err(ApiError::field(ErrorReason::PermissionDenied, "same_owner", problem));
        }
        Arc::make_mut(&mut request.spec).client = Some(Arc::clone(&self.address));
        request.client_tickets = Some(self.usage.ticket_counter(identity));
        Ok(())
    }

    /// Returns why a stream that is dropped now has ended.
    #[must_use]
    pub fn detach_cause(&self) -> DetachCause {
        if self.is_closed_by_client.load(Ordering::SeqCst) {
            return DetachCause::Closed;
        }
        if self.is_closing.load(Ordering::SeqCst) || self.unread_responses.has_ended_response() {
            return DetachCause::Unreachable;
        }
        // A client that cancels a stream or sends GOAWAY has just sent data, so recent data means that the client ended
        // the stream. `is_closed_by_client` misses a GOAWAY, because the HTTP/2 library then closes the connection
        // before the client does.
        let last_read = Time(self.last_read_ns.load(Ordering::SeqCst));
        if self.clock.now().since(last_read) > self.silent_after {
            DetachCause::Unreachable
        } else {
            DetachCause::Closed
        }
    }

    /// The clock of the server.
    #[must_use]
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// The bytes of responses that the client has not read yet.
    #[must_use]
    pub fn unread_responses(&self) -> &ByteCount {
        &self.unread_responses
    }

    /// The bytes of requests that have not arrived completely.
    #[must_use]
    pub fn incomplete_requests(&self) -> &ByteCount {
        &self.incomplete_requests
    }

    pub(super) fn stream_quotas(&self) -> &StreamQuotas {
        &self.stream_quotas
    }

    /// The number of long-lived streams.
    #[must_use]
    pub fn stream_count(&self) -> &AtomicU32 {
        &self.stream_count
    }

    /// The number of sessions.
    #[must_use]
    pub fn session_count(&self) -> &AtomicU32 {
        &self.session_count
    }

    /// The number of `WatchLocks` and health `Watch` streams.
    #[must_use]
    pub fn watch_count(&self) -> &AtomicU32 {
        &self.watch_count
    }

    /// The number of `Lock` streams that wait in a queue.
    #[must_use]
    pub fn waiter_count(&self) -> &AtomicU32 {
        &self.waiter_count
    }

    /// The number of `Lock` streams that hold a lock.
    #[must_use]
    pub fn holder_count(&self) -> &AtomicU32 {
        &self.holder_count
    }

    /// Closes the connection at the next read, and wakes a pending one.
    fn close(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
        if let Some(read_waker) = self.read_waker.lock().take() {
            read_waker.wake();
        }
    }

    /// Records whether an error shows that the client has closed the connection.
    fn record_error(&self, error: &io::Error) {
        if matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) {
            self.is_closed_by_client.store(true, Ordering::SeqCst);
        }
    }

    /// Records the error of a write, and returns the result unchanged.
    fn record_result<V>(&self, outcome: Poll<io::Result<V>>) -> Poll<io::Result<V>> {
        if let Poll::Ready(Err(error)) = &outcome {
            self.record_error(error);
        }
        outcome
    }
}

impl Drop for TrackedIo {
    fn drop(&mut self) {
        self.connections.open.remove(&self.number);
        self.connections.refused.remove(&self.number);
        self.connections.telemetry.set_connections(self.connections.open.len());
        self.connections.closed.notify_waiters();
    }
}

impl Connected for TrackedIo {
    type ConnectInfo = RequestConnection;

    fn connect_info(&self) -> RequestConnection {
        RequestConnection(Arc::clone(&self.connection))
    }
}

impl AsyncRead for TrackedIo {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let connection = &this.connection;
        let bytes_left = connection.turn_bytes_left.load(Ordering::Relaxed);
        if bytes_left == 0 {
            yield_turn(context);
            return Poll::Pending;
        }

        let filled = buffer.filled().len();
        let room = buffer.remaining();

        let socket = Pin::new(&mut this.inner);
        let read = if connection.is_throttled.load(Ordering::Relaxed) {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(room.min(bytes_left)));
            let read = socket.poll_read(context, &mut part);
            let length = part.filled().len();
            buffer.advance(length);
            read
        } else {
            socket.poll_read(context, buffer)
        };

        match read {
            Poll::Ready(Ok(())) => {
                let received = buffer.filled().len() - filled;
                let bytes_left = bytes_left.saturating_sub(received);
                connection.turn_bytes_left.store(bytes_left, Ordering::Relaxed);
                if received > 0 {
                    if connection.handshake.load(Ordering::Relaxed) < HANDSHAKE_BYTES {
                        connection.handshake.fetch_add(received, Ordering::Relaxed);
                    }
                    connection
                        .last_read_ns
                        .store(connection.clock.now().0, Ordering::SeqCst);
                } else if room > 0 {
                    connection.is_closed_by_client.store(true, Ordering::SeqCst);
                }
                Poll::Ready(Ok(()))
            }
            Poll::Ready(Err(error)) => {
                connection.record_error(&error);
                Poll::Ready(Err(error))
            }
            Poll::Pending => {
                // Order: register the waker before the check, so that a concurrent `close` is not missed.
                *connection.read_waker.lock() = Some(context.waker().clone());
                if connection.is_closing.load(Ordering::SeqCst) {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
                }
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for TrackedIo {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.connection
            .record_result(Pin::new(&mut this.inner).poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.connection
            .record_result(Pin::new(&mut this.inner).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.connection
            .record_result(Pin::new(&mut this.inner).poll_shutdown(context))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.connection
            .record_result(Pin::new(&mut this.inner).poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}

#[cfg(test)]
mod tests;
