//! The connections to the server. The pool uses one endpoint of an ordered list at a time, and opens as many channels
//! to it as the locks need.
//!
//! The pool fails over to the next endpoint itself, because tonic's balanced channel would treat a dead endpoint as ready.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use ticketlock_proto::v1::{self, GetServerInfoResponse as Info};
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::connector::{KnownServer, TransportOptions, root_cause, server, servers};
use crate::error::{ConnectFailure, Error};
use crate::platform::Dial;
use crate::probe::probe;
use crate::token::Channel;

/// Bound: locks on one connection. Proxies allow 100 streams, and renewals and unlocks need some of them.
const LOCKS_PER_CHANNEL: usize = 80;
/// The message for an endpoint at which a standby server responds.
const STANDBY: &str = "this is a standby server";
/// The same, if the standby knows no active server.
const NO_ACTIVE_SERVER: &str = "this is a standby server, and no server is active; their store may be unavailable";
/// If an endpoint has not answered within this time, the next one is asked, too.
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(300);
/// The time between two searches for a server.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// The time between two checks of the current server.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// A server that does not respond to a check within this time is silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Bound: the number of times that a search follows the address that a standby server reports.
const REDIRECTS_MAX: usize = 3;
/// Bound: the number of times that a call is repeated at once because it has reached a standby.
const STANDBY_RETRIES_MAX: usize = 8;

/// The endpoints, and the channels to the current one.
pub(crate) struct Pool {
    dial: Option<Dial>,
    transport: TransportOptions,
    state: Mutex<PoolState>,
    /// Locked during a search for a server, so that callers that have lost the same connection share one search.
    search_lock: tokio::sync::Mutex<()>,
}

struct PoolState {
    /// In the order in which they are tried.
    servers: Vec<KnownServer>,
    /// The index of the current server.
    index: usize,
    /// Increases with each failover, so that several callers that report the same failure cause only one.
    generation: u64,
    channels: Vec<PooledChannel>,
    /// The number of searches for a server that have ended.
    finished_searches: u64,
    /// The error of the last search, if it failed.
    last_error: Option<Error>,
    /// True for a short time after a failed search. Until then, other callers get the same error, because many calls that are repeated
    /// would otherwise cause as many searches.
    is_pausing: bool,
    /// The id of the store, and the URL of the endpoint at which it was last seen.
    store: Option<(Vec<u8>, String)>,
    is_first_release: bool,
}

struct PooledChannel {
    channel: Channel,
    /// Each lock on this channel has a clone, so the reference count shows their number.
    usage: Arc<()>,
}

/// A channel with capacity that is reserved for the stream of one lock. Dropping this releases the capacity.
pub(crate) struct ReservedChannel {
    pub channel: Channel,
    pub generation: u64,
    _usage: Arc<()>,
}

fn is_standby(failure: &ConnectFailure) -> bool {
    [STANDBY, NO_ACTIVE_SERVER].contains(&failure.message.as_str())
}

impl PoolState {
    /// Makes an endpoint the current one. Returns an error if the endpoint leads to a second store, because both stores
    /// could grant the same lock. If another store appears at the same endpoint, it has replaced the earlier one.
    fn switch_to(&mut self, generation: u64, index: usize, channel: Channel, info: Info) -> Result<(), String> {
        let Some(server) = self.servers.get(index).filter(|_| generation == self.generation) else {
            // The endpoints were replaced during the search, so its result does not matter.
            return Ok(());
        };
        let url = server.url.clone();
        if let Some((known, known_url)) = &self.store
            && *known != info.store_id
            && *known_url != url
        {
            tracing::warn!(
                endpoint = url,
                "ignored, because it uses a different store than {known_url}"
            );
            return Err(format!("ignored, because it uses a different store than {known_url}"));
        }
        self.store = Some((info.store_id, url));
        self.is_first_release = info.version.starts_with("0.1.");
        if let Some(before) = self.servers.get(self.index).filter(|_| self.index != index) {
            before.close_connections();
        }
        self.index = index;
        self.generation += 1;
        self.finished_searches += 1;
        self.last_error = None;
        self.channels = vec![PooledChannel {
            channel,
            usage: Arc::new(()),
        }];
        Ok(())
    }
}

