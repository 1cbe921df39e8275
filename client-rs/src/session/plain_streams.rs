//! The transport for proxies that do not support long-lived bidirectional streams. Each lock gets its own `Lock`
//! stream, and renewals and unlocks are unary calls. To the state machine, this looks like a session with a single
//! lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_proto::v1::session_call::Call;
use ticketlock_proto::v1::session_event::Event;
use ticketlock_proto::v1::{lock_response, try_lock_response};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::{Status, Streaming};

use super::request_stream::RequestStream;
use super::state::SessionState;
use super::{Session, outbox};
use crate::client::state::ClientState;
use crate::net::connections::CountedChannel;
use crate::{Error, convert};

/// The timeout for draining the stream of a lock that has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The `Lock` stream, and the channel that is reserved for it.
struct LockStream {
    events: Streaming<v1::LockResponse>,
    _channel: CountedChannel,
}

enum LockReply {
    /// A stream with the events of the ticket.
    Stream(LockStream),
    /// The result of a `TryLock` call, which is used for a request that needs no stream.
    Answer(Result<Event, Error>),
}

type OpenFuture = Pin<Box<dyn Future<Output = Result<LockReply, Error>> + Send>>;

/// The result of a call, or `None` if there is nothing to pass to the state machine.
type CallAnswer = Option<Result<Event, Error>>;

/// Identifies the session call that an RPC was made for.
#[derive(Clone, Copy, Default)]
struct CallOrigin {
    id: u64,
    /// The number of the message that contained the call. A lease in the response is measured from that message's send
    /// time.
    message_number: u64,
}

/// An in-flight unary call.
type CallFuture = Pin<Box<dyn Future<Output = (CallOrigin, CallAnswer)> + Send>>;

/// Translates the session calls of a single lock into RPCs, and their responses into session events.
pub(super) struct PlainTransport {
    inner: Arc<ClientState>,
    requests: RequestStream,
    /// The unsent calls, each with the number of the message that contained it.
    unsent: VecDeque<(u64, v1::SessionCall)>,
    lock_call: CallOrigin,
    /// The in-flight lock request, if any.
    opening: Option<OpenFuture>,
    stream: Option<LockStream>,
    /// The wait details of the stream's latest response, kept until they are forwarded with its event.
    wait_details: Option<Box<v1::WaitDetails>>,
    /// The stream is expected to end, because the lock has ended or is being unlocked.
    may_end: bool,
    /// The in-flight unary calls. They are polled inline, because spawning a task for each would cost more than the
    /// call.
    calls: Vec<CallFuture>,
}

impl PlainTransport {
    pub(super) fn new(inner: &Arc<ClientState>, session: &Arc<Session>) -> Self {
        Self {
            inner: Arc::clone(inner),
            requests: RequestStream {
                session: Arc::clone(session),
                stream_number: session.update(SessionState::begin_plain),
                has_yielded: false,
            },
            unsent: VecDeque::new(),
            lock_call: CallOrigin::default(),
            opening: None,
            stream: None,
            wait_details: None,
            may_end: false,
            calls: Vec::new(),
        }
    }

