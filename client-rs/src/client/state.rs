//! The state that a client and its guards share, and the retries of its calls.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::Error;
use crate::client::routes::Routes;
use crate::client::runtime::Background;
use crate::error::NO_RESPONSE;
use crate::net::channel::Channel;
use crate::net::connections::{Connections, CountedChannel};
use crate::net::options::TransportOptions;
use crate::platform::{Clock, Dial, Random};
use crate::session::Session;
use crate::work::signal::Signal;

/// The state that a client, its clones and its guards share.
pub(crate) struct ClientState {
    pub connections: Arc<Connections>,
    pub owner: String,
    pub background: Arc<Background>,
    pub clock: Arc<dyn Clock>,
    pub random: Arc<dyn Random>,
    pub transport: TransportOptions,
    pub dial: Option<Dial>,
    pub call_timeout: Duration,
    /// True if the application has set `call_timeout`. It then also limits the wait for a lookup.
    pub is_call_timeout_stated: bool,
    /// The number of unlocks that are not finished yet. [`Client::flush`] waits until it is zero.
    pub unfinished_unlocks: watch::Sender<usize>,
    /// Tells the runs to stop. Each follows this signal, and [`Client::close`] waits until none is left.
    pub closing: Arc<Signal>,
    /// Random request ids that are not used yet.
    pub unused_request_ids: Mutex<Vec<[u8; 16]>>,
    /// Each lock has its own stream, instead of one session for all locks.
    pub plain_streams: bool,
    /// The session of all locks. With `plain_streams` it has no locks, and only records that the client is closed.
    pub session: Arc<Session>,
    /// The sessions of the single locks, if `plain_streams` is set.
    pub plain_sessions: Mutex<Vec<Weak<Session>>>,
    /// The number of the latest stream. If several streams attach to one request, the server uses the one with the
    /// highest number.
    pub last_attach_number: AtomicU64,
    /// Set if the client follows keys to other partitions.
    pub routes: Option<Mutex<Routes<Arc<Self>>>>,
}

impl ClientState {
    /// Returns a client with the same settings, and without locks.
    pub(crate) fn sibling(&self, connections: Arc<Connections>, owner: String, plain_streams: bool) -> Self {
        Self {
            connections,
            owner,
            background: Arc::clone(&self.background),
            clock: Arc::clone(&self.clock),
            random: Arc::clone(&self.random),
            transport: self.transport.clone(),
            dial: self.dial.clone(),
            call_timeout: self.call_timeout,
            is_call_timeout_stated: self.is_call_timeout_stated,
            unfinished_unlocks: watch::Sender::new(0),
            closing: Arc::default(),
            unused_request_ids: Mutex::new(Vec::new()),
            plain_streams,
            session: Session::new(Arc::clone(&self.clock), Arc::clone(&self.random), plain_streams),
            plain_sessions: Mutex::default(),
            last_attach_number: AtomicU64::new(0),
            routes: self.routes.as_ref().map(|_| Mutex::default()),
        }
    }

    /// Returns a new random id for a lock request or an unlock.
    pub(crate) fn request_id(&self) -> [u8; 16] {
        let mut unused_request_ids = self.unused_request_ids.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(id) = unused_request_ids.pop() {
            return id;
        }
        // Generate many ids at once, because each call to the operating system costs as much as the rest of a request.
        let mut bytes = [0; 16 * 256];
        self.random.fill(&mut bytes);
        unused_request_ids.extend(bytes.as_chunks().0);
        unused_request_ids.pop().unwrap_or_default()
    }

    pub(crate) fn plain_sessions(&self) -> MutexGuard<'_, Vec<Weak<Session>>> {
        // No code panics while it holds this lock, so the value in a poisoned lock is still consistent.
        self.plain_sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn next_attach_number(&self) -> u64 {
        self.last_attach_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends `request` with `call`, limited by the call timeout of the client. If the connection fails, it sends the
    /// request once more, to the next endpoint if there is one.
    pub(crate) async fn unary<Q, A, F>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F + Send,
    ) -> Result<A, Error>
    where
        Q: Clone + Send,
        F: Future<Output = Result<Response<A>, Status>> + Send,
    {
        self.limit_lookup(self.connections.find_first_server()).await?;
        let mut retries = 0;
        let mut may_have_side_effects = false;
        loop {
            let (channel, generation) = self.connections.unary_channel()?;
            let message = self.with_timeout(request.clone());
            // The server applies the timeout in the message. This one covers a server that ignores it.
            let limit = self.call_timeout + self.call_timeout / 4;
            let error = match answer_within(limit, call(channel, message)).await {
                Ok(answer) => return Ok(answer),
                Err(error) if may_have_side_effects => error.with_unknown_outcome(),
                Err(error) => error,
            };
            may_have_side_effects = !error.has_no_side_effects();

            // If the search for a server fails, return the error of the call, because the server may have processed the
            // request.
            let retry = self.connections.prepare_retry(&error, generation, &mut retries);
            if !matches!(self.limit_lookup(retry).await, Ok(true)) {
                return Err(error);
            }
        }
    }

    /// Runs a search for a server. Fails if it still waits for a lookup at the end of a stated call timeout.
    async fn limit_lookup<T>(&self, search: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let late_lookup = async {
            tokio::time::sleep(self.call_timeout).await;
            self.connections.unfinished_lookup()
        };
        tokio::select! {
            biased;
            found = search => found,
            Some(lookup) = late_lookup, if self.is_call_timeout_stated => Err(Error::no_answer(lookup.to_string())),
        }
    }

    /// Opens a stream with `call`, and waits for at most `limit` for its start. If the connection fails, it tries once
    /// more, on the next endpoint if there is one. This sets no gRPC deadline, which a proxy would apply to the whole
    /// stream.
    pub(crate) async fn open_stream<A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        limit: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<(A, CountedChannel), Error> {
        self.connections.find_first_server().await?;
        let mut retries = 0;
        loop {
            let (reserved, generation) = self.connections.reserve_channel()?;
            match answer_within(limit, call(reserved.channel.clone())).await {
                Ok(stream) => {
                    self.connections.set_error(None);
                    return Ok((stream, reserved));
                }
                Err(error) => {
                    // If the search for a server fails, its error is more useful than that of the call.
                    let should_retry = self.connections.prepare_retry(&error, generation, &mut retries).await?;
                    if !should_retry {
                        return Err(error);
                    }
                }
            }
        }
    }

    pub(crate) fn with_timeout<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        request.set_timeout(self.call_timeout);
        request
    }
}

impl Drop for ClientState {
    fn drop(&mut self) {
        self.session.end_when_idle();
    }
}

pub(crate) async fn answer_within<A>(
    limit: Duration,
    call: impl Future<Output = Result<Response<A>, Status>>,
) -> Result<A, Error> {
    let Ok(response) = tokio::time::timeout(limit, call).await else {
        return Err(Status::deadline_exceeded(NO_RESPONSE).into());
    };
    Ok(response?.into_inner())
}
