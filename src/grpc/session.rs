//! The `Session` call of the API: reads batches of calls, passes them to the service, and sends all new events in one message.
//!
//! A session has no task of its own. When the gRPC library polls it for the next message, it first executes all calls that have
//! arrived, so that each wake-up sends a single message. It stops after a limited amount of work, so that other clients get their
//! turn. While a client does not read its events, its calls are not read either.
//!
//! Sessions avoid the headers, the memory and the HTTP/2 limit for resets that a stream for each lock costs.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use ticketlock_core::command::Refusal;
use ticketlock_core::output::Event;
use ticketlock_core::types::{StreamKind, Time};
use ticketlock_proto::session_codec::reuse_calls;
use ticketlock_proto::task_group::yield_turn;
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event as CallEvent;
use tonic::{Status, Streaming};

use super::calls::{self, REPLY_OVERHEAD_BYTES, WAITERS_PER_READ};
use super::requests;
use super::session_responses::{self, ResponseBuffer};
use super::streams::CountedStream;
use crate::access::Caller;
use crate::limits::Limits;
use crate::service::{CallReply, Service, ServiceError, Session, SessionItem};
use crate::status::{ErrorReason, Failure};
use crate::telemetry::{SessionCall, Telemetry};

/// A session executes this many calls, and renews this many locks, before it yields to other tasks.
const STEPS_PER_TURN: usize = 128;
/// A session yields earlier after this time, because some calls take longer than others.
const TURN_MAX: Duration = Duration::from_millis(1);
/// A session is behind its client if it had no chance to read all requests for this time.
const BEHIND_AFTER: Duration = Duration::from_millis(250);
/// The approximate maximum size of a message. Larger ones are split, so that buffers stay small, except for a single long event.
const MESSAGE_BYTES: usize = 64 * 1024;
/// The maximum capacity of `SessionResponses::items` that is kept between two messages.
const ITEMS_CAPACITY_MAX: usize = 64;

/// The stream of responses of one session.
pub struct SessionResponses {
    requests: Streaming<v1::SessionRequest>,
    session: Session,
    service: Service,
    telemetry: Arc<Telemetry>,
    caller: Caller,
    /// Set by the first message, which contains `Hello`.
    identity: Option<SessionIdentity>,
    /// The number of the last message that was received.
    last_received: u64,
    /// The calls of this message, unless all are executed, and the number of those that are.
    calls: Vec<v1::SessionCall>,
    executed: usize,
    /// The calls and renewals since other tasks had their turn.
    steps: usize,
    /// The time since which requests may be waiting, or `NEVER` if all were read.
    unread_since: Time,
    buffer: ResponseBuffer,
    /// Reused, to avoid an allocation per message.
    items: Vec<(u64, SessionItem)>,
    stream: CountedStream,
    /// The call whose latency is measured now. Only one at a time, because measuring all would slow them down.
    measured: Option<(u64, SessionCall, Time)>,
    state: SessionState,
}

/// The content of `Hello`, which applies to all calls of the session.
struct SessionIdentity {
    stated_owner: Arc<str>,
    /// The owner with the identity of the client.
    owner: Arc<str>,
    attach: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionState {
    Open,
    /// The client has closed its side. The session ends after the events that are already available.
    Closed,
    /// The last message or an error was sent.
    Ended,
}

impl SessionResponses {
    /// Creates the stream. The client has to send `Hello` first.
    #[must_use]
    pub fn new(
        requests: Streaming<v1::SessionRequest>,
        session: Session,
        service: Service,
        telemetry: Arc<Telemetry>,
        stream: CountedStream,
        caller: Caller,
    ) -> Self {
        let bytes_max = service.limits().reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
        let bytes_max = bytes_max.min(MESSAGE_BYTES);
        Self {
            requests,
            session,
            service,
            telemetry,
            caller,
            identity: None,
            last_received: 0,
            calls: Vec::new(),
            executed: 0,
            steps: 0,
            unread_since: Time::NEVER,
            buffer: ResponseBuffer::new(bytes_max),
            items: Vec::new(),
            stream,
            measured: None,
            state: SessionState::Open,
        }
    }

