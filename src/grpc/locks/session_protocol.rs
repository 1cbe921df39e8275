//! Executes the calls of a session, and converts their results and events into messages.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ticketlock_core::command::CommandError;
use ticketlock_core::output::Event;
use ticketlock_core::session::ClientSession;
use ticketlock_core::types::{StreamKind, Time};
use ticketlock_proto::v1;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event as CallEvent;
use tonic::Status;

use super::calls::{self, ListParameters, REPLY_OVERHEAD_BYTES, WAITERS_PER_READ};
use super::scope;
use super::session_responses::{self, ResponseBuffer};
use super::streams::CountedStream;
use super::turn_notices::TurnNotices;
use crate::access::{Caller, Permission};
use crate::config::limits::Limits;
use crate::grpc::convert::{requests, responses};
use crate::service::{Service, Session, StreamItem};
use crate::status::{ApiError, ErrorReason};
use crate::telemetry::{SessionCall, Telemetry};

/// The approximate maximum size of a response message. Larger batches are split to keep buffers small, but a single
/// event may exceed it.
const MESSAGE_BYTES: usize = 64 * 1024;
/// The maximum capacity of `Protocol::items` that is kept between two messages.
const ITEMS_CAPACITY_MAX: usize = 64;
/// How long a session that holds locks waits for read budget before it rejects reads. This must be well below 2 s,
/// after which clients abandon an unresponsive server.
const READ_WAIT_MAX: Duration = Duration::from_millis(600);

/// The state of a session between its requests and its responses.
pub(super) struct Protocol {
    pub session: Session,
    pub service: Service,
    pub buffer: ResponseBuffer,
    telemetry: Arc<Telemetry>,
    caller: Caller,
    /// The caller for the locks that the session already has; see [`Caller::as_holder`].
    holder: Caller,
    pub stream: CountedStream,
    /// The partition scope for the `List` call in progress. A session runs only one at a time.
    list_scope: Option<v1::PartitionScope>,
    latest_read: Time,
    /// True while earlier `Get` or `List` calls are stuck waiting for the store. New ones are then rejected instead of
    /// blocking the stream, so that heartbeats behind them still get read.
    are_reads_stuck: bool,
    /// Set by the first message, which contains `Hello`.
    identity: Option<SessionIdentity>,
    /// New events and replies, each with the id of its call. Reused, to avoid an allocation per message.
    items: Vec<(u64, StreamItem)>,
    /// The call whose latency is being sampled. Only one is timed at a time, because timing every call is too slow.
    measured: Option<MeasuredCall>,
    turn_notices: TurnNotices,
}

struct MeasuredCall {
    id: u64,
    kind: SessionCall,
    started: Time,
}

/// The content of `Hello`, which applies to all calls of the session.
struct SessionIdentity {
    stated_owner: Arc<str>,
    /// `stated_owner`, qualified with the caller's identity if the server has an access file.
    owner: Arc<str>,
    /// The attach number for all of the session's lock requests. A request with a higher number supersedes this
    /// session's attachment to the same lock.
    attach: u64,
    ack_patience: Duration,
    session: Arc<ClientSession>,
}

impl Protocol {
    pub(super) fn new(
        session: Session,
        service: Service,
        telemetry: Arc<Telemetry>,
        mut stream: CountedStream,
        caller: Caller,
    ) -> Self {
        stream.require(&caller, Permission::Acquire, None);
        let bytes_max = service.limits().reply_bytes_max.saturating_sub(REPLY_OVERHEAD_BYTES);
        Self {
            session,
            service,
            buffer: ResponseBuffer::new(bytes_max.min(MESSAGE_BYTES)),
            telemetry,
            holder: caller.as_holder(),
            caller,
            stream,
            list_scope: None,
            latest_read: Time::NEVER,
            are_reads_stuck: false,
            identity: None,
            items: Vec::new(),
            measured: None,
            turn_notices: TurnNotices::default(),
        }
    }

    /// Rechecks authorization. Returns the status that ends the session if its access token is no longer valid, or if
    /// it has lost a permission that one of its locks may need.
    #[inline]
    pub(super) fn check_access(&mut self, context: &mut Context<'_>) -> Result<(), Status> {
        let Err(failure) = self.stream.check_access(context) else {
            return Ok(());
        };
        if failure.reason() != ErrorReason::PermissionDenied {
            return Err(self.stream.deny(failure));
        }
        if self.has_locks() {
            return Err(self.stream.deny(ApiError::rules_changed(&failure)));
        }
        // The session has no held or waiting locks, so it no longer needs permission for the keys it used earlier.
        if let Some(access) = &mut self.stream.access {
            access.clear();
        }
        self.check_access(context)
    }

