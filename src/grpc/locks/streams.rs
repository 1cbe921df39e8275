//! The `Lock` and `WatchLocks` response streams, and the logic shared by all long-lived streams: limits, authorization,
//! errors and keepalives.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use futures_util::StreamExt as _;
use ticketlock_core::command::CommandError;
use ticketlock_core::output::{Event, Refused};
use ticketlock_core::types::{Mode, RefusedReason, Time};
use ticketlock_proto::v1;
use tonic::{Request, Status};

use super::calls::{self, TicketCounts};
use super::scope::WatchedScope;
use crate::access::stream::StreamAccess;
use crate::access::{Caller, Permission};
use crate::config::limits::Limits;
use crate::grpc::convert::responses;
use crate::grpc::net::connection::Connection;
use crate::grpc::net::proxy_headers;
use crate::grpc::net::stream_quota::CONNECTION_SHARE;
use crate::service::{Clock, LockStream, LockUpdate, WatchStream};
use crate::status::{ApiError, ErrorReason};
use crate::telemetry::{RefusedCall, Rpc, Telemetry};

/// Sessions and watches need much more memory than `Lock` streams, so they only get one in this many streams.
const STREAMS_PER_SESSION: u32 = 16;
/// How many of those streams watches must leave to sessions.
const SESSIONS_RESERVED: u32 = 16;

/// The limits that apply to a new long-lived stream.
#[derive(Clone, Copy)]
pub struct StreamLimits<'a> {
    limits: &'a Limits,
    is_from_proxy: bool,
}

impl<'a> StreamLimits<'a> {
    pub(in crate::grpc) fn new<T>(limits: &'a Limits, request: &Request<T>) -> Self {
        Self {
            limits,
            is_from_proxy: proxy_headers::is_from_proxy(request.metadata().as_ref()),
        }
    }

    /// Bound: long-lived streams per connection. The other streams are reserved for unary calls, so that the client can
    /// always unlock.
    ///
    /// A proxy only opens another connection once every stream is in use, so with a reserve it would keep sending new
    /// clients to a connection that rejects them.
    fn long_lived_max(self) -> u32 {
        let reserved = if self.is_from_proxy {
            0
        } else {
            self.limits.streams_reserved
        };
        self.limits.streams_per_connection_max.saturating_sub(reserved)
    }

    /// Bound: sessions and watches per connection.
    fn sessions_and_watches_max(self) -> u32 {
        CONNECTION_SHARE.max(self.limits.streams_per_connection_max / STREAMS_PER_SESSION)
    }
}

/// Counts a long-lived stream towards the limits of its connection until it is dropped.
pub struct CountedStream {
    connection: Arc<Connection>,
    telemetry: Arc<Telemetry>,
    rpc: Rpc,
    ticket_state: TicketState,
    /// `None` without an access file.
    pub(super) access: Option<Box<StreamAccess>>,
}

/// The state of the ticket that belongs to a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TicketState {
    /// The stream is being opened or dropped.
    None,
    /// Watches have no ticket.
    Watch,
    /// Sessions have many tickets.
    Session,
    Waiting,
    Holding,
}

impl CountedStream {
    /// Counts the stream of a `WatchLocks` call.
    pub fn for_watch(
        connection: &Arc<Connection>,
        telemetry: &Arc<Telemetry>,
        stream_limits: StreamLimits<'_>,
    ) -> Result<Self, ApiError> {
        Self::open(
            connection,
            telemetry,
            stream_limits,
            Rpc::WatchLocks,
            TicketState::Watch,
        )
    }

    /// Counts the stream of a `Watch` call of the health service.
    pub(in crate::grpc) fn for_health_watch(
        connection: &Arc<Connection>,
        telemetry: &Arc<Telemetry>,
        stream_limits: StreamLimits<'_>,
    ) -> Result<Self, ApiError> {
        Self::open(connection, telemetry, stream_limits, Rpc::Other, TicketState::Watch)
    }