impl Pool {
    /// Connects to the first endpoint at which a server responds.
    pub(crate) async fn connect(
        urls: &[String],
        transport: &TransportOptions,
        dial: Option<Dial>,
    ) -> Result<Self, Error> {
        let state = PoolState {
            servers: servers(urls, transport, dial.as_ref())?,
            index: 0,
            generation: 0,
            channels: Vec::new(),
            finished_searches: 0,
            last_error: None,
            is_pausing: false,
            store: None,
            is_first_release: false,
        };
        let pool = Self {
            dial,
            transport: transport.clone(),
            state: Mutex::new(state),
            search_lock: tokio::sync::Mutex::default(),
        };
        pool.find_server(0).await?;
        Ok(pool)
    }

    /// Returns the channel for short calls, and its generation.
    pub(crate) fn unary_channel(&self) -> Result<(Channel, u64), Error> {
        let state = self.state();
        let pooled = state.channels.first().ok_or(Error::Closed)?;
        Ok((pooled.channel.clone(), state.generation))
    }

    /// Reserves capacity for one more lock, on a new channel if necessary.
    pub(crate) fn reserve_channel(&self) -> Result<ReservedChannel, Error> {
        let mut state = self.state();
        let generation = state.generation;
        // The pool itself has one clone, so the count is one more than the number of locks.
        let free = state
            .channels
            .iter()
            .find(|it| Arc::strong_count(&it.usage) <= LOCKS_PER_CHANNEL);
        if let Some(pooled) = free {
            return Ok(ReservedChannel {
                channel: pooled.channel.clone(),
                generation,
                _usage: Arc::clone(&pooled.usage),
            });
        }
        let server = state.servers.get(state.index).ok_or(Error::Closed)?;
        let channel = Channel::new(server.connect_lazily(), self.transport.token.clone());
        let usage = Arc::new(());
        state.channels.push(PooledChannel {
            channel: channel.clone(),
            usage: Arc::clone(&usage),
        });
        Ok(ReservedChannel {
            channel,
            generation,
            _usage: usage,
        })
    }

    /// Searches for a server, starting with the next endpoint. Does nothing if another caller has found one since
    /// generation `seen_generation`.
    pub(crate) async fn fail_over(self: &Arc<Self>, seen_generation: u64) -> Result<(), Error> {
        let pool = Arc::clone(self);
        // Run the search in a separate task. Otherwise, a caller that stops polling this future would keep
        // `search_lock` locked.
        let search = tokio::spawn(async move {
            let found = pool.find_server_after(seen_generation).await;
            if found.is_err() && !std::mem::replace(&mut pool.state().is_pausing, true) {
                tokio::spawn(async move {
                    sleep(SEARCH_PAUSE).await;
                    pool.state().is_pausing = false;
                });
            }
            found
        });
        search.await.unwrap_or(Err(Error::Closed))
    }

    /// Fails over after `error` on a connection of `generation`. Returns true if the call should be sent again, and an error if no
    /// server was found.
    pub(crate) async fn prepare_retry(
        self: &Arc<Self>,
        error: &Error,
        generation: u64,
        retries: &mut usize,
    ) -> Result<bool, Error> {
        *retries += 1;
        if *retries == 1 && error.is_transport() {
            return self.fail_over(generation).await.map(|()| true);
        }
        // The active server has just responded on this connection, so a load balancer chooses a server for each request.
        Ok(error.reason() == "NOT_ACTIVE" && *retries <= STANDBY_RETRIES_MAX)
    }

    /// Returns the number that identifies the current connections in [`fail_over`](Self::fail_over).
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Uses a new connection to the current endpoint for further calls. Open streams continue.
    pub(crate) fn renew_channels(&self) {
        let mut state = self.state();
        let server = state.servers.get(state.index);
        state.channels = server.map(|server| self.lazy_channel(server)).into_iter().collect();
    }

    fn lazy_channel(&self, server: &KnownServer) -> PooledChannel {
        PooledChannel {
            channel: Channel::new(server.connect_lazily(), self.transport.token.clone()),
            usage: Arc::new(()),
        }
    }

    async fn find_server_after(&self, seen_generation: u64) -> Result<(), Error> {
        let finished_searches = self.state().finished_searches;
        let _guard = self.search_lock.lock().await;
        let next = {
            let state = self.state();
            if state.generation != seen_generation {
                return Ok(());
            }
            if (state.is_pausing || state.finished_searches != finished_searches)
                && let Some(error) = &state.last_error
            {
                return Err(error.clone());
            }
            state.index + 1
        };
        self.find_server(next).await
    }