    /// True if the session must stop reading calls and messages until earlier calls are answered.
    pub(super) fn must_wait(&self, is_behind: bool) -> bool {
        self.session.is_full_of_calls(is_behind) || (self.session.is_full_of_reads() && !self.are_reads_stuck)
    }

    /// Handles everything in a message except its calls. An error ends the session.
    pub(super) fn handle_message(&mut self, message: &v1::SessionRequest) -> Result<(), ApiError> {
        let invalid = |problem| Err(ApiError::field(ErrorReason::InvalidSession, "hello", problem));
        self.session.received(message.number);
        match (&message.hello, &self.identity) {
            (Some(hello), None) => self.welcome(hello)?,
            (None, Some(identity)) => {
                let now = self.service.clock().now();
                identity.session.hear(now);
                self.turn_notices.hear(now);
            }
            (Some(_), Some(_)) => return invalid("only allowed in the first message"),
            (None, None) => return invalid("required in the first message"),
        }
        if message.heartbeat {
            self.session.heartbeat();
        }
        Ok(())
    }

    /// Executes a call. An error ends the session.
    pub(super) fn handle_call(&mut self, call: &mut v1::SessionCall, limits: &Limits) -> Result<(), ApiError> {
        if call.id == 0 || self.session.has_lock(call.id) {
            let problem = format!("expected an unused, nonzero ID, got {}", call.id);
            return Err(ApiError::field(ErrorReason::InvalidSession, "calls.id", problem));
        }
        if let Some(Call::Lock(request)) = &call.call
            && request.if_granted != 0
            && !self.session.rely_on_grant(request.if_granted)
        {
            // Skipping a chained request is not a failure, so bypass `send_error`, which would count and log it.
            self.send_event(call.id, 0, CallEvent::Error(session_responses::left_out()));
            return Ok(());
        }
        if self.measured.is_none()
            && let Some(kind) = call.call.as_ref().map(metric_call)
        {
            self.measured = Some(MeasuredCall {
                id: call.id,
                kind,
                started: self.telemetry.now(),
            });
        }
        if let Err(error) = self.execute_call(call.id, call.call.as_mut(), limits) {
            // A session whose token has expired is only useful for its locks. Ending it makes the client reconnect with
            // its current token.
            if error.reason() == ErrorReason::Unauthenticated && !self.has_locks() {
                return Err(error);
            }
            self.send_error(call.id, error);
        }
        Ok(())
    }

    fn has_locks(&self) -> bool {
        self.session.holding() + self.session.waiting() > 0
    }

    /// Runs `admit` for an unlock or a renewal. After the JWT has expired, only the session's own keys pass.
    fn admit_holder(
        &mut self,
        key: &Arc<str>,
        admit: impl Fn(&Service, &Caller) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        match admit(&self.service, &self.caller) {
            Err(error) if error.reason() == ErrorReason::Unauthenticated && self.session.has_lock_on(key) => {
                admit(&self.service, &self.holder)
            }
            result => result,
        }
    }

    /// Validates `Hello`, keeps its content for the calls of the session, and responds with `Welcome`.
    fn welcome(&mut self, hello: &v1::Hello) -> Result<(), ApiError> {
        let limits = &self.service.limits();
        let stated_owner = requests::owner(&hello.owner, limits)?;
        let owner = if self.caller.is_unrestricted() {
            Arc::clone(&stated_owner)
        } else {
            self.caller.full_owner(&stated_owner, limits.owner_bytes_max)?
        };
        let patience = match &hello.ack_patience {
            Some(stated) => Some(requests::ack_patience(stated, limits)?),
            None => None,
        };
        self.buffer.message_mut().welcome = Some(v1::Welcome {
            ack_patience: patience.and_then(responses::duration_field),
            ..session_responses::welcome(&self.service, limits)
        });
        let session = ClientSession::new(
            self.session.id(),
            hello.accepts_final_grants,
            self.service.clock().now(),
        );
        self.identity = Some(SessionIdentity {
            stated_owner,
            owner,
            attach: hello.attach,
            ack_patience: patience.unwrap_or_default(),
            session: Arc::new(session.with_turn_notices(hello.accepts_turn_notices)),
        });
        Ok(())
    }