    /// Counts the stream of a `Session` call.
    pub fn for_session(
        connection: &Arc<Connection>,
        telemetry: &Arc<Telemetry>,
        stream_limits: StreamLimits<'_>,
    ) -> Result<Self, ApiError> {
        let limits = stream_limits.limits;
        let stream = Self::open(connection, telemetry, stream_limits, Rpc::Session, TicketState::Session)?;
        if connection.session_count().load(Ordering::SeqCst) > limits.sessions_per_connection_max {
            let limit = limits.sessions_per_connection_max;
            let text =
                format!("too many sessions: the limit is {limit} per connection (--sessions-per-connection-max)");
            return Err(ApiError::new(ErrorReason::TooManyStreams, text).with("limit", limit));
        }
        Ok(stream)
    }

    /// Counts the stream of a `Lock` call, whose ticket waits at first.
    pub fn for_lock(
        connection: &Arc<Connection>,
        telemetry: &Arc<Telemetry>,
        stream_limits: StreamLimits<'_>,
    ) -> Result<Self, ApiError> {
        let stream = Self::open(connection, telemetry, stream_limits, Rpc::Lock, TicketState::Waiting)?;
        // Order: check after this waiter is counted, so that two concurrent calls cannot both be the last one.
        let others = TicketCounts {
            scope: "connection",
            holding: connection.holder_count().load(Ordering::SeqCst) as usize,
            waiting: connection.waiter_count().load(Ordering::SeqCst) as usize - 1,
        };
        others.check_room(stream_limits.limits)?;
        Ok(stream)
    }

    /// Returns the address of the client.
    #[must_use]
    pub fn client(&self) -> &Arc<str> {
        self.connection.address()
    }

    /// Returns the connection of the stream.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Makes the stream end if the caller's access token becomes invalid, or loses `permission` for the key or prefix.
    pub(super) fn require(&mut self, caller: &Caller, permission: Permission, prefix: Option<&Arc<str>>) {
        self.access = if caller.is_unrestricted() {
            None
        } else {
            let access = StreamAccess::new(caller, permission, prefix.cloned(), self.connection.clock());
            Some(Box::new(access))
        };
    }

    /// Rechecks authorization. Call it before each message. After an error, end the stream with [`deny`](Self::deny).
    #[inline]
    pub(super) fn check_access(&mut self, context: &mut Context<'_>) -> Result<(), ApiError> {
        match &mut self.access {
            Some(access) => access.check(context),
            None => Ok(()),
        }
    }

    /// Returns the final status for a stream that is no longer authorized. If the stream may hold locks, records that
    /// the server ended it. The client then counts as unreachable instead of having closed the stream, which could
    /// release its locks while it still relies on their leases.
    pub(super) fn deny(&self, error: ApiError) -> Status {
        if matches!(self.ticket_state, TicketState::Holding | TicketState::Session) {
            self.connection.unread_responses().end_response();
        }
        self.final_status(error)
    }

    /// Logs and counts the error that ends the stream.
    pub(in crate::grpc) fn final_status(&self, error: ApiError) -> Status {
        self.log_refusal(&error);
        self.telemetry.error_status(error)
    }

    pub(super) fn log_refusal(&self, error: &ApiError) {
        let call = RefusedCall {
            client: self.client(),
            identity: self.access.as_ref().and_then(|access| access.caller.identity()),
            name: Some(self.rpc.label()),
        };
        self.telemetry
            .log_refused_call(&call, error.reason().name(), &error.to_string());
    }

    /// Counts a new long-lived stream against its connection's limits.
    fn open(
        connection: &Arc<Connection>,
        telemetry: &Arc<Telemetry>,
        stream_limits: StreamLimits<'_>,
        rpc: Rpc,
        ticket_state: TicketState,
    ) -> Result<Self, ApiError> {
        connection.stream_count().fetch_add(1, Ordering::SeqCst);
        telemetry.stream_opened(rpc);
        // Order: create the stream before the checks, so that dropping it reverts the counts.
        let mut stream = Self {
            connection: Arc::clone(connection),
            telemetry: Arc::clone(telemetry),
            rpc,
            ticket_state: TicketState::None,
            access: None,
        };
        stream.set_ticket_state(ticket_state);

        let limit = stream_limits.long_lived_max();
        // Sessions may use the reserved streams, because they send their unlocks on their own stream.
        if rpc != Rpc::Session && connection.stream_count().load(Ordering::SeqCst) > limit {
            let text = format!(
                "too many long-lived streams: the limit is {limit} per connection (--streams-per-connection-max)"
            );
            return Err(ApiError::new(ErrorReason::TooManyStreams, text).with("limit", limit));
        }
        if rpc != Rpc::Lock {
            stream.check_sessions_and_watches(stream_limits)?;
        }
        Ok(stream)
    }

