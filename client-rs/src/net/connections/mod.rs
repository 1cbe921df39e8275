//! The client's endpoints, and the channels to the current one. The client uses one endpoint from an ordered list at a
//! time, and opens as many channels to it as its locks need.
//!
//! [`search`] chooses that endpoint, at first and after a failure. [`liveness`] replaces it if it stops responding,
//! and [`retries`] decides when a failed call starts a search.

mod liveness;
mod retries;
mod search;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(crate) use self::retries::Retries;
use crate::error::Error;
use crate::net::channel::Channel;
use crate::net::connector::{KnownServer, names_of, servers};
use crate::net::lookups::Lookups;
use crate::net::options::TransportOptions;
use crate::net::probe::Answer;
use crate::platform::Dial;

/// Bound: the concurrent streams per connection, even if the peer allows more. A proxy's upstream limit can be lower
/// than the limit that it advertises.
const STREAMS_MAX: u32 = 100;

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
    search: SearchStatus,
    store: Option<KnownStore>,
    /// The client has used a server. Until then, each search compares the endpoints' stores.
    has_connected: bool,
    /// The channels may lead to a server that is too old, so a search has to succeed before the next call.
    needs_version_check: bool,
    /// The current server has reported its admin socket, which it does only for clients on the same machine.
    is_local: bool,
    /// The current server's store is a database, which a standby can share.
    has_shared_store: bool,
}

/// The progress and result of the latest search, which all callers share.
#[derive(Default)]
struct SearchStatus {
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
}

impl SearchStatus {
    fn finish(&mut self, error: Option<Error>) {
        self.finished_searches += 1;
        self.last_error = error;
    }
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

impl ConnectionsState {
    /// Returns true if a search has to compare the endpoints' stores before any channel is used.
    fn needs_store_check(&self) -> bool {
        !self.has_connected && self.servers.len() > 1
    }

    /// Returns true if no call may be sent until a search has found a server.
    fn needs_search(&self) -> bool {
        self.channels.is_empty() || self.needs_store_check() || self.needs_version_check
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
        self.needs_version_check = false;
        self.is_local = !info.admin_socket.is_empty();
        self.has_shared_store = matches!(info.store.as_str(), "postgres" | "etcd");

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
        self.search.finish(None);
        self.search.lookups = None;
        self.channels = vec![CountedChannel::new(channel)];
        Ok(())
    }
}

impl Connections {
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

    fn start_lookups(&self, servers: &[KnownServer]) -> Arc<Lookups> {
        self.transport.endpoint_names.set(names_of(servers));
        let lookups = Lookups::new(self.transport.resolver);
        for name in servers.iter().filter_map(KnownServer::name) {
            lookups.prepare(name);
        }
        Arc::new(lookups)
    }

    /// The URL of the current endpoint.
    pub(crate) fn url(&self) -> String {
        let state = self.state();
        let server = state.servers.get(state.index);
        server.map(|server| server.url.clone()).unwrap_or_default()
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

    /// Makes the next call search for a server, which checks its version. Channels reconnect without that check.
    pub(crate) fn require_version_check(&self) {
        self.state().needs_version_check = true;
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
            state.needs_version_check = false;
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
