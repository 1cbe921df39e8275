//! Searches the endpoints for the active server, for the first connection and after a failure.
//!
//! This module implements failover itself, because tonic's load-balanced channel would treat a dead endpoint as ready.

use std::collections::VecDeque;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ticketlock_input::lookup::LookupError;
use ticketlock_proto::v1;
use tokio::time::{sleep, timeout};

use super::{Connections, ConnectionsState};
use crate::error::{ConnectFailure, Error};
use crate::net::connector::{HTTPS, KnownServer, server};
use crate::net::lookups::Lookups;
use crate::net::options::TransportOptions;
use crate::net::probe::{ASK_NEXT_AFTER, Answer, Problem, TRY_OTHER_ROUTE_AFTER, probe};
use crate::net::store_check::compare_stores;
use crate::net::version;
use crate::platform::Dial;

/// The pause between two attempts to find a server.
pub(super) const SEARCH_DELAY: Duration = Duration::from_millis(100);
/// The maximum backoff between search rounds while DNS resolution is slow. The client backs off because each round can
/// resend rejected credentials to the other endpoints.
const LOOKUP_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Bound: the redirects from a standby to the active server that one search round follows.
const REDIRECTS_MAX: usize = 3;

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

    /// Searches for a server unless the client already has one that it may use.
    pub(crate) async fn ensure_server(self: &Arc<Self>) -> Result<(), Error> {
        while self.state().needs_search() {
            self.fail_over(self.generation()).await?;
        }
        Ok(())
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
        let was_cooling_down = std::mem::replace(&mut self.state().search.is_cooling_down, true);
        if !was_cooling_down {
            tokio::spawn(async move {
                sleep(SEARCH_DELAY).await;
                self.state().search.is_cooling_down = false;
            });
        }
    }

    /// Searches for a server, starting with the endpoint after the current one. If another caller has just finished a
    /// search, this returns the result of that search instead.
    async fn find_server_after(&self, seen_generation: u64) -> Result<(), Error> {
        let finished_searches = self.state().search.finished_searches;
        let _guard = self.search_lock.lock().await;
        let next = {
            let state = self.state();
            if state.generation != seen_generation {
                return Ok(());
            }
            let has_just_searched = state.search.is_cooling_down || state.search.finished_searches != finished_searches;
            if has_just_searched && let Some(error) = &state.search.last_error {
                return Err(error.clone());
            }
            if state.needs_search() { 0 } else { state.index + 1 }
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
            self.state().search.lookups = Some(Arc::clone(&lookups));
            self.state().search.was_delayed = was_delayed;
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

            // Do not wait for a standby or an unreachable server: neither takes over while the old one is active.
            if let Some(error) = search.too_old {
                self.require_version_check();
                self.state().search.finish(Some(error.clone()));
                return Err(error);
            }

            search.give_up_unanswered(&lookups);
            // The failures of an interrupted round are less informative than those of the previous round, unless that
            // round was still waiting for DNS.
            if is_complete || failures.is_empty() || was_delayed {
                failures = search.failures;
            }
            let error = Error::Connect(failures.clone());
            self.state().search.finish(Some(error.clone()));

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
            self.state().search.finish(Some(error.clone()));
            return Err(error);
        }
        // This cannot fail, because the client knows no store yet.
        let _ = self.state().switch_to(search.generation, index, answer);
        Ok(())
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
                Err(_) if search.should_keep_waiting() => continue,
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
                Ok(answer) => {
                    if self.accept_server(search, index, answer) {
                        return true;
                    }
                }
                Err(problem) => search.add_failure(index, problem),
            }
        }
    }

    /// Handles the response of a server that can serve the client's calls. Returns true if that ends the search.
    fn accept_server(&self, search: &mut Search, index: usize, answer: Answer) -> bool {
        if let Err(error) = version::check(&answer.server.url, &answer.info.version) {
            search.too_old = Some(error);
            return false;
        }

        let mut state = self.state();
        if state.needs_store_check() {
            search.unchecked = Some((index, answer));
            return true;
        }
        if let Err(message) = state.switch_to(search.generation, index, answer) {
            search.add_failure(index, Problem::retryable(message));
            return false;
        }
        true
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

    /// Returns the error for a DNS lookup that the search for a server is still waiting for, if there is one.
    pub(crate) fn unfinished_lookup(&self) -> Option<LookupError> {
        let state = self.state();
        let lookups = state.search.lookups.as_ref()?;
        state
            .servers
            .iter()
            .find_map(|server| lookups.unfinished(server.name()?))
    }

    /// Returns true if slow DNS resolution has delayed the latest search for a server.
    pub(crate) fn was_delayed(&self) -> bool {
        self.state().search.was_delayed
    }

    /// Records why a stream could not be opened, or clears the error with `None` after a success.
    pub(crate) fn set_error(&self, error: Option<Error>) {
        self.state().search.last_error = error;
    }

    /// The error that currently prevents the client from reaching a server.
    pub(crate) fn last_error(&self) -> Option<Error> {
        self.state().search.last_error.clone()
    }

    /// Fails with the last search's error during the cooldown after that search.
    pub(crate) fn check_reachable(&self) -> Result<(), Error> {
        let state = self.state();
        match &state.search.last_error {
            Some(error) if state.search.is_cooling_down => Err(error.clone()),
            _ => Ok(()),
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
    /// The error for a server that the client would have used if it were not too old.
    too_old: Option<Error>,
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
            too_old: None,
            unchecked: None,
        }
    }

    /// Returns false if all probes have started, and the round has a reason to end without the slow ones: a standby
    /// needs to be probed again in a new round, or the active server is too old.
    fn should_keep_waiting(&self) -> bool {
        !self.unasked.is_empty() || (!self.has_standby && self.too_old.is_none())
    }

    /// Returns how long to wait for a response before probing the next endpoint, or before ending the round.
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
