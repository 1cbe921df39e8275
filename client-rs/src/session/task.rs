//! The background task of a session. It connects to the server, handles incoming messages and runs the session's
//! timers.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_proto::v1::session_event::Event;
use tokio::time::{sleep, timeout};
use tonic::{Code, Streaming};

use super::Session;
use super::plain_streams::PlainTransport;
use super::request_stream::RequestStream;
use super::state::SessionState;
use super::unlocks::unlock_call;
use crate::client::runtime;
use crate::client::state::ClientState;
use crate::log::Log;
use crate::net::channel::Channel;
use crate::net::connections::CountedChannel;
use crate::types::{LostReason, OnDisconnect, Outcome};
use crate::{Error, convert};

/// The minimum and maximum backoff between connection attempts. The maximum also serves as the longest interval between
/// clock checks, and as the time that an unresponsive stream gets to recover.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The extra time that the client requests for acknowledging a grant, in case the process is stalled when its turn
/// comes. The clients for the other languages request the same.
const ACK_PATIENCE: Duration = Duration::from_secs(15);
/// How long the stream's messages stay unread while the server checks a new access token.
const TOKEN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn start(inner: &Arc<ClientState>, session: &Arc<Session>) {
    let task = SessionTask {
        session: Arc::clone(session),
        inner: Arc::downgrade(inner),
        connect_options: runtime::ConnectOptions {
            urls: inner.connections.urls(),
            transport: inner.transport.clone(),
            dial: inner.dial.clone(),
        },
        owner: inner.owner.clone(),
        endpoint: String::new(),
        is_reconnecting: false,
        log: Arc::clone(&inner.transport.log),
        progress: Progress::Running,
    };
    inner.background.spawn(task.run());
}

/// The source of server messages, for either transport.
enum ResponseStream {
    /// One `Session` stream for all locks.
    Session(Box<SessionStream>),
    /// A `Lock` stream and unary calls for a single lock.
    Plain(Box<PlainTransport>),
}

/// The `Session` stream, and the channel that is reserved for it.
struct SessionStream {
    responses: Streaming<v1::SessionResponse>,
    reserved: CountedChannel,
}

impl ResponseStream {
    /// Returns the next message, or `None` after the last one. Cancel-safe.
    async fn next(&mut self) -> Result<Option<v1::SessionResponse>, Error> {
        match self {
            Self::Session(stream) => stream.responses.message().await.map_err(Error::from),
            Self::Plain(plain) => plain.next().await,
        }
    }

    /// Returns `None` for plain streams, whose calls each have their own channel and token.
    fn channel(&self) -> Option<Channel> {
        match self {
            Self::Session(stream) => Some(stream.reserved.channel.clone()),
            Self::Plain(_) => None,
        }
    }
}

struct StreamEnd {
    /// The server sent a message on this stream, or responded on a new connection while this stream was unresponsive.
    has_received: bool,
    error: Option<Error>,
}

struct SessionTask {
    session: Arc<Session>,
    /// The client's shared state. It is dropped once no client, guard or unfinished unlock is left.
    inner: Weak<ClientState>,
    /// Used to release the locks from a separate thread if the runtime shuts down.
    connect_options: runtime::ConnectOptions,
    owner: String,
    /// The URL of the server that responded most recently, for logging.
    endpoint: String,
    /// A lost connection has been logged, and no server has responded since.
    is_reconnecting: bool,
    log: Log,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// If the task is dropped in this state, its runtime is shutting down.
    Running,
    /// The task itself has panicked, for example in an application's callback. `thread::panicking` cannot tell, because
    /// it is also true when a panic elsewhere shuts down the runtime.
    Panicked,
    Finished,
}

impl SessionTask {
    async fn run(mut self) {
        match AssertUnwindSafe(self.stay_connected()).catch_unwind().await {
            Ok(()) => self.progress = Progress::Finished,
            Err(panic) => {
                self.progress = Progress::Panicked;
                drop(self);
                resume_unwind(panic);
            }
        }
    }

