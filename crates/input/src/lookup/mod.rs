//! Looks up host names, so that a slow DNS server only delays the first connection. Not part of the stable interface.
//!
//! A lookup belongs to its [`HostName`], and outlives the connection attempts that wait for it. While it is slow, or if
//! it fails, they can use the *remembered* addresses from the last DNS answer.
//!
//! Invariant: callers only use a remembered address after checking that it serves the store they know. It may belong to
//! another store by now, which would grant the same locks. See `design/remembered-addresses.md`.

mod database;

use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::timeout;

pub use database::{KnownStore, RememberedAddress};

/// A lookup that is older than this may hang, so another one can start.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// A lookup that takes longer than this is slow.
const PROMPT: Duration = Duration::from_millis(250);
/// How long a slow lookup's result is reused, because it can arrive between two connection attempts.
const FRESH: Duration = Duration::from_secs(1);

/// The hostnames that this process uses. They are shared process-wide, because a retry often creates a new client.
static NAMES: Mutex<Vec<Arc<HostName>>> = Mutex::new(Vec::new());

/// The reason that a name has no usable address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupError {
    Unfinished { name: String },
    Failed { name: String, cause: String },
}

impl std::fmt::Display for LookupError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unfinished { name } => write!(f, "DNS resolution of {name} is still pending"),
            Self::Failed { name, cause } => write!(f, "DNS resolution of {name} failed: {cause}"),
        }
    }
}

impl std::error::Error for LookupError {}

/// A name with its lookups. Its addresses are remembered as long as somebody keeps this value.
pub struct HostName {
    name: String,
    state: watch::Sender<NameState>,
}

impl HostName {
    /// Returns `None` if `host` is an address, which needs no lookup.
    #[must_use]
    pub fn of(host: &str) -> Option<Arc<Self>> {
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            return None;
        }

        let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        names.retain(|known| Arc::strong_count(known) > 1 || known.state.borrow().fresh_result(now).is_some());
        if let Some(known) = names.iter().find(|known| known.name == host) {
            return Some(Arc::clone(known));
        }

        let added = Arc::new(Self {
            name: host.to_owned(),
            state: watch::Sender::default(),
        });
        names.push(Arc::clone(&added));
        Some(added)
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns true if the latest lookup has failed or is slow, so that only remembered addresses are available.
    #[must_use]
    pub fn is_unresolved(&self) -> bool {
        let state = self.state.borrow();
        let has_failed = state.finished.as_ref().is_some_and(|finished| finished.error.is_some());
        has_failed || state.running.is_some_and(|started| started.elapsed() >= PROMPT)
    }

    /// Joins the current lookup, or starts one. It continues if the result is dropped.
    pub fn look_up(self: &Arc<Self>) -> Lookup {
        let now = Instant::now();
        let mut joined = None;
        self.state.send_modify(|state| joined = state.join_or_start(now));
        if joined.is_none() {
            self.start_thread(now);
        }
        Lookup {
            host: Arc::clone(self),
            started: joined.unwrap_or(now),
        }
    }

    /// Runs the lookup on a plain thread. Tokio waits for blocking tasks at shutdown, so a hung lookup in one would
    /// keep the program from exiting.
    fn start_thread(self: &Arc<Self>, started: Instant) {
        let host = Arc::clone(self);
        let thread = std::thread::Builder::new().name("ticketlock-dns".to_owned());
        let spawned = thread.spawn(move || {
            let found = (host.as_str(), 0).to_socket_addrs();
            host.finish(started, found.map(|found| found.map(|address| address.ip()).collect()));
        });
        if let Err(error) = spawned {
            self.finish(started, Err(error));
        }
    }

    fn finish(&self, started: Instant, found: io::Result<Vec<IpAddr>>) {
        self.state
            .send_modify(|state| state.finish(started, Instant::now(), found));
    }
}

/// A lookup that an attempt to connect has joined.
#[derive(Clone)]
pub struct Lookup {
    host: Arc<HostName>,
    started: Instant,
}

impl Lookup {
    /// Returns the result without waiting.
    pub fn result(&self) -> Result<Vec<IpAddr>, LookupError> {
        let state = self.host.state.borrow();
        let name = self.host.name.clone();
        let Some(finished) = state.finished_since(self.started) else {
            return Err(LookupError::Unfinished { name });
        };
        match finished.error.clone() {
            Some(cause) => Err(LookupError::Failed { name, cause }),
            None => Ok(state.addresses.clone()),
        }
    }

