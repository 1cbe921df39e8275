//! The connections to the server. The client uses one endpoint of an ordered list at a time, and opens as many channels
//! to it as the locks need. It also notices if the current server becomes silent, and leaves it for another one.
//!
//! This module fails over to the next endpoint itself, because tonic's balanced channel would treat a dead endpoint as
//! ready.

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
use crate::net::probe::{ASK_NEXT_AFTER, Answer, Problem, TRY_OTHER_WAY_AFTER, probe, probe_addresses};
use crate::platform::Dial;

/// Bound: the streams on one connection, even if it allows more. A proxy can have a lower limit towards the server than
/// it announces.
const STREAMS_MAX: u32 = 100;
/// The time between two searches for a server.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// During a slow lookup, that time grows up to this, because each round can repeat a refused login elsewhere.
const LOOKUP_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Bound: the number of times that a search follows the address that a standby server reports.
const REDIRECTS_MAX: usize = 3;
/// Bound: the number of times that a call is repeated at once because it has reached a standby.
const STANDBY_RETRIES_MAX: usize = 8;
/// The time between two checks of the current server.
const CHECK_PAUSE: Duration = Duration::from_secs(2);
/// A server that does not respond to a check within this time is silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The endpoints, and the channels to the current one.
pub(crate) struct Connections {
    dial: Option<Dial>,
    transport: TransportOptions,
    state: Mutex<ConnectionsState>,
    /// Locked during a search for a server, so that callers that have lost the same connection share one search.
    search_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct ConnectionsState {
    /// In the order in which they are tried.
    servers: Vec<KnownServer>,
    /// The index of the current server.
    index: usize,
    /// Increases with each failover, so that several callers that report the same failure cause only one.
    generation: u64,
    channels: Vec<CountedChannel>,
    /// The number of searches for a server that have ended.
    finished_searches: u64,
    /// The error of the last search, if it failed.
    last_error: Option<Error>,
    /// True for a short time after a failed search. Until then, other callers get the same error, because many calls
    /// that are repeated would otherwise cause as many searches.
    is_pausing: bool,
    /// The lookups of the latest round of probes, until a server is found.
    lookups: Option<Arc<Lookups>>,
    /// A slow lookup has delayed the latest search.
    was_delayed: bool,
    store: Option<KnownStore>,
    /// The current server has version 0.1.
    is_first_release: bool,
    /// The current server has named its socket for operators, which it only does to clients on its machine.
    is_local: bool,
}

/// The store that the client's servers use.
struct KnownStore {
    id: Vec<u8>,
    /// The URL of the endpoint at which it was last seen.
    url: String,
}

/// Each clone reserves capacity for one long stream, until it is dropped.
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

/// One round of questions to all endpoints.
struct Search {
    generation: u64,
    servers: Vec<KnownServer>,
    /// The indexes of the servers to ask, in this order.
    unasked: VecDeque<usize>,
    /// The indexes of the servers that were asked, and have not answered yet.
    unanswered: Vec<usize>,
    failures: Vec<ConnectFailure>,
    redirects_left: usize,
    /// A standby has answered. It may take over soon.
    has_standby: bool,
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
        }
    }

    /// The time to wait for the next answer. After a standby has answered, the round ends with it.
    fn patience(&self) -> Duration {
        let mut unanswered = self.unanswered.iter().filter_map(|index| self.servers.get(*index));
        let awaits_proxy = unanswered.any(|server| server.proxy().is_some());
        if self.unasked.is_empty() && awaits_proxy {
            // The direct way may not have been tried yet.
            return TRY_OTHER_WAY_AFTER + ASK_NEXT_AFTER;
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
    /// Makes an endpoint the current one. Returns an error if the endpoint leads to a second store, because both stores
    /// could grant the same lock. If another store appears at the same endpoint, it has replaced the earlier one.
    fn switch_to(&mut self, generation: u64, index: usize, answer: Answer) -> Result<(), String> {
        let Answer { server, channel, info } = answer;
        if generation != self.generation {
            // The endpoints were replaced during the search, so its result does not matter.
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
            tracing::warn!(endpoint = url, "{message}");
            return Err(message);
        }

        server.transport.expected_store.set(info.store_id.clone());
        // The search may have added a server that a standby has named.
        server.transport.endpoint_names.set(names_of(&self.servers));
        self.store = Some(KnownStore { id: info.store_id, url });
        self.is_first_release = info.version.starts_with("0.1.");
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

    /// Checks the endpoints. There is no channel until a search has found a server.
    pub(crate) fn new(urls: &[String], transport: &TransportOptions, dial: Option<Dial>) -> Result<Self, Error> {
        let transport = TransportOptions {
            expected_store: Arc::default(),
            endpoint_names: Arc::default(),
            ..transport.clone()
        };
        let state = ConnectionsState {
            servers: servers(urls, &transport, dial.as_ref())?,
            ..ConnectionsState::default()
        };
        Ok(Self {
            dial,
            transport,
            state: Mutex::new(state),
            search_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Searches for a server if the client has started without one.
    pub(crate) async fn find_first_server(self: &Arc<Self>) -> Result<(), Error> {
        while self.state().channels.is_empty() {
            self.fail_over(self.generation()).await?;
        }
        Ok(())
    }

    /// Returns the channel for short calls, and its generation.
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
        // Renewals, unlocks and other short calls need a fifth of the streams. If there is only one, they need the
        // whole first channel.
        let long_streams_max = (server.streams_max().min(STREAMS_MAX) * 4 / 5) as usize;
        if long_streams_max == 0 {
            return Ok((self.lazy_channel(server), state.generation));
        }
        // The list of channels has one clone, so the count is one more than the number of streams.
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
        // Run the search in a separate task. Otherwise, a caller that stops polling this future would keep
        // `search_lock` locked.
        let search = tokio::spawn(async move {
            let found = connections.find_server_after(seen_generation).await;
            if found.is_err() {
                connections.pause_searches();
            }
            found
        });
        search.await.unwrap_or(Err(Error::Closed))
    }

    /// Lets callers get the error of the last search for a short time, instead of starting another search.
    fn pause_searches(self: Arc<Self>) {
        let was_pausing = std::mem::replace(&mut self.state().is_pausing, true);
        if !was_pausing {
            tokio::spawn(async move {
                sleep(SEARCH_PAUSE).await;
                self.state().is_pausing = false;
            });
        }
    }

    /// Fails over after `error` on a connection of `generation`. Returns true if the call should be sent again, and an
    /// error if no server was found.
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
        // The active server has just responded on this connection, so a load balancer chooses a server for each
        // request.
        Ok(error.reason() == "NOT_ACTIVE" && *retries <= STANDBY_RETRIES_MAX)
    }

    /// Returns the number that identifies the current connections in [`fail_over`](Self::fail_over).
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Uses a new connection to the current endpoint for further calls. Open streams continue.
    pub(crate) fn renew_channels(&self) {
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
            let has_just_searched = state.is_pausing || state.finished_searches != finished_searches;
            if has_just_searched && let Some(error) = &state.last_error {
                return Err(error.clone());
            }
            if state.channels.is_empty() { 0 } else { state.index + 1 }
        };
        self.find_server(next).await
    }

    /// Searches for the active server, starting with the endpoint of index `from`. If there are only standby servers,
    /// one of them is about to take over, so this repeats the search. Takes at most the connect timeout.
    ///
    /// It also repeats the search while a lookup is slow. The lookup timeout is the limit then.
    async fn find_server(&self, from: usize) -> Result<(), Error> {
        let mut deadline = pin!(sleep(self.transport.connect_timeout));
        let mut lookup_deadline = pin!(sleep(self.transport.lookup_timeout));
        let mut lookup_pause = SEARCH_PAUSE;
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
                        return Ok(());
                    }
                    true
                }
                () = lookups.late_result() => false,
                () = &mut deadline => false,
                () = end_of_delay => false,
            };

            search.give_up_unanswered(&lookups);
            // A round that was cut short says less than the one before, unless that lacked an address.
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
                sleep(SEARCH_PAUSE).await;
            } else {
                tokio::select! {
                    biased;
                    () = lookups.late_result() => {}
                    () = &mut lookup_deadline => return Err(error),
                    () = sleep(lookup_pause) => lookup_pause = (lookup_pause * 2).min(LOOKUP_PAUSE_MAX),
                }
            }
            if lookups.has_slow() {
                deadline.set(sleep(self.transport.connect_timeout));
            }
        }
    }

    fn start_lookups(&self, servers: &[KnownServer]) -> Arc<Lookups> {
        self.transport.endpoint_names.set(names_of(servers));
        let lookups = Lookups::new(self.transport.resolver);
        for name in servers.iter().filter_map(KnownServer::name) {
            lookups.prepare(name);
        }
        Arc::new(lookups)
    }

    /// Asks the endpoints until one belongs to the active server. If an endpoint does not answer soon, the next one is
    /// asked, too.
    async fn ask_servers(&self, search: &mut Search, lookups: &Lookups) -> bool {
        let mut probes = FuturesUnordered::new();
        loop {
            if let Some(index) = search.unasked.pop_front()
                && let Some(server) = search.servers.get(index).cloned()
            {
                search.unanswered.push(index);
                probes.push(async move { (index, probe(&server, lookups, &self.transport).await) });
            }

            let (index, answer) = match timeout(search.patience(), probes.next()).await {
                Ok(Some(answer)) => answer,
                // Keep waiting, unless a standby has to be asked again.
                Err(_) if !search.unasked.is_empty() || !search.has_standby => continue,
                _ => return false,
            };
            search.unanswered.retain(|other| *other != index);

            match answer {
                Ok(Answer { server, info, .. }) if !info.active && !self.transport.accepts_standby => {
                    // The servers may have a restored store now, in which another one is active.
                    if let Some(known) = &mut self.state().store
                        && known.url == server.url
                    {
                        self.expect_store(info.store_id.clone());
                        known.id.clone_from(&info.store_id);
                    }
                    self.on_standby(search, index, &info);
                }
                Ok(answer) => match self.state().switch_to(search.generation, index, answer) {
                    Ok(()) => return true,
                    Err(message) => search.add_failure(index, Problem::retryable(message)),
                },
                Err(problem) => search.add_failure(index, problem),
            }
        }
    }

    /// Lets the search continue with the active server that a standby has named. Adds that server if it is new.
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

            // The headers of the application can be secrets. The user has only chosen the endpoints that are known.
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

    /// Checks the current server while there are others. A server that hangs closes no connections, but its clients
    /// must continue with the next active one before their leases end. The same applies to a network that has forgotten
    /// a connection.
    pub(crate) async fn watch_server(connections: Weak<Self>) {
        let mut pause = CHECK_PAUSE;
        loop {
            sleep(pause).await;
            let Some(connections) = connections.upgrade() else {
                return;
            };
            let is_silent = connections.replace_silent_server().await;
            pause = if is_silent { SEARCH_PAUSE } else { CHECK_PAUSE };
        }
    }

    /// Opens new connections, or changes to another active server, if the current connection is silent. Returns true if
    /// it is.
    async fn replace_silent_server(&self) -> bool {
        let (servers, current, generation, store_id) = {
            let state = self.state();
            let store_id = state.store.as_ref().map(|store| store.id.clone());
            (state.servers.clone(), state.index, state.generation, store_id)
        };

        let address = servers.get(current).and_then(KnownServer::address);
        let has_other_addresses = servers.get(current).is_some_and(|server| server.has_other_addresses);
        // A proxy hides the addresses.
        let uses_proxy = servers.get(current).is_some_and(|server| server.proxy().is_some());
        let has_other_servers = servers.len() > 1 || has_other_addresses || uses_proxy;
        if !has_other_servers {
            return false;
        }

        let Ok((channel, _)) = self.unary_channel() else {
            return false;
        };
        let mut service = LockServiceClient::new(channel);
        let mut reply = pin!(service.get_server_info(v1::GetServerInfoRequest {}));
        // An error is an answer, too. Those who use the connection handle it.
        if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
            return false;
        }

        let lookups = &Lookups::new(self.transport.resolver);
        let mut ways = Vec::new();
        for (index, server) in servers.into_iter().enumerate() {
            ways.extend(server.by_other_way().map(|other| (index, other)));
            ways.push((index, server));
        }
        let probes = ways.into_iter().map(|(index, server)| async move {
            let answer = probe_addresses(&server, lookups, &self.transport).await;
            (index, server, answer)
        });
        let mut probes: FuturesUnordered<_> = probes.collect();

        let has_same_store = |answer: &Answer| store_id.as_ref().is_none_or(|id| *id == answer.info.store_id);
        while let Ok(Some((index, server, answer))) = timeout(ANSWER_TIMEOUT, probes.next()).await {
            match answer {
                // The server responds. Only close the old connections if they are dead: it may also have been paused.
                Ok(answer) if index == current && answer.server.address() == address => {
                    if timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    server.close_connections();
                }
                // A server with another store cannot replace this one.
                Ok(answer) if answer.info.active && has_same_store(&answer) => {
                    // Another way can lead to the same server, which may only have been paused. So can an address that
                    // a channel has found by itself.
                    let is_other_way = server.proxy().is_some() != uses_proxy;
                    let may_be_same = index == current && (is_other_way || !has_other_addresses);
                    if may_be_same && timeout(ANSWER_TIMEOUT, &mut reply).await.is_ok() {
                        return false;
                    }
                    let has_switched = self.state().switch_to(generation, index, answer).is_ok();
                    // The addresses of one endpoint are closed together. The new connection is then opened again.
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

    pub(crate) fn is_first_release(&self) -> bool {
        self.state().is_first_release
    }

    pub(crate) fn is_local(&self) -> bool {
        self.state().is_local
    }

    /// Notes the store that a server has shown. A remembered address has to show the same one.
    pub(crate) fn expect_store(&self, id: Vec<u8>) {
        self.transport.expected_store.set(id);
    }

    /// Describes a lookup that the search for a server still waits for.
    pub(crate) fn unfinished_lookup(&self) -> Option<LookupError> {
        let state = self.state();
        let lookups = state.lookups.as_ref()?;
        state
            .servers
            .iter()
            .find_map(|server| lookups.unfinished(server.name()?))
    }

    /// Returns true if a slow lookup has delayed the latest search for a server.
    pub(crate) fn was_delayed(&self) -> bool {
        self.state().was_delayed
    }

    /// Records why a stream could not be opened, or that this has succeeded.
    pub(crate) fn set_error(&self, error: Option<Error>) {
        self.state().last_error = error;
    }

    /// The error that currently prevents the client from reaching a server.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.state().last_error.clone()
    }

    /// Returns the error of a search that has just failed.
    pub(crate) fn check_reachable(&self) -> Result<(), Error> {
        let state = self.state();
        match &state.last_error {
            Some(error) if state.is_pausing => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// The URLs of the endpoints, as given by the user.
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
            // The old value controls the connections that are open.
            if let (Some(server), Some(before)) = (servers.get_mut(index), before) {
                *server = before;
            }
        } else {
            state.index = 0;
            // The user has chosen other servers on purpose, so they may have another store.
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
        // A search that is in progress uses the indexes of the old list. The new generation makes it ignore its result.
        state.generation += 1;
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, ConnectionsState> {
        // No code panics while it holds this lock, so the value in a poisoned lock is still consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
