//! Server selection and failover. The client uses one endpoint from an ordered list at a time, and opens as many
//! channels to it as its locks need. If the current server becomes unresponsive, the client switches to another one.
//!
//! This module implements failover itself, because tonic's load-balanced channel would treat a dead endpoint as ready.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ticketlock_input::lookup::LookupError;
use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::time::{sleep, timeout};

use crate::error::{ConnectFailure, Error};
use crate::net::channel::Channel;
use crate::net::connector::{HTTPS, KnownServer, names_of, server, servers};
use crate::net::lookups::Lookups;
use crate::net::options::TransportOptions;
use crate::net::probe::{ASK_NEXT_AFTER, Answer, Problem, TRY_OTHER_ROUTE_AFTER, probe, probe_addresses};
use crate::net::store_check::compare_stores;
use crate::platform::Dial;

/// Bound: the concurrent streams per connection, even if the peer allows more. A proxy's upstream limit can be lower
/// than the limit that it advertises.
const STREAMS_MAX: u32 = 100;
const SEARCH_DELAY: Duration = Duration::from_millis(100);
/// The maximum backoff between search rounds while DNS resolution is slow. The client backs off because each round can
/// resend rejected credentials to the other endpoints.
const LOOKUP_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Bound: the redirects from a standby to the active server that one search round follows.
const REDIRECTS_MAX: usize = 3;
/// Bound: the immediate retries of a call that has reached a standby.
const STANDBY_RETRIES_MAX: usize = 8;
/// The interval between liveness checks of the current server.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A server that does not answer a liveness check within this time counts as unresponsive.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The endpoints, and the channels to the current one.
pub(crate) struct Connections {
    dial: Option<Dial>,
    transport: TransportOptions,
    state: Mutex<ConnectionsState>,
    /// Held during a search for a server, so that callers that have lost the same connection share one search.
    search_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct ConnectionsState {
    /// The known servers, in the order in which they are tried.
    servers: Vec<KnownServer>,
    /// The index of the current server.
    index: usize,
    /// Incremented on each failover, so that several callers reporting the same failure trigger only one failover.
    generation: u64,
    channels: Vec<CountedChannel>,
    /// The number of completed search rounds, successful or not.
    finished_searches: u64,
    /// The error of the last search, if it failed.
    last_error: Option<Error>,
    /// True during the short cooldown after a failed search. Callers then get `last_error`, so that many retrying calls
    /// do not each start a search.
    is_cooling_down: bool,
    /// The DNS lookups of the latest search round. Cleared once a server is found.
    lookups: Option<Arc<Lookups>>,
    /// Slow DNS resolution has delayed the latest search.
    was_delayed: bool,
    store: Option<KnownStore>,
    /// The client has used a server. Until then, each search compares the endpoints' stores.
    has_connected: bool,
    is_version_0_1: bool,
    /// The current server has reported its admin socket, which it does only for clients on the same machine.
    is_local: bool,
}

/// The store that the client's servers use.
struct KnownStore {
    id: Vec<u8>,
    /// The URL of the endpoint that last reported this store.
    url: String,
}

/// A channel that counts its long-lived streams. Each clone reserves capacity for one stream until it is dropped.
#[derive(Clone, Debug)]
pub(crate) struct CountedChannel {
    pub channel: Channel,
    /// The reference count shows the number of clones.
    usage: Arc<()>,
}

impl CountedChannel {
    pub(crate) fn new(channel: Channel) -> Self {
        Self {
            channel,
            usage: Arc::new(()),
        }
    }
}

/// The state of one search round, which probes the endpoints until it finds the active server.
struct Search {
    generation: u64,
    servers: Vec<KnownServer>,
    /// The indexes of the servers still to be probed, in order.
    unasked: VecDeque<usize>,
    /// The indexes of the servers with a probe in flight.
    unanswered: Vec<usize>,
    failures: Vec<ConnectFailure>,
    redirects_left: usize,
    /// A standby has responded, and may take over soon.
    has_standby: bool,
    /// The index and response of the client's first server, which must not be used before the stores are compared.
    unchecked: Option<(usize, Answer)>,
}

impl Search {
    fn new(state: &ConnectionsState, from: usize) -> Self {
        let count = state.servers.len();
        Self {
            generation: state.generation,
            servers: state.servers.clone(),
            unasked: (0..count).map(|step| (from + step) % count).collect(),
            unanswered: Vec::new(),
            failures: Vec::new(),
            redirects_left: REDIRECTS_MAX,
            has_standby: false,
            unchecked: None,
        }
    }