    /// Executes one call. An error is its response, and does not end the session.
    fn execute_call(&mut self, id: u64, call: Option<&mut Call>, limits: &Limits) -> Result<(), ApiError> {
        let Some(identity) = &self.identity else {
            return Err(ApiError::new(ErrorReason::Bug, "a call was received before Hello"));
        };

        match call {
            Some(Call::Lock(request)) => {
                let owner = session_owner(identity, &request.owner)?;
                let mut request = requests::take_lock(owner, request, limits)?;
                request.attach_number = identity.attach;
                request.options.ack_patience = identity.ack_patience;
                request.options.session = Some(Arc::clone(&identity.session));
                let connection = self.stream.connection();
                calls::admit_lock(&self.service, &self.caller, &mut request, connection)?;
                let others = calls::TicketCounts {
                    scope: "session",
                    holding: self.session.holding(),
                    waiting: self.session.waiting(),
                };
                others.check_room(limits)?;
                if let Some(access) = &mut self.stream.access {
                    access.add_key(&request.spec.key);
                }
                self.session.lock(StreamKind::Session, id, request);
            }

            Some(Call::Unlock(request)) => {
                let owner = session_owner(identity, &request.owner)?;
                let unlock = requests::take_unlock(owner, request, limits)?;
                self.admit_holder(&unlock.key, |service, caller| {
                    calls::admit_unlock(service, caller, &unlock)
                })?;
                self.session.unlock(id, unlock);
            }

            Some(Call::Renew(item)) => {
                let renewal = requests::renew_item(&identity.owner, item, limits)?;
                if let requests::ValidatedRenewal::Valid(renew) = &renewal {
                    self.admit_holder(&renew.key, |service, caller| {
                        calls::admit_renewal(service, caller, &renewal)
                    })?;
                }
                match renewal {
                    requests::ValidatedRenewal::Valid(renew) => self.session.renew(id, renew),
                    requests::ValidatedRenewal::InvalidTtl => {
                        let result = calls::invalid_ttl_result(&self.telemetry);
                        self.send_event(id, 0, CallEvent::Renew(result));
                    }
                }
            }

            Some(Call::Get(_) | Call::List(_)) if self.are_reads_stuck => return Err(ApiError::StoreOverloaded),

            Some(Call::Get(request)) => {
                let waiters = calls::admit_get(&self.service, &self.caller, request, limits)?;
                let stated = calls::owner_of_get(&self.caller, request, limits)?;
                let owner = stated.as_ref().unwrap_or(&identity.owner);
                self.latest_read = self.service.clock().now();
                self.session.get(id, &request.key, waiters, owner);
            }

            Some(Call::List(request)) if request.most_contended => {
                let problem = "not supported on a Session stream; use the ListLocks RPC";
                return Err(ApiError::field(ErrorReason::Unimplemented, "most_contended", problem));
            }
            Some(Call::List(request)) => {
                let ListParameters {
                    prefix,
                    page_size,
                    waiters_limit,
                } = calls::admit_list(&self.service, &self.caller, request, limits)?;
                let after = requests::page_token(&request.page_token, limits)?;
                // Bound: total waiters per page. The page may therefore have fewer keys than requested.
                let keys_max = (WAITERS_PER_READ / waiters_limit.max(1)).max(1);
                let page_size = page_size.min(keys_max);
                self.latest_read = self.service.clock().now();
                self.list_scope = scope::of_prefix(&self.service, &prefix);
                self.session
                    .list(id, prefix, after.map(Arc::from), page_size, waiters_limit);
            }

            None => {
                let problem = "missing, or not supported by this server";
                return Err(ApiError::field(ErrorReason::InvalidSession, "calls.call", problem));
            }
        }
        Ok(())
    }

    fn send_error(&mut self, id: u64, error: ApiError) {
        self.telemetry.count_error(error.reason());
        self.stream.log_refusal(&error);
        self.send_event(id, 0, CallEvent::Error(session_responses::call_error(error)));
    }

    /// Adds an event of the call `id` to the next message. `as_of` is the number of the client message from which the
    /// event's lease is measured, or 0 if the event has no lease.
    fn send_event(&mut self, id: u64, as_of: u64, event: CallEvent) {
        self.end_measurement(id);
        self.buffer.push_event(id, as_of, event);
    }

    /// Records the latency of the call `id` if it is the one that is measured.
    fn end_measurement(&mut self, id: u64) {
        if let Some(call) = self.measured.take_if(|call| call.id == id) {
            self.telemetry.record_session_call(call.kind, call.started);
        }
    }