    /// Executes the calls that have arrived and continues a heartbeat, up to a limit. An error ends the session.
    fn read_requests(&mut self, context: &mut Context<'_>) -> Result<(), Failure> {
        let (clock, limits) = (self.service.clock(), self.service.limits());
        let now = clock.now();
        let (turn_end, is_behind) = (now.after(TURN_MAX), now > self.unread_since.after(BEHIND_AFTER));
        self.unread_since = self.unread_since.min(now);
        while self.steps < STEPS_PER_TURN && self.buffer.is_below_limit() && !self.session.must_wait(is_behind) {
            // Reading the clock takes time, too.
            if self.steps % 8 == 7 && clock.now() > turn_end {
                self.steps = STEPS_PER_TURN;
                break;
            }
            self.steps += 1;
            if !self.calls.is_empty() {
                self.handle_next_call(&limits)?;
                continue;
            }
            if self.state != SessionState::Open {
                break;
            }
            match Pin::new(&mut self.requests).poll_next(context) {
                Poll::Pending => {
                    self.unread_since = Time::NEVER;
                    break;
                }
                Poll::Ready(Some(Ok(message))) => self.handle_message(message)?,
                Poll::Ready(Some(Err(status))) => {
                    let reason = match status.code() {
                        // Only `BufferedRequests` adds a reason.
                        _ if !status.details().is_empty() => ErrorReason::Overloaded,
                        tonic::Code::ResourceExhausted | tonic::Code::OutOfRange => ErrorReason::MessageTooLarge,
                        _ => ErrorReason::MalformedRequest,
                    };
                    return Err(Failure::new(reason, status.message()));
                }
                Poll::Ready(None) => self.state = SessionState::Closed,
            }
        }
        self.steps += self.session.renew_next(STEPS_PER_TURN);
        Ok(())
    }

    fn handle_message(&mut self, message: v1::SessionRequest) -> Result<(), Failure> {
        let invalid = |field, problem: String| Err(Failure::field(ErrorReason::InvalidSession, field, problem));
        if message.number != self.last_received + 1 {
            let problem = format!("{}, must be {}", message.number, self.last_received + 1);
            return invalid("number", problem);
        }
        self.last_received = message.number;
        self.session.received(message.number);
        match (message.hello, &self.identity) {
            (Some(hello), None) => self.welcome(&hello)?,
            (None, Some(_)) => {}
            (Some(_), Some(_)) => return invalid("hello", "only allowed in the first message".to_owned()),
            (None, None) => return invalid("hello", "missing in the first message".to_owned()),
        }
        let calls_max = self.service.limits().page_max;
        if message.calls.len() > calls_max {
            let problem = format!("{} calls, the limit is {calls_max} in a message", message.calls.len());
            return invalid("calls", problem);
        }
        // Otherwise, the leases end.
        if message.heartbeat && self.caller.is_valid() {
            self.session.heartbeat();
        }
        self.executed = 0;
        self.keep_calls(message.calls);
        Ok(())
    }

    fn handle_next_call(&mut self, limits: &Limits) -> Result<(), Failure> {
        let mut calls = std::mem::take(&mut self.calls);
        if let Some(call) = calls.get_mut(self.executed) {
            self.handle_call(call, limits)?;
        }
        self.executed += 1;
        self.keep_calls(calls);
        Ok(())
    }

    /// An idle session keeps no memory for calls.
    fn keep_calls(&mut self, calls: Vec<v1::SessionCall>) {
        if self.executed < calls.len() {
            self.calls = calls;
        } else {
            reuse_calls(calls);
        }
    }

    fn handle_call(&mut self, call: &mut v1::SessionCall, limits: &Limits) -> Result<(), Failure> {
        if call.id == 0 || self.session.has_lock(call.id) {
            let problem = format!("{}, must be new and not 0", call.id);
            return Err(Failure::field(ErrorReason::InvalidSession, "calls.id", problem));
        }
        if self.measured.is_none()
            && let Some(kind) = call.call.as_ref().map(metric_call)
        {
            self.measured = Some((call.id, kind, self.telemetry.now()));
        }
        if let Err(failure) = self.execute_call(call.id, call.call.as_mut(), limits) {
            self.send_error(call.id, failure);
        }
        Ok(())
    }

    fn welcome(&mut self, hello: &v1::Hello) -> Result<(), Failure> {
        let limits = &self.service.limits();
        let stated_owner = requests::owner(&hello.owner, limits)?;
        let owner = if self.caller.is_unrestricted() {
            Arc::clone(&stated_owner)
        } else {
            self.caller.full_owner(&stated_owner, limits.owner_bytes_max)?
        };
        self.buffer.message_mut().welcome = Some(session_responses::welcome(&self.service, limits));
        let attach = hello.attach;
        self.identity = Some(SessionIdentity {
            stated_owner,
            owner,
            attach,
        });
        Ok(())
    }