    /// Opens a stream and keeps reconnecting until the session ends. Backs off exponentially while no server responds.
    async fn stay_connected(&mut self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let opened = match self.inner.upgrade() {
                Some(inner) => self.open(&inner).await,
                None => break,
            };
            match opened {
                Ok(responses) => {
                    let end = self.read_responses(responses).await;
                    if end.has_received {
                        backoff = BACKOFF_MIN;
                        self.log_lost_connection(end.error.as_ref());
                    }
                    self.on_stream_end(end);
                }
                Err(error) => self.give_up_waiting(&error),
            }
            if !self.wait_before_retry(backoff).await {
                break;
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Logs a lost connection once per outage, unless the stream ended because the session is shutting down.
    fn log_lost_connection(&mut self, error: Option<&Error>) {
        let is_done = {
            let state = &self.session.shared().state;
            state.ends_when_idle && state.locks.values().all(|entry| entry.is_unlocking())
        };
        if is_done || self.is_reconnecting {
            return;
        }

        self.is_reconnecting = true;
        let error = error.map(Error::to_string);
        let endpoint = self.endpoint.clone();
        let owner = self.owner.clone();
        self.log
            .write(move || tracing::warn!(endpoint, owner, error, "connection lost"));
    }

    /// Returns true if a stream must not be used, because its `Welcome` lacks a field that every supported server sets.
    /// That happens if a channel has reached another server without a search. The next stream then starts with one,
    /// which reports the server's version.
    fn recheck_old_server(&self, first: &v1::SessionResponse) -> bool {
        let is_old = first.welcome.as_ref().is_some_and(|welcome| welcome.store.is_empty());
        if is_old && let Some(inner) = self.inner.upgrade() {
            inner.connections.require_version_check();
        }
        is_old
    }

    /// Records which server responded on a new stream, and logs the end of an outage.
    fn on_first_response(&mut self) {
        if let Some(inner) = self.inner.upgrade() {
            self.endpoint = inner.connections.url();
            inner.connections.mark_connected();
        }
        if self.is_reconnecting {
            self.is_reconnecting = false;
            let endpoint = self.endpoint.clone();
            let owner = self.owner.clone();
            self.log.write(move || tracing::info!(endpoint, owner, "reconnected"));
        }
    }

    /// Records this stream's store ID as the one that cached addresses must match. A channel can reach a different
    /// store without a server search, which would otherwise have recorded the ID.
    fn report_store(&self) {
        let store_id = self.session.shared().state.store_id.clone();
        if !store_id.is_empty()
            && let Some(inner) = self.inner.upgrade()
        {
            inner.connections.expect_store(store_id);
        }
    }

    /// Prepares to reconnect after a stream has ended, and fails waiting requests if a new stream cannot help them.
    fn on_stream_end(&self, end: StreamEnd) {
        if !end.has_received
            && let Some(inner) = self.inner.upgrade()
            && !inner.plain_streams
        {
            // The stream ended before any server message, so perhaps only a proxy answered. A new connection may reach
            // a different proxy.
            inner.connections.reset_channels();
        }

        if let Some(error) = &end.error
            && error.reason() == "UNAUTHENTICATED"
            && let Some(inner) = self.inner.upgrade()
            && let Some(token) = &inner.transport.token
        {
            token.expire();
        }

        // Order: call `shorten_chains` first. It checks for open chains, and `on_stream_lost` settles them all.
        let was_too_large = end.error.as_ref().map(Error::reason) == Some("MESSAGE_TOO_LARGE");
        let was_chain_too_long = was_too_large && self.session.update(SessionState::shorten_chains);
        self.session.on_stream_lost();

        let Some(error) = end.error else { return };
        // On a stream that was working, these errors mean that the access token was replaced or that a proxy truncated
        // a message. Neither affects the next stream.
        let is_temporary = end.has_received && matches!(error.reason(), "UNAUTHENTICATED" | "MALFORMED_REQUEST");
        // Any other non-retryable error would recur on every new stream, unless shortening the chains has fixed its
        // cause.
        let can_recover = error.is_retryable() || is_temporary || was_chain_too_long;
        if matches!(error, Error::Connect(_)) || !can_recover {
            self.give_up_waiting(&error);
        }
    }

    /// Opens a stream, and keeps running the session's timers while it waits.
    async fn open(&self, inner: &Arc<ClientState>) -> Result<ResponseStream, Error> {
        if inner.plain_streams {
            let transport = PlainTransport::new(inner, &self.session);
            return Ok(ResponseStream::Plain(Box::new(transport)));
        }
        // Box this future, because it would otherwise take up space in the task for the task's whole lifetime.
        let stream = self.with_timers(Box::pin(open(inner, &self.session))).await?;
        Ok(ResponseStream::Session(Box::new(stream)))
    }

    /// Runs the session's timers until `work` has finished.
    async fn with_timers<T>(&self, mut work: impl Future<Output = T> + Unpin) -> T {
        let mut left = Duration::ZERO;
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                () = sleep(left) => left = self.run_due_timers(),
            }
        }
    }

    fn give_up_waiting(&self, error: &Error) {
        let now = self.session.clock.now();
        self.session.update(|state| state.give_up_waiting(error, now));
    }