    /// Applies the lower limit of sessions and watches, this one included.
    ///
    /// HTTP/2 announces only one limit for all streams, so a proxy would keep using a connection that has reached the
    /// lower one. The server therefore asks for a new connection. It accepts what a proxy has sent by then, as far as
    /// the address's quota of calls allows.
    fn check_sessions_and_watches(&self, stream_limits: StreamLimits<'_>) -> Result<(), ApiError> {
        let connection = &self.connection;
        let count = connection.session_count().load(Ordering::SeqCst) + connection.watch_count().load(Ordering::SeqCst);
        let count_max = stream_limits.sessions_and_watches_max();
        if count >= count_max {
            connection.ask_to_reconnect();
        }

        let (limit, reason) = match self.rpc {
            Rpc::Session => (count_max, ErrorReason::Overloaded),
            _ => (count_max - SESSIONS_RESERVED, ErrorReason::TooManyStreams),
        };
        if count <= limit || stream_limits.is_from_proxy {
            return Ok(());
        }
        let text = format!(
            "too many sessions and watches: the limit is {limit} per connection (determined by \
             --streams-per-connection-max)"
        );
        Err(ApiError::new(reason, text).with("limit", limit))
    }

    /// Changes the ticket state, and moves this stream to the connection's counter for the new state.
    fn set_ticket_state(&mut self, ticket_state: TicketState) {
        if let Some(count) = self.ticket_counter() {
            count.fetch_sub(1, Ordering::SeqCst);
        }
        self.ticket_state = ticket_state;
        if let Some(count) = self.ticket_counter() {
            count.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Returns the counter of the connection for the current state of the ticket.
    fn ticket_counter(&self) -> Option<&AtomicU32> {
        match self.ticket_state {
            TicketState::None => None,
            TicketState::Watch => Some(self.connection.watch_count()),
            TicketState::Session => Some(self.connection.session_count()),
            TicketState::Waiting => Some(self.connection.waiter_count()),
            TicketState::Holding => Some(self.connection.holder_count()),
        }
    }
}

impl Drop for CountedStream {
    fn drop(&mut self) {
        self.set_ticket_state(TicketState::None);
        self.connection.stream_count().fetch_sub(1, Ordering::SeqCst);
        self.telemetry.stream_closed(self.rpc);
    }
}

/// The responses of one `Lock` call.
pub struct LockResponses {
    /// Dropping it detaches the ticket.
    events: LockStream,
    /// Sent with the first message only.
    store_id: Option<[u8; 16]>,
    /// The shard of the key, to measure the hand-off latency.
    shard: u32,
    mode: Mode,
    stream: CountedStream,
    caller: Caller,
    /// The last message or an error was sent.
    has_ended: bool,
    pub(super) quiet: QuietTimer,
    /// When a waiter leaves the queue because the call's deadline is near.
    pub(super) leaves_queue_at: Option<Time>,
    /// The waiter has left the queue for that reason. The stream sends nothing more until the deadline ends it.
    awaits_deadline: bool,
}

impl LockResponses {
    /// Converts `events` into responses.
    #[must_use]
    pub fn new(
        events: LockStream,
        store_id: [u8; 16],
        (shard, mode): (u32, Mode),
        stream: CountedStream,
        caller: Caller,
    ) -> Self {
        Self {
            events,
            store_id: Some(store_id),
            shard,
            mode,
            stream,
            caller,
            has_ended: false,
            quiet: QuietTimer::default(),
            leaves_queue_at: None,
            awaits_deadline: false,
        }
    }

    /// Returns the next event of the lock as a response, or the error that ends the stream.
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<v1::LockResponse, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if self.awaits_deadline {
            return Poll::Pending;
        }
        if let Err(failure) = self.stream.check_access(context) {
            self.has_ended = true;
            return Poll::Ready(Some(Err(self.stream.deny(failure))));
        }
        let item = match ready!(self.events.poll_next_unpin(context)) {
            None => return Poll::Ready(None),
            Some(Err(error)) => return Poll::Ready(Some(Err(self.fail(error)))),
            Some(Ok(item)) => item,
        };

        if let LockUpdate::Event { ticket, event } = &item {
            calls::count_event(&self.stream.telemetry, self.shard, self.mode, *ticket, event);
            match event {
                Event::Granted(_) => self.stream.set_ticket_state(TicketState::Holding),
                Event::Superseded => {
                    return Poll::Ready(Some(Err(self.fail(ApiError::Command(CommandError::Superseded)))));
                }
                Event::Refused(Refused {
                    reason: RefusedReason::Disconnected,
                    ..
                }) if self.is_deadline_near() => {
                    self.awaits_deadline = true;
                    return Poll::Pending;
                }
                _ => {}
            }
        }

        let store_id = self.store_id.take().map(Vec::from).unwrap_or_default();
        let response = responses::lock_response(item, store_id, &self.caller);
        self.has_ended = response.is_none();
        Poll::Ready(response.map(Ok))
    }

    fn is_deadline_near(&self) -> bool {
        let now = self.stream.connection.clock().now();
        self.leaves_queue_at.is_some_and(|at| at <= now)
    }

    /// Ends the stream with an error status.
    fn fail(&mut self, error: ApiError) -> Status {
        self.has_ended = true;
        self.stream.final_status(error)
    }
}

impl Stream for LockResponses {
    type Item = Result<v1::LockResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let next = this.poll_event(context);
        // The first message is never a keepalive, because the stream only starts once its first event is available.
        this.quiet.or_empty(next, context)
    }
}