    /// Executes one call. An error is its response, and does not end the session.
    fn execute_call(&mut self, id: u64, call: Option<&mut Call>, limits: &Limits) -> Result<(), Failure> {
        let Some(identity) = &self.identity else {
            return Err(Failure::new(ErrorReason::Bug, "a call was received before Hello"));
        };
        match call {
            Some(Call::Lock(request)) => {
                let kept_by = requests::kept_by(request);
                let mut request = requests::take_lock(session_owner(identity, &request.owner)?, request, limits)?;
                request.attach_number = identity.attach;
                let connection = self.stream.connection();
                calls::admit_lock(&self.service, &self.caller, &mut request, connection)?;
                check_limits(&self.session, limits)?;
                self.session.lock_with_kind(StreamKind::Session, kept_by, id, request);
            }
            Some(Call::Unlock(request)) => {
                let owner = session_owner(identity, &request.owner)?;
                let unlock = requests::take_unlock(owner, request, limits)?;
                calls::admit_unlock(&self.service, &self.caller, &unlock)?;
                self.session.unlock(id, unlock);
            }
            Some(Call::Renew(item)) => {
                let renewal = requests::renew_item(&identity.owner, item, limits)?;
                calls::admit_renewal(&self.service, &self.caller, &renewal)?;
                match renewal {
                    requests::ValidatedRenewal::Valid(renew) => self.session.renew(id, renew),
                    _ => self.send_event(id, 0, CallEvent::Renew(calls::invalid_ttl_result(&self.telemetry))),
                }
            }
            Some(Call::Get(request)) => {
                let waiters = calls::admit_get(&self.service, &self.caller, request, limits)?;
                self.session.get(id, &request.key, waiters, &identity.owner);
            }
            Some(Call::List(request)) if request.most_contended => {
                let problem = "not supported on a session, use the call ListLocks";
                return Err(Failure::field(ErrorReason::Unimplemented, "most_contended", problem));
            }
            Some(Call::List(request)) => {
                let (prefix, page, waiters) = calls::admit_list(&self.service, &self.caller, request, limits)?;
                let after = requests::page_token(&request.page_token, limits)?;
                // Bound: waiters per page. So the page may be shorter than requested.
                let page = page.min((WAITERS_PER_READ / waiters.max(1)).max(1));
                self.session.list(id, prefix, after.map(Arc::from), page, waiters);
            }
            None => {
                let problem = "missing, or not supported by this server";
                return Err(Failure::field(ErrorReason::InvalidSession, "calls.call", problem));
            }
        }
        Ok(())
    }

    fn send_error(&mut self, id: u64, failure: Failure) {
        let (reason, _) = failure.name_and_code();
        self.telemetry.count_error(reason);
        self.telemetry
            .log_refusal(self.stream.client(), reason, &failure.message);
        self.send_event(id, 0, CallEvent::Error(session_responses::session_error(failure)));
    }

    fn send_event(&mut self, id: u64, as_of: u64, event: CallEvent) {
        self.end_measurement(id);
        self.buffer.push_event(id, as_of, event);
    }

    fn end_measurement(&mut self, id: u64) {
        if let Some((_, call, started)) = self.measured.take_if(|(measured, ..)| *measured == id) {
            self.telemetry.record_session_call(call, started);
        }
    }

    /// Moves all new events into the buffer. An error ends the session.
    fn collect_events(&mut self, context: &Context<'_>) -> Result<(), Failure> {
        let mut items = std::mem::take(&mut self.items);
        let polled = self.session.poll_items(context, &mut items);
        for (id, item) in items.drain(..) {
            match item {
                SessionItem::Lock {
                    shard,
                    mode,
                    ticket,
                    event,
                    as_of,
                } => {
                    calls::count_event(&self.telemetry, shard, mode, ticket, &event);
                    if matches!(event, Event::Superseded) {
                        self.send_error(id, ServiceError::Refused(Refusal::Superseded).into());
                        continue;
                    }
                    self.end_measurement(id);
                    let event = || session_responses::lock_event(ticket, event, &self.caller);
                    self.buffer.push_with(id, as_of, event);
                }
                SessionItem::Reply(reply) => self.handle_reply(id, reply),
            }
        }
        items.shrink_to(ITEMS_CAPACITY_MAX);
        self.items = items;
        match polled {
            Poll::Ready(Err(error)) => Err(error.into()),
            _ if self.session.is_drained() && self.buffer.is_empty() => Err(ServiceError::Draining.into()),
            _ => Ok(()),
        }
    }