    /// Waits out the backoff before the next connection attempt, while running the session's timers. Returns false if
    /// the session has ended.
    async fn wait_before_retry(&self, backoff: Duration) -> bool {
        let until = self.session.clock.now() + backoff;
        loop {
            let left = self.run_due_timers();
            let now = self.session.clock.now();
            if self.inner.strong_count() == 0 || self.session.shared().state.is_finished() {
                return false;
            }
            if now >= until {
                return true;
            }
            sleep((until - now).min(left)).await;
        }
    }

    /// Runs the timers that are due while there is no stream. Returns the time until the next check.
    fn run_due_timers(&self) -> Duration {
        let now = self.session.clock.now();
        let next = self.session.tick(now);
        next.saturating_sub(now).min(super::deadlines::CHECK_INTERVAL)
    }

    /// Reads a stream until it ends. Meanwhile, runs the session's timers, and searches for a server if the stream is
    /// unresponsive.
    async fn read_responses(&mut self, mut responses: ResponseStream) -> StreamEnd {
        let mut has_received = false;
        let mut search = std::pin::pin!(Fuse::terminated());
        let mut timer = std::pin::pin!(Fuse::terminated());
        let mut timer_end = Duration::MAX;

        loop {
            let now = self.session.clock.now();
            // Bound: check the clock at least this often, to detect quickly that the machine was suspended.
            let next = self.session.tick(now).min(now + BACKOFF_MAX);
            if timer.is_terminated() || next < timer_end {
                timer.set(sleep(next.saturating_sub(now)).fuse());
                timer_end = next;
            }

            if !self.session.shared().state.should_replace_stream(now) {
                search.set(Fuse::terminated());
            } else if search.is_terminated() {
                search.set(Box::pin(Self::find_responding_server(self.inner.clone())).fuse());
            }

            tokio::select! {
                biased;
                message = responses.next() => match message {
                    Ok(Some(mut message)) => {
                        if !has_received {
                            if self.recheck_old_server(&message) {
                                return StreamEnd { has_received, error: None };
                            }
                            self.on_first_response();
                        }
                        if token_errors(&mut message).next().is_some()
                            && let Some(channel) = responses.channel()
                            && self.should_switch_token(channel, &mut message).await
                        {
                            // Discard the message, so that the next stream resends the rejected calls.
                            return StreamEnd { has_received: true, error: None };
                        }
                        self.session.on_message(message);
                        if !has_received {
                            self.report_store();
                        }
                        has_received = true;
                    }
                    Ok(None) => {
                        if let ResponseStream::Plain(plain) = responses {
                            plain.drain().await;
                        }
                        return StreamEnd { has_received, error: None };
                    }
                    Err(error) => return StreamEnd { has_received, error: Some(error) },
                },
                () = self.session.reconnect_requested.notified() => return StreamEnd { has_received, error: None },
                is_found = &mut search => {
                    if is_found {
                        return StreamEnd { has_received: true, error: None };
                    }
                }
                () = self.session.deadline_changed.notified() => {}
                () = &mut timer => {}
            }
        }
    }

    /// Returns true if the stream, whose JWT has expired, should be replaced. It still keeps its locks, so the server
    /// must accept the client's current token, and no lock may depend on the stream. Otherwise, this adjusts the errors
    /// in `message` to say why the calls were rejected, and whether a retry can help.
    async fn should_switch_token(&self, channel: Channel, message: &mut v1::SessionResponse) -> bool {
        match self.check_token(channel).await {
            Some(Ok(())) if !self.has_lock_tied_to_stream() => return true,
            Some(Ok(())) => {
                for error in token_errors(message) {
                    error.message += "; the client cannot reconnect with its new token until its locks with \
                                      `OnDisconnect::Release` are unlocked";
                }
            }
            Some(Err(failure)) if !failure.is_retryable() => {}
            Some(Err(_)) | None => {
                for error in token_errors(message) {
                    error.code = Code::Unavailable as _;
                    "SIGNING_KEY_UNKNOWN".clone_into(&mut error.reason);
                    error.message += "; the server cannot verify the client's new token yet";
                    error.retry_after = Some(convert::duration_to_wire(BACKOFF_MAX));
                }
            }
        }
        false
    }

    /// Returns true if the server would release a lock, or dequeue a request, as soon as the stream closes.
    fn has_lock_tied_to_stream(&self) -> bool {
        let shared = self.session.shared();
        let mut entries = shared.state.locks.values();
        entries.any(|entry| entry.has_had_ticket() && entry.options.on_disconnect == Some(OnDisconnect::Release))
    }

    /// Makes a call with the client's current token. Returns `None` after a timeout.
    async fn check_token(&self, channel: Channel) -> Option<Result<(), Error>> {
        if let Some(token) = &self.connect_options.transport.token {
            token.expire();
        }
        let mut service = LockServiceClient::new(channel);
        let call = timeout(
            TOKEN_CHECK_TIMEOUT,
            service.get_server_info(v1::GetServerInfoRequest {}),
        );
        let response = self.with_timers(Box::pin(call)).await.ok()?;
        Some(response.map(drop).map_err(Error::from))
    }