    /// Waits for the result until the lookup counts as slow. Attempts that join it later do not wait again.
    pub async fn prompt_result(&self) -> Result<Vec<IpAddr>, LookupError> {
        let limit = PROMPT.saturating_sub(self.started.elapsed());
        let _ = timeout(limit, self.finished()).await;
        self.result()
    }

    pub async fn finished(&self) {
        let mut state = self.host.state.subscribe();
        // This cannot fail, because `self` keeps the sender alive.
        let _ = state
            .wait_for(|state| state.finished_since(self.started).is_some())
            .await;
    }

    /// The addresses of the last answer. The caller has to check their store.
    #[must_use]
    pub fn remembered(&self) -> Vec<IpAddr> {
        self.host.state.borrow().addresses.clone()
    }
}

#[derive(Default)]
struct NameState {
    /// The start of the newest lookup, while it runs.
    running: Option<Instant>,
    /// The latest lookup that has ended, with or without an answer.
    finished: Option<FinishedLookup>,
    /// The lookup that has provided `addresses`.
    answered: Option<FinishedLookup>,
    /// Kept after any failed lookup, because glibc can report a DNS outage as "no such name".
    addresses: Vec<IpAddr>,
}

#[derive(Clone)]
struct FinishedLookup {
    started: Instant,
    ended: Instant,
    error: Option<String>,
}

impl NameState {
    /// Returns the start of the lookup to join, or `None` if the caller has to run a new one.
    fn join_or_start(&mut self, now: Instant) -> Option<Instant> {
        if let Some(finished) = self.fresh_result(now) {
            return Some(finished.started);
        }
        if self.running.is_some_and(|started| now - started < LOOKUP_TIMEOUT) {
            return self.running;
        }
        self.running = Some(now);
        None
    }

    fn fresh_result(&self, now: Instant) -> Option<&FinishedLookup> {
        let finished = self.finished.as_ref()?;
        let was_slow = finished.ended - finished.started >= PROMPT;
        (was_slow && now - finished.ended < FRESH).then_some(finished)
    }

    fn finished_since(&self, since: Instant) -> Option<&FinishedLookup> {
        self.finished.as_ref().filter(|finished| finished.ended >= since)
    }

    fn finish(&mut self, started: Instant, ended: Instant, found: io::Result<Vec<IpAddr>>) {
        let is_superseded = if found.is_ok() {
            self.answered.as_ref().is_some_and(|other| other.started > started)
        } else {
            self.running != Some(started)
        };
        if is_superseded {
            return;
        }

        let error = found.as_ref().err().map(io::Error::to_string);
        // An older lookup's answer also satisfies the callers that are waiting for the newest one.
        self.running = None;
        self.finished = Some(FinishedLookup { started, ended, error });
        if let Ok(addresses) = found {
            self.answered = self.finished.clone();
            self.addresses = addresses;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const OLD: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
    const NEW: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));

    /// Goal: attempts share a lookup until it may hang, and its answer then cannot replace that of a newer one.
    #[test]
    fn a_hanging_lookup_is_superseded() {
        let mut state = NameState::default();
        let first = Instant::now();
        let second = first + LOOKUP_TIMEOUT;
        assert_eq!(state.join_or_start(first), None);
        assert_eq!(state.join_or_start(first + LOOKUP_TIMEOUT / 2), Some(first));
        assert_eq!(state.join_or_start(second), None);

        state.finish(second, second, Ok(vec![NEW]));
        state.finish(first, second + PROMPT, Ok(vec![OLD]));
        assert_eq!(state.addresses, [NEW]);
    }

    /// Goal: only a slow lookup's answer is reused by later attempts, and only briefly.
    #[test]
    fn a_slow_answer_stays_fresh_briefly() {
        for (took, age, is_joined) in [
            (PROMPT / 2, PROMPT, false),
            (PROMPT, PROMPT, true),
            (PROMPT, FRESH, false),
        ] {
            let mut state = NameState::default();
            let started = Instant::now();
            state.join_or_start(started);
            state.finish(started, started + took, Ok(vec![OLD]));
            assert_eq!(state.join_or_start(started + took + age).is_some(), is_joined);
        }
    }
}