    fn handle_reply(&mut self, id: u64, reply: CallReply) {
        let as_of = if let CallReply::Renew(as_of, _) = reply {
            as_of
        } else {
            0
        };
        let event = match reply {
            CallReply::Unlock(Ok(reply)) => {
                self.end_measurement(id);
                let result = calls::unlock_result(&self.telemetry, &reply);
                return self.buffer.push_with(id, 0, || Some(CallEvent::Unlock(result)));
            }
            CallReply::Renew(_, Ok(left)) => CallEvent::Renew(calls::renew_result(&self.telemetry, left)),
            CallReply::Get(Ok(read)) => CallEvent::Get(calls::get_result(read.0, &self.service.limits())),
            CallReply::List(wanted, Ok(views), _reservation) => {
                let bytes_max = self.service.limits().reply_bytes_max;
                let bytes_max = bytes_max.saturating_sub(2 * REPLY_OVERHEAD_BYTES);
                CallEvent::List(session_responses::locks_page(views, wanted, bytes_max))
            }
            CallReply::Heartbeat(result) => return self.buffer.set_heartbeat(result),
            CallReply::Draining(left) => return self.buffer.set_draining(left),
            CallReply::Refused(error)
            | CallReply::Ended(error)
            | CallReply::Unlock(Err(error))
            | CallReply::Renew(_, Err(error))
            | CallReply::Get(Err(error))
            | CallReply::List(_, Err(error), _) => return self.send_error(id, error.into()),
        };
        self.send_event(id, as_of, event);
    }

    /// Lets other tasks run, and continues afterwards if there is more to do. The HTTP/2 library does not do this after a message: it
    /// asks for the next one at once.
    fn end_turn(&mut self, context: &Context<'_>) -> Poll<Option<Result<v1::SessionResponse, Status>>> {
        if self.steps >= STEPS_PER_TURN || self.session.has_heartbeat() {
            yield_turn(context);
        }
        self.steps = 0;
        Poll::Pending
    }

    /// Ends the session with an error status.
    fn fail_session(&mut self, failure: Failure) -> Poll<Option<Result<v1::SessionResponse, Status>>> {
        self.state = SessionState::Ended;
        self.telemetry
            .log_refusal(self.stream.client(), failure.reason.name(), &failure.message);
        Poll::Ready(Some(Err(self.telemetry.failure_status(failure))))
    }
}

impl Stream for SessionResponses {
    type Item = Result<v1::SessionResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.state == SessionState::Ended {
            return Poll::Ready(None);
        }
        if this.steps >= STEPS_PER_TURN {
            return this.end_turn(context);
        }
        if let Err(failure) = this.read_requests(context) {
            return this.fail_session(failure);
        }
        let collected = this.collect_events(context);
        if let Some(message) = this.buffer.take_message(this.last_received) {
            if !this.buffer.is_empty() {
                context.waker().wake_by_ref();
            }
            return Poll::Ready(Some(Ok(message)));
        }
        if let Err(failure) = collected {
            return this.fail_session(failure);
        }
        if this.state == SessionState::Closed && this.calls.is_empty() {
            this.state = SessionState::Ended;
            return Poll::Ready(None);
        }
        this.end_turn(context)
    }
}

/// Returns the type of a call for the metrics.
fn metric_call(call: &Call) -> SessionCall {
    match call {
        Call::Lock(_) => SessionCall::Lock,
        Call::Unlock(_) => SessionCall::Unlock,
        Call::Renew(_) => SessionCall::Renew,
        Call::Get(_) | Call::List(_) => SessionCall::Read,
    }
}

/// Returns the owner of the session. A call may contain the same owner, but not another one.
fn session_owner(identity: &SessionIdentity, owner: &str) -> Result<Arc<str>, Failure> {
    if owner.is_empty() || *owner == *identity.stated_owner {
        return Ok(Arc::clone(&identity.owner));
    }
    let problem = "differs from the owner in Hello; leave it out";
    Err(Failure::field(ErrorReason::InvalidOwner, "owner", problem))
}

/// Bound: locks and waiting requests of one session.
fn check_limits(session: &Session, limits: &Limits) -> Result<(), Failure> {
    let (held, waiting) = (session.holding(), session.waiting());
    for (reason, count, limit, name) in [
        (
            ErrorReason::TooManyLocks,
            held,
            limits.locks_per_connection_max,
            "locks",
        ),
        (
            ErrorReason::TooManyWaiters,
            waiting,
            limits.waiters_per_connection_max,
            "waiters",
        ),
    ] {
        if count >= usize::try_from(limit).unwrap_or(usize::MAX) {
            let text = format!("the limit of {limit} {name} on one session is reached");
            return Err(Failure::new(reason, text).with("limit", limit));
        }
    }
    Ok(())
}