    /// Returns true if the active server responds on a new connection. Waits briefly before returning, so that the old
    /// stream can recover if the server was only stalled.
    async fn find_responding_server(inner: Weak<ClientState>) -> bool {
        let connections = inner.upgrade().map(|inner| Arc::clone(&inner.connections));
        let is_found = match connections {
            Some(connections) => connections.fail_over(connections.generation()).await.is_ok(),
            None => false,
        };
        sleep(BACKOFF_MAX).await;
        is_found
    }
}

impl Drop for SessionTask {
    /// Reports the locks of an unfinished task as lost. The stream closes, but the server would keep the requests until
    /// their grace period or lease expires, so a separate thread unlocks them.
    ///
    /// If the task has panicked, the application is still running and needs time to stop. The locks that it is using
    /// are then left to expire.
    fn drop(&mut self) {
        if self.progress == Progress::Finished {
            return;
        }

        let mut requests = Vec::new();
        let mut shared = self.session.shared();
        let state = &mut shared.state;
        state.ends_when_idle = true;
        // Reject later requests, because they would wait forever for a stream.
        state.rejects_locks = true;

        for entry in state.locks.values_mut() {
            entry.mark_lost(LostReason::Closed);
            let is_left_to_expire = self.progress == Progress::Panicked && entry.is_in_use();
            if entry.delivery.was_sent() && !is_left_to_expire {
                let call = unlock_call(entry, &Outcome::default());
                requests.push(v1::UnlockRequest {
                    stopped: call.stopped,
                    stopped_by_revoke: call.stopped_by_revoke,
                    max_hold_reached: call.max_hold_reached,
                    key: entry.options.key.clone(),
                    owner: self.owner.clone(),
                    fencing_token: call.fencing_token,
                    request_id: entry.options.request_id.to_vec(),
                    outcome: call.outcome,
                    abandoned: call.abandoned,
                    ..v1::UnlockRequest::default()
                });
            }
        }

        // Clearing the entries drops their `StatusWriter`s, which fails the waiting callers.
        state.locks.clear();
        let pending = std::mem::take(&mut state.pending_calls);
        drop(shared);
        // Order: drop the pending calls after releasing the mutex. One of them may hold the last reference to the
        // client, and dropping the client locks the mutex again.
        drop(pending);

        if !requests.is_empty() {
            runtime::unlock_on_new_thread(self.connect_options.clone(), requests);
        }
    }
}

/// Returns the errors of the calls that the server has rejected because of the stream's token.
fn token_errors(message: &mut v1::SessionResponse) -> impl Iterator<Item = &mut v1::SessionError> {
    message.events.iter_mut().filter_map(|call| match &mut call.event {
        Some(Event::Error(error)) if error.reason == "UNAUTHENTICATED" => Some(error),
        _ => None,
    })
}

async fn open(inner: &Arc<ClientState>, session: &Arc<Session>) -> Result<SessionStream, Error> {
    let call = |channel: Channel| {
        let hello = v1::Hello {
            owner: inner.owner.clone(),
            attach: inner.next_attach_number(),
            ack_patience: Some(convert::duration_to_wire(ACK_PATIENCE)),
            accepts_final_grants: true,
            accepts_turn_notices: true,
        };
        channel.session(RequestStream {
            session: Arc::clone(session),
            stream_number: session.update(|state| state.begin_stream(hello)),
            has_yielded: false,
        })
    };
    match inner.open_stream(inner.transport.connect_timeout, call).await {
        Ok((responses, reserved)) => Ok(SessionStream { responses, reserved }),
        Err(error) => {
            inner.connections.set_error(Some(error.clone()));
            Err(error)
        }
    }
}

impl Session {
    /// Handles a message from the current stream, and then calls the `on_queued` callbacks outside the mutex.
    pub(super) fn on_message(&self, message: v1::SessionResponse) {
        let now = self.clock.now();
        for queued in self.update(|state| state.on_message(message, now)) {
            (queued.callback)(queued.position);
        }
    }

    /// Handles the loss of the stream, and then calls the `on_suspended` callbacks outside the mutex.
    pub(super) fn on_stream_lost(&self) {
        let now = self.clock.now();
        for callback in self.update(|state| state.on_stream_lost(now)) {
            callback();
        }
    }

    /// Runs the timers that are due at `now`, and returns the next deadline.
    fn tick(&self, now: Duration) -> Duration {
        self.update(|state| state.tick(now))
    }
}