    /// Returns how long to wait for a response before probing the next endpoint. If none is left and a standby has
    /// responded, this timeout ends the round.
    fn stagger_delay(&self) -> Duration {
        let mut unanswered = self.unanswered.iter().filter_map(|index| self.servers.get(*index));
        let awaits_proxy = unanswered.any(|server| server.proxy().is_some());
        if self.unasked.is_empty() && awaits_proxy {
            // Leave time for the probe to fall back to a direct connection.
            return TRY_OTHER_ROUTE_AFTER + ASK_NEXT_AFTER;
        }
        ASK_NEXT_AFTER
    }

    fn give_up_unanswered(&mut self, lookups: &Lookups) {
        for index in std::mem::take(&mut self.unanswered) {
            if let Some(server) = self.servers.get(index) {
                self.add_failure(index, Problem::timeout(server, lookups));
            }
        }
    }

    /// Records why the server with this index cannot be used.
    fn add_failure(&mut self, index: usize, problem: Problem) {
        if let Some(server) = self.servers.get(index) {
            self.failures.push(ConnectFailure {
                endpoint: server.url.clone(),
                message: problem.message,
                is_retryable: problem.is_retryable,
            });
        }
    }
}

impl ConnectionsState {
    /// Returns true if a search has to compare the endpoints' stores before any channel is used.
    fn needs_store_check(&self) -> bool {
        !self.has_connected && self.servers.len() > 1
    }

    fn needs_first_server(&self) -> bool {
        self.channels.is_empty() || self.needs_store_check()
    }

    /// Makes the endpoint at `index` the current one.
    ///
    /// Fails if it reports a different store than the known one, because both stores could grant the same lock. A new
    /// store ID at the endpoint that reported the known store is accepted as a replacement.
    fn switch_to(&mut self, generation: u64, index: usize, answer: Answer) -> Result<(), String> {
        let Answer { server, channel, info } = answer;
        if generation != self.generation {
            // The endpoints changed during the search, so discard its result.
            return Ok(());
        }

        let url = server.url.clone();
        if let Some(known) = &self.store
            && known.id != info.store_id
            && known.url != url
        {
            let message = format!(
                "ignoring this server because it uses a different store than {}",
                known.url
            );
            let warning = message.clone();
            server
                .transport
                .log
                .write(move || tracing::warn!(endpoint = url, "{warning}"));
            return Err(message);
        }

        server.transport.expected_store.set(info.store_id.clone());
        // The search may have added a server by following a standby's redirect.
        server.transport.endpoint_names.set(names_of(&self.servers));
        self.store = Some(KnownStore { id: info.store_id, url });
        self.has_connected = true;
        self.is_version_0_1 = info.version.starts_with("0.1.");
        self.is_local = !info.admin_socket.is_empty();

        if self.index != index
            && let Some(before) = self.servers.get(self.index)
        {
            before.close_connections();
        }
        if let Some(known) = self.servers.get_mut(index) {
            *known = server;
        }

        self.index = index;
        self.generation += 1;
        self.finish_search(None);
        self.lookups = None;
        self.channels = vec![CountedChannel::new(channel)];
        Ok(())
    }

