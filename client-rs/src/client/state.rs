//! The state shared by a client and its guards, and the timeout and retry logic for its RPCs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tonic::{Request, Response, Status};

use crate::Error;
use crate::client::routes::Routes;
use crate::client::runtime::Background;
use crate::error::NO_RESPONSE;
use crate::net::channel::Channel;
use crate::net::connections::{Connections, CountedChannel, Retries};
use crate::net::options::TransportOptions;
use crate::observer::Observer;
use crate::platform::{Clock, Dial, Random};
use crate::session::{Session, UnlockCount};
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
    pub observer: Option<Arc<Observer>>,
    pub call_timeout: Duration,
    /// True if the application set `call_timeout` explicitly, in which case it also limits DNS resolution.
    pub is_call_timeout_explicit: bool,
    /// The number of pending unlocks. [`Client::flush`] waits until it reaches zero.
    pub unfinished_unlocks: Arc<UnlockCount>,
    /// Raised on close to cancel callbacks. Each active `run`, `run_many` or `lead` call subscribes to this signal, and
    /// [`Client::close`] waits until no subscriber is left.
    pub closing: Arc<Signal>,
    /// A buffer of pregenerated random request IDs.
    pub unused_request_ids: Mutex<Vec<[u8; 16]>>,
    /// True if each lock has its own stream instead of sharing one session.
    pub plain_streams: bool,
    /// The session that multiplexes all locks. With `plain_streams`, it has no locks and only records whether the
    /// client is closed.
    pub session: Arc<Session>,
    /// With `plain_streams`, the per-lock sessions.
    pub plain_sessions: Mutex<Vec<Weak<Session>>>,
    /// The attach number of the most recent stream. If several streams attach to the same request, the server uses the
    /// one with the highest number.
    pub last_attach_number: AtomicU64,
    /// The route cache for other partitions. `None` unless this client follows partition redirects.
    pub routes: Option<Mutex<Routes<Arc<Self>>>>,
}

impl ClientState {
    /// Returns a new client state with the same settings and runtime, but with its own session and no locks.
    pub(crate) fn sibling(&self, connections: Arc<Connections>, owner: String, plain_streams: bool) -> Self {
        Self {
            connections,
            owner,
            background: Arc::clone(&self.background),
            clock: Arc::clone(&self.clock),
            random: Arc::clone(&self.random),
            transport: self.transport.clone(),
            dial: self.dial.clone(),
            observer: self.observer.clone(),
            call_timeout: self.call_timeout,
            is_call_timeout_explicit: self.is_call_timeout_explicit,
            unfinished_unlocks: Arc::default(),
            closing: Arc::default(),
            unused_request_ids: Mutex::new(Vec::new()),
            plain_streams,
            session: Session::new(Arc::clone(&self.clock), Arc::clone(&self.random), plain_streams),
            plain_sessions: Mutex::default(),
            last_attach_number: AtomicU64::new(0),
            routes: self.routes.as_ref().map(|_| Mutex::default()),
        }
    }

    /// Returns a new random ID for a lock request or an unlock.
    pub(crate) fn request_id(&self) -> [u8; 16] {
        // Copies of a memory snapshot start with the same random bytes. With the same ID, they would share one lock and
        // one fencing token.
        let random = u128::from_le_bytes(self.random_bytes());
        (random ^ self.clock.wall_time().as_nanos()).to_le_bytes()
    }

    fn random_bytes(&self) -> [u8; 16] {
        let mut unused_request_ids = self.unused_request_ids.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(id) = unused_request_ids.pop() {
            return id;
        }
        // Generate IDs in batches, because one system call for randomness costs as much as the rest of a request.
        let mut bytes = [0; 16 * 256];
        self.random.fill(&mut bytes);
        unused_request_ids.extend(bytes.as_chunks().0);
        unused_request_ids.pop().unwrap_or_default()
    }

    pub(crate) fn plain_sessions(&self) -> MutexGuard<'_, Vec<Weak<Session>>> {
        // Nothing panics while holding this mutex, so its data is consistent even if it is poisoned.
        self.plain_sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn next_attach_number(&self) -> u64 {
        self.last_attach_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends a unary RPC with the client's call timeout. If the connection fails, fails over and retries, as
    /// [`Connections::prepare_retry`] decides.
    pub(crate) async fn unary<Q, A, F>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F + Send,
    ) -> Result<A, Error>
    where
        Q: Clone + Send,
        F: Future<Output = Result<Response<A>, Status>> + Send,
    {
        self.limit_lookup(self.connections.ensure_server()).await?;
        let mut retries = Retries::new(self.clock.as_ref());
        let mut may_have_side_effects = false;
        loop {
            let (channel, generation) = self.connections.unary_channel()?;
            let message = self.with_timeout(request.clone());
            // The server enforces the request's gRPC deadline. This longer local timeout covers a server that does not.
            let limit = self.call_timeout + self.call_timeout / 4;
            let error = match answer_within(limit, call(channel, message)).await {
                Ok(answer) => return Ok(answer),
                Err(error) if may_have_side_effects => error.with_unknown_outcome(),
                Err(error) => error,
            };
            may_have_side_effects = !error.has_no_side_effects();

            // If failover fails, return the RPC's error instead of the connection error, because the server may have
            // processed the request.
            let retry = self.connections.prepare_retry(&error, generation, &mut retries);
            if !matches!(self.limit_lookup(retry).await, Ok(true)) {
                return Err(error);
            }
        }
    }

    /// Awaits `search`, a search for a server. If the application set a call timeout, fails if DNS resolution is still
    /// pending when it expires.
    async fn limit_lookup<T>(&self, search: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let late_lookup = async {
            tokio::time::sleep(self.call_timeout).await;
            self.connections.unfinished_lookup()
        };
        tokio::select! {
            biased;
            found = search => found,
            Some(lookup) = late_lookup, if self.is_call_timeout_explicit => Err(Error::no_answer(lookup.to_string())),
        }
    }

    /// Opens a stream with `call`, waiting at most `limit` for the response headers. Retries like
    /// [`unary`](Self::unary). Sets no gRPC deadline, because a proxy would apply it to the stream's whole lifetime.
    pub(crate) async fn open_stream<A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        limit: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<(A, CountedChannel), Error> {
        self.connections.ensure_server().await?;
        let mut retries = Retries::new(self.clock.as_ref());
        loop {
            let (reserved, generation) = self.connections.reserve_channel()?;
            match answer_within(limit, call(reserved.channel.clone())).await {
                Ok(stream) => {
                    self.connections.set_error(None);
                    return Ok((stream, reserved));
                }
                Err(error) => {
                    // If failover fails, return its error, which is more useful than the RPC's.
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