    /// Returns the next message, or `None` if the session has ended. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<v1::SessionResponse>, Error> {
        loop {
            // Order: send nothing else while the lock request is in flight. An unlock that overtook it would find
            // nothing to release.
            while self.opening.is_none()
                && let Some((number, call)) = self.unsent.pop_front()
            {
                self.send(number, call);
            }

            let (origin, answer) = tokio::select! {
                biased;
                // Order: poll the stream first. Its `Lost` event says why a lock was lost, while a renewal's response
                // does not.
                response = next_response(&mut self.stream) => {
                    // Message numbers start at 1, so 0 keeps the state machine from deriving a lease from a stream
                    // event.
                    let origin = CallOrigin { id: self.lock_call.id, message_number: 0 };
                    (origin, self.on_response(response)?)
                }
                reply = next_reply(&mut self.opening) => (self.lock_call, self.on_reply(reply)?),
                answer = next_answer(&mut self.calls) => answer,
                request = self.requests.next(), if self.opening.is_none() => match request {
                    Some(request) => {
                        let request = outbox::decode(&request);
                        self.unsent.extend(request.calls.into_iter().map(|call| (request.number, call)));
                        continue;
                    }
                    None => return Ok(None),
                },
            };

            match answer {
                Some(Ok(event)) => {
                    return Ok(Some(v1::SessionResponse {
                        events: vec![v1::SessionEvent {
                            id: origin.id,
                            as_of: origin.message_number,
                            event: Some(event),
                            wait_details: self.wait_details.take(),
                            is_final_grant: false,
                        }],
                        ..v1::SessionResponse::default()
                    }));
                }
                Some(Err(error)) => {
                    let now = self.inner.clock.now();
                    self.requests
                        .session
                        .update(|state| state.on_error(origin.id, error, now));
                }
                None => {}
            }
        }
    }

    /// Reads the stream to its end, because HTTP/2 stacks count a dropped stream against the connection.
    pub(super) async fn drain(mut self) {
        if let Some(stream) = &mut self.stream {
            let end = async { while let Ok(Some(_)) = stream.events.message().await {} };
            // After the timeout, the stream is stuck and can only be dropped.
            let _ = timeout(DRAIN_TIMEOUT, end).await;
        }
    }

    /// Starts a separate RPC for one of the state machine's calls. [`next`](Self::next) returns the response.
    fn send(&mut self, message_number: u64, call: v1::SessionCall) {
        let origin = CallOrigin {
            id: call.id,
            message_number,
        };
        let inner = Arc::clone(&self.inner);
        let owner = inner.owner.clone();

        match call.call {
            Some(Call::Lock(request)) => {
                self.lock_call = origin;
                self.may_end = false;
                self.opening = Some(Box::pin(open(inner, v1::LockRequest { owner, ..request })));
            }
            Some(Call::Unlock(request)) => {
                self.may_end = true;
                let request = v1::UnlockRequest { owner, ..request };
                let session = Arc::clone(&self.requests.session);
                self.calls.push(Box::pin(async move {
                    let call = |channel, request| {
                        session.update(|state| state.count_plain_unlock(origin.id));
                        async move { LockServiceClient::new(channel).unlock(request).await }
                    };
                    // During an outage, every failed request retries its unlock. Fail fast if a server search has just
                    // failed, so that they do not all try to connect.
                    let answer = match inner.connections.check_reachable() {
                        Ok(()) => inner.unary(request, call).await,
                        Err(error) => Err(error),
                    };
                    (origin, Some(answer.map(Event::Unlock)))
                }));
            }
            Some(Call::Renew(item)) => {
                let items = vec![item];
                let request = v1::RenewRequest { owner, items };
                self.calls.push(Box::pin(async move {
                    let call = |channel, request| async move { LockServiceClient::new(channel).renew(request).await };
                    let answer = inner.unary(request, call).await;
                    let first = |response: v1::RenewResponse| {
                        let result = response.results.into_iter().next().unwrap_or_default();
                        Event::Renew(result)
                    };
                    (origin, Some(answer.map(first)))
                }));
            }
            // The state machine does not send other calls.
            _ => {}
        }
    }

    /// Handles the response to the lock request. Returning an error ends this transport, and its replacement resends
    /// the request.
    fn on_reply(&mut self, reply: Result<LockReply, Error>) -> Result<CallAnswer, Error> {
        self.opening = None;
        match reply {
            Ok(LockReply::Stream(stream)) => {
                self.stream = Some(stream);
                Ok(None)
            }
            Ok(LockReply::Answer(answer)) => Ok(Some(answer)),
            Err(error) => answer_or_disconnect(error),
        }
    }

    /// Converts a response on the `Lock` stream to a session event. Returning an error ends this transport.
    fn on_response(&mut self, response: Result<Option<v1::LockResponse>, Status>) -> Result<CallAnswer, Error> {
        let response = match response {
            Ok(Some(response)) => response,
            end => {
                self.stream = None;
                return match end {
                    _ if self.may_end => Ok(None),
                    Err(status) => answer_or_disconnect(Error::from(status)),
                    Ok(_) => Err(Error::stream_ended()),
                };
            }
        };

        if !response.store_id.is_empty() {
            self.requests
                .session
                .update(|state| state.on_store_id(response.store_id));
        }
        self.wait_details = response.wait_details;

        let event = match response.event {
            Some(lock_response::Event::Queued(queued)) => Event::Queued(queued),
            Some(lock_response::Event::Granted(granted)) => Event::Granted(granted),
            Some(lock_response::Event::Contended(contended)) => Event::Contended(contended),
            Some(lock_response::Event::RevokeRequested(request)) => Event::RevokeRequested(request),
            Some(lock_response::Event::Lost(lost)) => Event::Lost(lost),
            Some(lock_response::Event::Refused(refused)) => Event::Refused(refused),
            _ => return Ok(None),
        };
        self.may_end |= matches!(event, Event::Lost(_) | Event::Refused(_));
        Ok(Some(Ok(event)))
    }
}