    /// Searches for the active server, starting with the endpoint of index `from`. If there are only standby servers, one of them is
    /// about to take over, so this repeats the search until the connect timeout is over.
    async fn find_server(&self, from: usize) -> Result<(), Error> {
        let mut timeout = std::pin::pin!(sleep(self.transport.connect_timeout));
        loop {
            let error = match self.try_endpoints(from).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            let may_take_over = matches!(&error, Error::Connect(failures) if failures.iter().any(is_standby));
            if !may_take_over {
                return Err(error);
            }
            tokio::select! {
                biased;
                () = &mut timeout => return Err(error),
                () = sleep(SEARCH_PAUSE) => {}
            }
        }
    }

    /// Asks all endpoints, starting with index `from`, until one belongs to the active server. If an endpoint does not answer soon, the next
    /// one is asked, too. Takes at most the connect timeout.
    async fn try_endpoints(&self, from: usize) -> Result<(), Error> {
        let (mut servers, generation) = {
            let state = self.state();
            (state.servers.clone(), state.generation)
        };
        let mut indexes: VecDeque<usize> = (0..servers.len()).map(|step| (from + step) % servers.len()).collect();
        let (mut failures, mut redirects) = (Vec::new(), REDIRECTS_MAX);
        let (mut probes, mut unanswered) = (FuturesUnordered::new(), Vec::new());
        let mut timeout = std::pin::pin!(sleep(self.transport.connect_timeout));
        loop {
            if let Some(index) = indexes.pop_front()
                && let Some(server) = servers.get(index).cloned()
            {
                unanswered.push((index, server.url.clone()));
                probes.push(async move { (index, probe(&server, &self.transport).await, server.url) });
            }
            if probes.is_empty() {
                break;
            }
            // A standby may take over soon, so it has to be asked again.
            let is_done = indexes.is_empty() && failures.iter().any(is_standby);
            let (index, answer, url) = tokio::select! {
                biased;
                Some(answer) = probes.next() => answer,
                () = sleep(NEXT_ENDPOINT_AFTER) => if is_done { break } else { continue },
                () = &mut timeout => break,
            };
            unanswered.retain(|(it, _)| *it != index);
            let (message, is_retryable) = match answer {
                Ok((_, info)) if !info.active && !self.transport.accepts_standby => {
                    // Ask the active server next.
                    let active = self.add_server(generation, &mut servers, &info.active_server);
                    let is_asked = |index| unanswered.iter().any(|(it, _)| *it == index);
                    if let Some(active) = active.filter(|active| redirects > 0 && !is_asked(*active)) {
                        redirects -= 1;
                        indexes.retain(|index| *index != active);
                        indexes.push_front(active);
                    }
                    let is_leaderless = info.active_server.is_empty();
                    (if is_leaderless { NO_ACTIVE_SERVER } else { STANDBY }.to_owned(), true)
                }
                Ok((channel, info)) => match self.state().switch_to(generation, index, channel, info) {
                    Ok(()) => return Ok(()),
                    Err(message) => (message, true),
                },
                Err(failure) => failure,
            };
            failures.push(ConnectFailure {
                endpoint: url,
                message,
                is_retryable,
            });
        }
        let unanswered = unanswered.into_iter().map(|(_, endpoint)| ConnectFailure {
            endpoint,
            message: "no answer in time".to_owned(),
            is_retryable: true,
        });
        let error = Error::Connect(failures.into_iter().chain(unanswered).collect());
        let mut state = self.state();
        state.finished_searches += 1;
        state.last_error = Some(error.clone());
        Err(error)
    }

    /// Returns the index of the active server, whose address a standby server has reported. Adds the server if it is new.
    fn add_server(&self, generation: u64, servers: &mut Vec<KnownServer>, url: &str) -> Option<usize> {
        if let Some(index) = servers.iter().position(|server| server.url == url) {
            return Some(index);
        }
        let added = server(url, &self.transport, self.dial.as_ref()).ok()?;
        let mut state = self.state();
        if state.generation == generation {
            state.servers.push(added.clone());
        }
        servers.push(added);
        Some(servers.len() - 1)
    }