    fn finish_search(&mut self, error: Option<Error>) {
        self.finished_searches += 1;
        self.last_error = error;
    }
}

impl Connections {
    /// Connects to the first endpoint at which a server responds.
    pub(crate) async fn connect(
        urls: &[String],
        transport: &TransportOptions,
        dial: Option<Dial>,
    ) -> Result<Self, Error> {
        let connections = Self::new(urls, transport, dial)?;
        connections.find_server(0).await?;
        Ok(connections)
    }

    /// Validates the endpoints without connecting. There is no channel until a search has found a server.
    pub(crate) fn new(urls: &[String], transport: &TransportOptions, dial: Option<Dial>) -> Result<Self, Error> {
        let transport = TransportOptions {
            expected_store: Arc::default(),
            endpoint_names: Arc::default(),
            ..transport.clone()
        };
        let state = ConnectionsState {
            servers: servers(urls, &transport, dial.as_ref())?,
            has_connected: transport.is_reconnect,
            ..ConnectionsState::default()
        };
        Ok(Self {
            dial,
            transport,
            state: Mutex::new(state),
            search_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Searches for a server if the client has not connected to one yet.
    pub(crate) async fn find_first_server(self: &Arc<Self>) -> Result<(), Error> {
        while self.state().needs_first_server() {
            self.fail_over(self.generation()).await?;
        }
        Ok(())
    }

    /// Returns the channel for unary calls, and its generation.
    pub(crate) fn unary_channel(&self) -> Result<(Channel, u64), Error> {
        let state = self.state();
        let counted = state.channels.first().ok_or(Error::Closed)?;
        Ok((counted.channel.clone(), state.generation))
    }

    /// Reserves capacity for a session, a watch or the stream of a lock, on a new channel if necessary. Also returns
    /// the generation.
    pub(crate) fn reserve_channel(&self) -> Result<(CountedChannel, u64), Error> {
        let mut state = self.state();
        let server = state.servers.get(state.index).ok_or(Error::Closed)?;
        // Leave a fifth of the streams for renewals, unlocks and other unary calls. If a connection allows only one
        // stream, leave them the whole first channel.
        let long_streams_max = (server.streams_max().min(STREAMS_MAX) * 4 / 5) as usize;
        if long_streams_max == 0 {
            return Ok((self.lazy_channel(server), state.generation));
        }
        // `state.channels` holds one clone itself, so the reference count is the number of streams plus one.
        let has_room = |counted: &&CountedChannel| Arc::strong_count(&counted.usage) <= long_streams_max;
        if let Some(counted) = state.channels.iter().find(has_room) {
            return Ok((counted.clone(), state.generation));
        }
        let counted = self.lazy_channel(server);
        state.channels.push(counted.clone());
        Ok((counted, state.generation))
    }

    /// Searches for a server, starting with the next endpoint. Does nothing if another caller has found one since
    /// generation `seen_generation`.
    pub(crate) async fn fail_over(self: &Arc<Self>, seen_generation: u64) -> Result<(), Error> {
        let connections = Arc::clone(self);
        // Run the search in its own task. Otherwise, a caller that stops polling this future would keep holding
        // `search_lock`.
        let search = tokio::spawn(async move {
            let found = connections.find_server_after(seen_generation).await;
            if found.is_err() {
                connections.start_cooldown();
            }
            found
        });
        search.await.unwrap_or(Err(Error::Closed))
    }

    /// Starts a short cooldown during which callers get the last search's error instead of starting another search.
    fn start_cooldown(self: Arc<Self>) {
        let was_cooling_down = std::mem::replace(&mut self.state().is_cooling_down, true);
        if !was_cooling_down {
            tokio::spawn(async move {
                sleep(SEARCH_DELAY).await;
                self.state().is_cooling_down = false;
            });
        }
    }

    /// Decides whether to retry a call that failed with `error` on a channel of `generation`, and fails over if the
    /// first attempt hit a transport error. Returns an error if that failover finds no server.
    pub(crate) async fn prepare_retry(
        self: &Arc<Self>,
        error: &Error,
        generation: u64,
        retries: &mut usize,
    ) -> Result<bool, Error> {
        *retries += 1;
        if *retries == 1 && error.is_transport() {
            self.fail_over(generation).await?;
            return Ok(true);
        }
        // The active server has just responded on this connection, so `NOT_ACTIVE` means that a load balancer picks a
        // server per request. A retry may reach the active one.
        Ok(error.reason() == "NOT_ACTIVE" && *retries <= STANDBY_RETRIES_MAX)
    }

    /// Returns the current generation, which callers pass to [`fail_over`](Self::fail_over) after a failure.
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Replaces the channels, so that future calls use a new connection to the current endpoint. Open streams are
    /// unaffected.
    pub(crate) fn reset_channels(&self) {
        let mut state = self.state();
        state.channels = match state.servers.get(state.index) {
            Some(server) => vec![self.lazy_channel(server)],
            None => Vec::new(),
        };
    }

    /// Returns a channel that only connects when it is first used.
    fn lazy_channel(&self, server: &KnownServer) -> CountedChannel {
        CountedChannel::new(Channel::new(server.connect_lazily(), &self.transport))
    }

    /// Searches for a server, starting with the endpoint after the current one. If another caller has just finished a
    /// search, this returns the result of that search instead.
    async fn find_server_after(&self, seen_generation: u64) -> Result<(), Error> {
        let finished_searches = self.state().finished_searches;
        let _guard = self.search_lock.lock().await;
        let next = {
            let state = self.state();
            if state.generation != seen_generation {
                return Ok(());
            }
            let has_just_searched = state.is_cooling_down || state.finished_searches != finished_searches;
            if has_just_searched && let Some(error) = &state.last_error {
                return Err(error.clone());
            }
            if state.needs_first_server() { 0 } else { state.index + 1 }
        };
        self.find_server(next).await
    }

    /// Searches for the active server, starting with the endpoint at index `from`, for at most the connect timeout. If
    /// only standbys respond, one of them is about to take over, so the search starts another round.
    ///
    /// It also starts new rounds while DNS resolution is slow, in which case `lookup_timeout` is the limit instead.
    async fn find_server(&self, from: usize) -> Result<(), Error> {
        let mut deadline = pin!(sleep(self.transport.connect_timeout));
        let mut lookup_deadline = pin!(sleep(self.transport.lookup_timeout));
        let mut lookup_backoff = SEARCH_DELAY;
        let mut was_delayed = false;
        let mut failures = Vec::new();
        loop {
            let mut search = Search::new(&self.state(), from);
            let lookups = self.start_lookups(&search.servers);
            self.state().lookups = Some(Arc::clone(&lookups));
            self.state().was_delayed = was_delayed;
            let end_of_delay = async {
                lookup_deadline.as_mut().await;
                if !was_delayed && !lookups.has_slow() {
                    pending::<()>().await;
                }
            };
            let is_complete = tokio::select! {
                biased;
                is_found = self.ask_servers(&mut search, &lookups) => {
                    if is_found {
                        return self.check_first_server(search, &lookups).await;
                    }
                    true
                }
                () = lookups.late_result() => false,
                () = &mut deadline => false,
                () = end_of_delay => false,
            };

            search.give_up_unanswered(&lookups);
            // The failures of an interrupted round are less informative than those of the previous round, unless that
            // round was still waiting for DNS.
            if is_complete || failures.is_empty() || was_delayed {
                failures = search.failures;
            }
            let error = Error::Connect(failures.clone());
            self.state().finish_search(Some(error.clone()));

            was_delayed |= lookups.has_slow();
            let should_repeat = lookups.has_slow() || (is_complete && search.has_standby);
            let is_too_late = was_delayed && lookup_deadline.as_mut().now_or_never().is_some();
            if !should_repeat || is_too_late {
                return Err(error);
            }

            if search.has_standby {
                sleep(SEARCH_DELAY).await;
            } else {
                tokio::select! {
                    biased;
                    () = lookups.late_result() => {}
                    () = &mut lookup_deadline => return Err(error),
                    () = sleep(lookup_backoff) => lookup_backoff = (lookup_backoff * 2).min(LOOKUP_BACKOFF_MAX),
                }
            }
            if lookups.has_slow() {
                deadline.set(sleep(self.transport.connect_timeout));
            }
        }
    }

    /// Compares the stores if the search has found the client's first server, and then switches to that server.
    async fn check_first_server(&self, search: Search, lookups: &Lookups) -> Result<(), Error> {
        let Some((index, answer)) = search.unchecked else {
            return Ok(());
        };
        if let Err(error) = compare_stores(&answer, &search.servers, lookups, &self.transport).await {
            self.state().finish_search(Some(error.clone()));
            return Err(error);
        }
        // This cannot fail, because the client knows no store yet.
        let _ = self.state().switch_to(search.generation, index, answer);
        Ok(())
    }

    fn start_lookups(&self, servers: &[KnownServer]) -> Arc<Lookups> {
        self.transport.endpoint_names.set(names_of(servers));
        let lookups = Lookups::new(self.transport.resolver);
        for name in servers.iter().filter_map(KnownServer::name) {
            lookups.prepare(name);
        }
        Arc::new(lookups)
    }

    /// Probes the endpoints in order, and returns true once one is the active server. If an endpoint is slow to
    /// respond, the next one is probed in parallel.
    async fn ask_servers(&self, search: &mut Search, lookups: &Lookups) -> bool {
        let mut probes = FuturesUnordered::new();
        loop {
            if let Some(index) = search.unasked.pop_front()
                && let Some(server) = search.servers.get(index).cloned()
            {
                search.unanswered.push(index);
                probes.push(async move { (index, probe(&server, lookups, &self.transport).await) });
            }

            let (index, answer) = match timeout(search.stagger_delay(), probes.next()).await {
                Ok(Some(answer)) => answer,
                // Keep waiting, unless all probes have started and a standby needs to be probed again in a new round.
                Err(_) if !search.unasked.is_empty() || !search.has_standby => continue,
                _ => return false,
            };
            search.unanswered.retain(|other| *other != index);

            match answer {
                Ok(Answer { server, info, .. }) if !info.active && !self.transport.accepts_standby => {
                    // Adopt this endpoint's store ID: the servers may have switched to a restored store, with a
                    // different active server.
                    if let Some(known) = &mut self.state().store
                        && known.url == server.url
                    {
                        self.expect_store(info.store_id.clone());
                        known.id.clone_from(&info.store_id);
                    }
                    self.on_standby(search, index, &info);
                }
                Ok(answer) if self.state().needs_store_check() => {
                    search.unchecked = Some((index, answer));
                    return true;
                }
                Ok(answer) => match self.state().switch_to(search.generation, index, answer) {
                    Ok(()) => return true,
                    Err(message) => search.add_failure(index, Problem::retryable(message)),
                },
                Err(problem) => search.add_failure(index, problem),
            }
        }
    }

    /// Handles a standby's response by probing the active server that it names next. Adds that server to the list if it
    /// is new.
    fn on_standby(&self, search: &mut Search, standby: usize, info: &v1::GetServerInfoResponse) {
        let active_url = info.active_server.as_str();
        let obstacle = info.warnings.iter().find(|warning| warning.kind == "cannot_take_over");
        let detail = match (active_url, obstacle) {
            ("", Some(warning)) => format!(", and no server is active. {}", warning.message.trim_end_matches('.')),
            ("", None) => ", and no server is active; the servers' store may be unavailable".to_owned(),
            _ => String::new(),
        };
        search.add_failure(standby, Problem::retryable(format!("this is a standby server{detail}")));
        search.has_standby = true;

        let known = search.servers.iter().position(|server| server.url == active_url);
        let active = known.unwrap_or(search.servers.len());
        if known.is_none() {
            let Ok(added) = server(active_url, &self.transport, self.dial.as_ref()) else {
                return;
            };

            // Do not follow a redirect from TLS to plaintext with custom headers. They may contain secrets, and the
            // user did not choose this endpoint.
            let is_encrypted = search
                .servers
                .get(standby)
                .is_some_and(|server| server.url.starts_with(HTTPS));
            if is_encrypted && added.is_exposed() && !self.transport.headers.is_empty() {
                let message = format!(
                    "endpoint \"{}\": the headers would be sent unencrypted; \
                     configure the servers to advertise https addresses",
                    added.url
                );
                search.add_failure(standby, Problem::retryable(message));
                return;
            }

            let mut state = self.state();
            if state.generation == search.generation {
                state.servers.push(added.clone());
            }
            search.servers.push(added);
        }

        if search.redirects_left > 0 && !search.unanswered.contains(&active) {
            search.redirects_left -= 1;
            search.unasked.retain(|index| *index != active);
            search.unasked.push_front(active);
        }
    }

    /// Checks the liveness of the current server periodically, provided that there is an alternative to fail over to. A
    /// hung server does not close its connections, but its clients must reach the next active server before their
    /// leases expire. The same applies if the network silently drops a connection.
    pub(crate) async fn watch_server(connections: Weak<Self>) {
        let mut delay = LIVENESS_CHECK_INTERVAL;
        loop {
            sleep(delay).await;
            let Some(connections) = connections.upgrade() else {
                return;
            };
            let is_unresponsive = connections.replace_unresponsive_server().await;
            delay = if is_unresponsive {
                SEARCH_DELAY
            } else {
                LIVENESS_CHECK_INTERVAL
            };
        }
    }

    /// Runs one liveness check. If the current connection is unresponsive, tries to reconnect or to fail over to
    /// another active server, and returns true.
    async fn replace_unresponsive_server(&self) -> bool {
        let (servers, current, generation, store_id) = {
            let state = self.state();
            let store_id = state.store.as_ref().map(|store| store.id.clone());
            (state.servers.clone(), state.index, state.generation, store_id)
        };

        let address = servers.get(current).and_then(KnownServer::address);
        let has_other_addresses = servers.get(current).is_some_and(|server| server.has_other_addresses);
        // Behind a proxy, the client cannot tell whether the endpoint has other addresses.
        let uses_proxy = servers.get(current).is_some_and(|server| server.proxy().is_some());
        let has_other_servers = servers.len() > 1 || has_other_addresses || uses_proxy;
        if !has_other_servers || self.state().needs_store_check() {
            return false;
        }

        let Ok((channel, _)) = self.unary_channel() else {
            return false;
        };
        let mut service = LockServiceClient::new(channel);
        let mut reply = pin!(service.get_server_info(v1::GetServerInfoRequest {}));
        // An error response also proves liveness. The calls that use the connection handle such errors.
        if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
            return false;
        }

        let lookups = &Lookups::new(self.transport.resolver);
        let mut routes = Vec::new();
        for (index, server) in servers.into_iter().enumerate() {
            routes.extend(server.by_other_route().map(|other| (index, other)));
            routes.push((index, server));
        }
        let probes = routes.into_iter().map(|(index, server)| async move {
            let answer = probe_addresses(&server, lookups, &self.transport).await;
            (index, server, answer)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();

        let has_same_store = |answer: &Answer| store_id.as_ref().is_none_or(|id| *id == answer.info.store_id);
        while let Ok(Some((index, server, answer))) = timeout(ANSWER_TIMEOUT, probes.next()).await {
            match answer {
                // The same server responds on a new connection. It may only have stalled, so close the old connections
                // only if they stay unresponsive.
                Ok(answer) if index == current && answer.server.address() == address => {
                    if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    server.close_connections();
                }
                // A server with a different store cannot replace the current one.
                Ok(answer) if answer.info.active && has_same_store(&answer) => {
                    // This may still be the current server after a stall, reached by the other route (proxy or direct)
                    // or at an address that a channel found when it reconnected on its own.
                    let is_other_route = server.proxy().is_some() != uses_proxy;
                    let may_be_same = index == current && (is_other_route || !has_other_addresses);
                    if may_be_same && timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    let has_switched = self.state().switch_to(generation, index, answer).is_ok();
                    // This closes the connections to all addresses of the endpoint, including the new connection, whose
                    // channel then reconnects.
                    if has_switched && index == current {
                        server.close_connections();
                    }
                }
                _ => {}
            }
        }
        true
    }

    /// The URL of the current endpoint.
    pub(crate) fn url(&self) -> String {
        let state = self.state();
        let server = state.servers.get(state.index);
        server.map(|server| server.url.clone()).unwrap_or_default()
    }

    pub(crate) fn is_version_0_1(&self) -> bool {
        self.state().is_version_0_1
    }

    pub(crate) fn is_local(&self) -> bool {
        self.state().is_local
    }

    /// Records the store ID that a server has reported. A cached address is only used if it reports the same ID.
    pub(crate) fn expect_store(&self, id: Vec<u8>) {
        self.transport.expected_store.set(id);
    }

    /// Records that a server has responded on a stream. A channel can reach its server without a search.
    pub(crate) fn mark_connected(&self) {
        self.state().has_connected = true;
    }

    /// Returns the error for a DNS lookup that the search for a server is still waiting for, if there is one.
    pub(crate) fn unfinished_lookup(&self) -> Option<LookupError> {
        let state = self.state();
        let lookups = state.lookups.as_ref()?;
        state
            .servers
            .iter()
            .find_map(|server| lookups.unfinished(server.name()?))
    }

    /// Returns true if slow DNS resolution has delayed the latest search for a server.
    pub(crate) fn was_delayed(&self) -> bool {
        self.state().was_delayed
    }

    /// Records why a stream could not be opened, or clears the error with `None` after a success.
    pub(crate) fn set_error(&self, error: Option<Error>) {
        self.state().last_error = error;
    }

    /// The error that currently prevents the client from reaching a server.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.state().last_error.clone()
    }

    /// Fails with the last search's error during the cooldown after that search.
    pub(crate) fn check_reachable(&self) -> Result<(), Error> {
        let state = self.state();
        match &state.last_error {
            Some(error) if state.is_cooling_down => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// The URLs of the configured endpoints, and of any servers that standbys have redirected to.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.state().servers.iter().map(|server| server.url.clone()).collect()
    }

    /// Replaces the endpoints. If the current server is not among the new ones, its connections are closed.
    pub(crate) fn set_urls(&self, urls: &[String]) -> Result<(), Error> {
        let mut servers = servers(urls, &self.transport, self.dial.as_ref())?;
        self.start_lookups(&servers);

        let mut state = self.state();
        let before = state.servers.get(state.index).cloned();
        let is_current = |server: &KnownServer| before.as_ref().is_some_and(|before| before.url == server.url);
        if let Some(index) = servers.iter().position(is_current) {
            state.index = index;
            // Keep the old `KnownServer`, because it holds the signal that closes the open connections.
            if let (Some(server), Some(before)) = (servers.get_mut(index), before) {
                *server = before;
            }
        } else {
            state.index = 0;
            // The user has deliberately switched servers, so accept a different store.
            state.store = None;
            self.expect_store(Vec::new());
            state.channels = match servers.first() {
                Some(server) => vec![self.lazy_channel(server)],
                None => Vec::new(),
            };
            if let Some(before) = before {
                before.close_connections();
            }
        }

        state.servers = servers;
        // A search in progress uses indexes into the old list. Bump the generation so that its result is discarded.
        state.generation += 1;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, ConnectionsState> {
        // No code panics while holding this mutex, so its value is consistent even if it is poisoned.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