/// The responses of one `WatchLocks` call.
pub struct WatchResponses {
    events: WatchStream,
    stream: CountedStream,
    /// Bound: size of one message.
    bytes_max: usize,
    pub(super) quiet: QuietTimer,
    pub(super) scope: Option<WatchedScope>,
}

impl WatchResponses {
    /// Converts `events` into responses.
    #[must_use]
    pub fn new(events: WatchStream, stream: CountedStream, bytes_max: usize) -> Self {
        Self {
            events,
            stream,
            bytes_max,
            quiet: QuietTimer::default(),
            scope: None,
        }
    }
}

impl Stream for WatchResponses {
    type Item = Result<v1::WatchLocksResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if let Err(failure) = this.stream.check_access(context) {
            return Poll::Ready(Some(Err(this.stream.deny(failure))));
        }
        let next = this.events.poll_next_unpin(context).map(|event| match event {
            None => None,
            Some(Err(error)) => Some(Err(this.stream.final_status(error))),
            Some(Ok(event)) => Some(Ok(responses::watch_response(event, this.bytes_max))),
        });
        this.quiet.or_empty(next, context).map_ok(|mut message| {
            message.scope = this.scope.as_mut().and_then(WatchedScope::take_change);
            message
        })
    }
}

/// Sends empty keepalive messages on an idle stream, because proxies close streams that carry no data. The default
/// value never sends any.
#[derive(Default)]
pub(super) struct QuietTimer {
    limit: Option<(Clock, Duration)>,
    /// Started when the stream has to wait.
    sleep: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl QuietTimer {
    pub(super) fn new(clock: Clock, limit: Duration) -> Self {
        Self {
            limit: Some((clock, limit)),
            sleep: None,
        }
    }

    /// Returns the next item of the stream, or an empty message if `next` has been pending for too long.
    pub(super) fn or_empty<T: Default, E>(
        &mut self,
        next: Poll<Option<Result<T, E>>>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<T, E>>> {
        let (Poll::Pending, Some((clock, limit))) = (&next, self.limit) else {
            self.sleep = None;
            return next;
        };
        let sleep = self
            .sleep
            .get_or_insert_with(|| Box::pin(async move { clock.sleep(limit).await }));
        ready!(sleep.as_mut().poll(context));
        self.sleep = None;
        Poll::Ready(Some(Ok(T::default())))
    }
}