    /// Moves all new events into the buffer. An error ends the session.
    pub(super) fn collect_events(&mut self, context: &mut Context<'_>) -> Result<(), ApiError> {
        let mut items = std::mem::take(&mut self.items);
        let polled = self.session.poll_unread(context, &mut items);
        for (id, item) in &mut items {
            self.send_item(*id, item);
        }
        items.clear();
        items.shrink_to(ITEMS_CAPACITY_MAX);
        self.items = items;

        if self.turn_notices.poll_due(context, self.service.clock(), &self.session) {
            self.buffer.message_mut().turn_notice = true;
        }

        // Order: after `poll_unread` has collected the finished replies. Any reads that still use the budget are then
        // waiting for the store, not for a slow client.
        self.are_reads_stuck = self.session.is_full_of_reads()
            && self.session.holding() > 0
            && self.service.clock().now() > self.latest_read.after(READ_WAIT_MAX);

        match polled {
            Poll::Ready(Err(error)) => Err(error),
            _ if self.session.is_drained() && self.buffer.is_empty() => Err(ApiError::Draining.with_unknown_outcome()),
            _ => Ok(()),
        }
    }

    /// Converts an event or a reply of the call `id`, and adds it to the next message. The item is borrowed because it
    /// is large, and moving it takes time.
    #[inline]
    fn send_item(&mut self, id: u64, item: &mut StreamItem) {
        match item {
            StreamItem::Lock {
                shard,
                mode,
                ticket,
                event,
                as_of,
            } => {
                calls::count_event(&self.telemetry, *shard, *mode, *ticket, event);
                if matches!(event, Event::Superseded) {
                    return self.send_error(id, ApiError::Command(CommandError::Superseded));
                }
                self.end_measurement(id);
                self.buffer
                    .push_with(|| responses::session_event(id, *as_of, event, &self.holder));
            }
            StreamItem::Unlock(Ok(reply)) => {
                self.end_measurement(id);
                let result = calls::unlock_result(&self.telemetry, reply);
                self.buffer.push_with(|| v1::SessionEvent {
                    id,
                    as_of: 0,
                    event: Some(CallEvent::Unlock(result)),
                    wait_details: None,
                    is_final_grant: false,
                });
            }
            StreamItem::Renew { as_of, lease: Ok(left) } => {
                let result = calls::renew_result(&self.telemetry, *left);
                self.send_event(id, *as_of, CallEvent::Renew(result));
            }

            StreamItem::Get(Ok(read)) => {
                let (state, _reservation) = &**read;
                let result = calls::get_result(state, &self.service.limits());
                self.send_event(id, 0, CallEvent::Get(result));
            }
            StreamItem::List {
                page_size,
                keys: Ok(views),
                ..
            } => {
                let bytes_max = self.service.limits().reply_bytes_max;
                let bytes_max = bytes_max.saturating_sub(2 * REPLY_OVERHEAD_BYTES);
                let page = v1::ListLocksResponse {
                    scope: self.list_scope.take(),
                    ..session_responses::locks_page(std::mem::take(views), *page_size, bytes_max)
                };
                self.send_event(id, 0, CallEvent::List(page));
            }

            StreamItem::Heartbeat(result) => self.buffer.set_heartbeat(std::mem::take(result)),
            StreamItem::TurnNotice => {
                self.turn_notices.start(id, self.service.clock().now(), &self.session);
                self.buffer.message_mut().turn_notice = true;
            }
            StreamItem::Draining(left) => self.buffer.set_draining(*left),

            StreamItem::Refused(error)
            | StreamItem::Ended(error)
            | StreamItem::Unlock(Err(error))
            | StreamItem::Renew { lease: Err(error), .. }
            | StreamItem::Get(Err(error))
            | StreamItem::List { keys: Err(error), .. } => self.send_error(id, error.clone()),
        }
    }
}

impl Drop for Protocol {
    fn drop(&mut self) {
        if let Some(identity) = &self.identity {
            identity.session.close();
        }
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

/// Returns the session's owner. A call may repeat the owner from `Hello`, but cannot name a different one.
fn session_owner(identity: &SessionIdentity, owner: &str) -> Result<Arc<str>, ApiError> {
    if owner.is_empty() || *owner == *identity.stated_owner {
        return Ok(Arc::clone(&identity.owner));
    }
    let problem = "differs from the owner in Hello; omit this field";
    Err(ApiError::field(ErrorReason::InvalidOwner, "owner", problem))
}