    /// Checks the current server while there are others. A server that hangs closes no connections, but its clients must continue
    /// with the next active one before their leases end. The same applies to a network that has forgotten a connection.
    pub(crate) async fn watch_server(pool: Weak<Self>) {
        let mut pause = CHECK_PAUSE;
        loop {
            sleep(pause).await;
            let Some(pool) = pool.upgrade() else { return };
            pause = if pool.replace_silent_server().await {
                SEARCH_PAUSE
            } else {
                CHECK_PAUSE
            };
        }
    }

    /// Opens new connections, or changes to another active server, if the current connection is silent. Returns true if it is.
    async fn replace_silent_server(&self) -> bool {
        let (servers, current, generation) = {
            let state = self.state();
            (state.servers.clone(), state.index, state.generation)
        };
        let Some((channel, _)) = self.unary_channel().ok().filter(|_| servers.len() > 1) else {
            return false;
        };
        let mut service = LockServiceClient::new(channel);
        let mut reply = std::pin::pin!(service.get_server_info(v1::GetServerInfoRequest {}));
        // An error is an answer, too. Those who use the connection handle it.
        if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
            return false;
        }
        let probes = servers.into_iter().enumerate().map(|(index, server)| async move {
            let answer = probe(&server, &self.transport).await;
            (index, server, answer)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();
        while let Ok(Some((index, server, answer))) = timeout(ANSWER_TIMEOUT, probes.next()).await {
            match answer {
                // The server responds. Only close the old connections if they are dead: it may also have been paused.
                Ok(_) if index == current => {
                    if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    server.close_connections();
                }
                // Fails if the other server has another store. Then it cannot replace this one.
                Ok((channel, info)) if info.active => {
                    let _ = self.state().switch_to(generation, index, channel, info);
                }
                _ => {}
            }
        }
        true
    }

    /// Connects as an operator: over the unix socket of the current server if it has one, and otherwise over the current connection,
    /// which only embedded servers accept.
    pub(crate) async fn admin_channel(&self, socket: &str) -> Result<Channel, Error> {
        if socket.is_empty() {
            return Ok(self.unary_channel()?.0);
        }
        let failed = |error| {
            Error::Connect(vec![ConnectFailure {
                endpoint: socket.to_owned(),
                message: format!(
                    "{}. Run this command on the machine of the server, as its user",
                    root_cause(&error)
                ),
                is_retryable: false,
            }])
        };
        let endpoint = Endpoint::from_shared(format!("unix:{socket}")).map_err(failed)?;
        let channel = endpoint.connect().await.map_err(failed)?;
        // The server knows the user.
        Ok(Channel::new(channel, None))
    }

    /// The URL of the current endpoint.
    pub(crate) fn url(&self) -> String {
        let state = self.state();
        let server = state.servers.get(state.index);
        server.map(|server| server.url.clone()).unwrap_or_default()
    }

    pub(crate) fn is_first_release(&self) -> bool {
        self.state().is_first_release
    }

    /// Records why a stream could not be opened, or that this has succeeded.
    pub(crate) fn set_error(&self, error: Option<Error>) {
        self.state().last_error = error;
    }

    /// The error that currently prevents the client from reaching a server.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.state().last_error.clone()
    }

    /// The URLs of the endpoints, as given by the user.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.state().servers.iter().map(|server| server.url.clone()).collect()
    }

    /// Replaces the endpoints. If the current server is not among the new ones, its connections are closed.
    pub(crate) fn set_urls(&self, urls: &[String]) -> Result<(), Error> {
        let mut servers = servers(urls, &self.transport, self.dial.as_ref())?;
        let mut state = self.state();
        let before = state.servers.get(state.index).cloned();
        let kept = servers
            .iter_mut()
            .enumerate()
            .find(|(_, server)| before.as_ref().is_some_and(|it| it.url == server.url));
        state.index = kept.as_ref().map_or(0, |(index, _)| *index);
        match (kept, before) {
            (Some((_, server)), Some(before)) => *server = before,
            (_, before) => {
                // The user has chosen other servers on purpose, so they may have another store.
                state.store = None;
                state.channels = servers
                    .first()
                    .map(|server| self.lazy_channel(server))
                    .into_iter()
                    .collect();
                before.iter().for_each(KnownServer::close_connections);
            }
        }
        state.servers = servers;
        // A search that is in progress uses the indexes of the old list. The new generation makes it ignore its result.
        state.generation += 1;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, PoolState> {
        // No code panics while it holds this lock, so the value in a poisoned lock is still consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