/// Returns `Err` for a connection error, which ends the transport. Any other error becomes the result of the call.
fn answer_or_disconnect(error: Error) -> Result<CallAnswer, Error> {
    if error.is_transport() {
        Err(error)
    } else {
        Ok(Some(Err(error)))
    }
}

/// Waits for the first call that completes.
async fn next_answer(calls: &mut Vec<CallFuture>) -> (CallOrigin, CallAnswer) {
    poll_fn(|context| {
        for (index, call) in calls.iter_mut().enumerate() {
            if let Poll::Ready(answer) = call.as_mut().poll(context) {
                drop(calls.swap_remove(index));
                return Poll::Ready(answer);
            }
        }
        Poll::Pending
    })
    .await
}

/// Waits for the next response on the stream. Never completes if there is no stream.
async fn next_response(stream: &mut Option<LockStream>) -> Result<Option<v1::LockResponse>, Status> {
    match stream {
        Some(stream) => stream.events.message().await,
        None => std::future::pending().await,
    }
}

/// Waits for the response to the lock request. Never completes if no request is in flight.
async fn next_reply(opening: &mut Option<OpenFuture>) -> Result<LockReply, Error> {
    match opening {
        Some(opening) => opening.await,
        None => std::future::pending().await,
    }
}

/// Sends a lock request: on a new `Lock` stream, or as a unary `TryLock` call if the request needs no stream.
async fn open(inner: Arc<ClientState>, request: v1::LockRequest) -> Result<LockReply, Error> {
    let mode = request.attach.map(|attach| attach.mode());
    let does_not_wait = request
        .wait_timeout
        .is_some_and(|wait| convert::duration(wait).is_zero());
    if does_not_wait
        && request.sequence.is_none()
        && request.on_disconnect() == v1::OnDisconnect::Lease
        && mode != Some(v1::AttachMode::Only)
    {
        return Ok(LockReply::Answer(try_lock(&inner, request).await));
    }
    // Resuming a held lock needs a timeout, because no renewals are sent until the server answers this call.
    let is_held = mode == Some(v1::AttachMode::Only);
    let limit = if is_held { inner.call_timeout } else { Duration::MAX };
    let call = |channel| {
        let mut request = request.clone();
        request.attach.get_or_insert_default().number = inner.next_attach_number();
        async move { LockServiceClient::new(channel).lock(request).await }
    };
    let (events, _channel) = inner.open_stream(limit, call).await?;
    Ok(LockReply::Stream(LockStream { events, _channel }))
}

/// Acquires a lock with `TryLock`. The grant is a direct response to the call, so its lease is guaranteed immediately.
async fn try_lock(inner: &Arc<ClientState>, request: v1::LockRequest) -> Result<Event, Error> {
    let request = v1::TryLockRequest {
        key: request.key,
        owner: request.owner,
        request_id: request.request_id,
        mode: request.mode,
        permits: request.permits,
        capacity: request.capacity,
        ttl: request.ttl,
        same_owner: request.same_owner,
        lock_delay: request.lock_delay,
        max_hold: request.max_hold,
        metadata: request.metadata,
        min_hold: request.min_hold,
        once: request.once,
        record_run: request.record_run,
        reports_detach: request.reports_detach,
    };

    let call = |channel, request| async move { LockServiceClient::new(channel).try_lock(request).await };
    let answer: v1::TryLockResponse = inner.unary(request, call).await?;
    match answer.result {
        Some(try_lock_response::Result::Granted(granted)) => Ok(Event::Granted(granted)),
        Some(try_lock_response::Result::Refused(refused)) => Ok(Event::Refused(refused)),
        None => Err(convert::unknown_answer("TryLockResponse")),
    }
}
