//! Keeps the issuers' keys current. Every server fetches them in the background, and the active one stores them, so
//! that a restart or a failover does not depend on the issuer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ticketlock_core::types::Time;

use super::jwt::fetch::fetch_keys;
use super::jwt::issuers::Issuer;
use super::jwt::keys::{KeySet, KeySets};
use super::{Access, hash};
use crate::status::{ApiError, ErrorReason};
use crate::store::IssuerKeys;
use crate::system::clock::Clock;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between fetches, and thus how long a key that its issuer has withdrawn stays valid.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Bound: the time between two fetches from one issuer, whatever tokens clients send.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The longest time between failing fetches.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long a fetch proves that a key does not exist. The issuer may publish it at any time.
const MISSING_LIFETIME: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How many consecutive failures raise the warning while there are keys to fall back on.
const FAILURES_MAX: u32 = 3;
/// How many unknown key IDs one fetch looks for. Tokens with others stay retryable.
const WANTED_KEYS_MAX: usize = 256;

/// By the issuer's URL.
pub(super) type FetchStates = BTreeMap<String, FetchState>;

#[derive(Default)]
pub(super) struct FetchState {
    is_running: bool,
    /// When the latest fetch ended.
    ended: Option<Time>,
    /// The access file has changed since the latest fetch started.
    is_reloaded: bool,
    /// The hashes of the unknown key IDs that clients have sent since the latest fetch started.
    wanted: BTreeSet<String>,
    /// The key IDs that were wanted before the latest fetch and that its result lacks. Empty after a failure, and
    /// after `MISSING_LIFETIME`.
    missing: BTreeSet<String>,
    /// Consecutive failures.
    failures: u32,
    latest_error: String,
}

impl FetchState {
    fn is_due(&self, now: Time, has_keys: bool) -> bool {
        let is_urgent = self.is_reloaded || !has_keys || !self.wanted.is_empty();
        let interval = if is_urgent {
            FETCH_INTERVAL_MIN
        } else if self.failures > 0 {
            let factor = 2_u32.saturating_pow(self.failures - 1);
            FETCH_INTERVAL_MIN.saturating_mul(factor).min(BACKOFF_MAX)
        } else {
            REFRESH_INTERVAL
        };
        !self.is_running && self.ended.is_none_or(|ended| now >= ended.after(interval))
    }
}

impl Access {
    /// Fetches each issuer's keys whenever they are due, independently of the other issuers. Never ends.
    pub(crate) async fn refresh_keys(&self, clock: Clock) {
        let mut running = FuturesUnordered::new();
        loop {
            for issuer in &self.current().rules.issuers {
                let has_keys = self.sources.lock().keys.contains_key(&issuer.url);
                let now = clock.now();
                let mut states = self.fetches.lock();
                let state = states.entry(issuer.url.clone()).or_default();
                if state.ended.is_some_and(|ended| now >= ended.after(MISSING_LIFETIME)) {
                    state.missing.clear();
                }
                if state.is_due(now, has_keys) {
                    state.is_running = true;
                    state.is_reloaded = false;
                    running.push(self.refresh(Arc::clone(issuer), std::mem::take(&mut state.wanted), clock));
                }
            }
            tokio::select! {
                biased;
                Some(()) = running.next() => {}
                () = clock.sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn refresh(&self, issuer: Arc<Issuer>, mut wanted: BTreeSet<String>, clock: Clock) {
        let fetched = tokio::select! {
            biased;
            fetched = fetch_keys(Arc::clone(&issuer)) => fetched,
            () = clock.sleep(FETCH_TIMEOUT) => Err(format!("no response within {FETCH_TIMEOUT:?}")),
        };
        let result = fetched.map(|set| {
            for key_id in set.keys.iter().filter_map(|key| key.common.key_id.as_deref()) {
                wanted.remove(&hash(key_id));
            }
            self.set_keys(&issuer.url, set);
        });

        let mut states = self.fetches.lock();
        let state = states.entry(issuer.url.clone()).or_default();
        state.is_running = false;
        state.ended = Some(clock.now());
        match result {
            Ok(()) => {
                state.missing = wanted;
                state.failures = 0;
            }
            Err(error) => {
                state.missing.clear();
                state.failures = state.failures.saturating_add(1);
                state.latest_error = error;
            }
        }
    }

    fn set_keys(&self, issuer: &str, set: KeySet) {
        let mut sources = self.sources.lock();
        if !sources.has_issuer(issuer) {
            return;
        }
        let is_changed = sources.keys.get(issuer).is_none_or(|earlier| earlier.keys != set.keys);
        let keys = set.keys.len();
        sources.keys.insert(issuer.to_owned(), set);
        if is_changed {
            self.combine(&sources);
            tracing::info!(issuer, keys, "fetched new signing keys");
        }
    }

    /// Makes all issuers due, because the access file may name other URLs or files.
    pub(super) fn refetch_keys(&self) {
        for state in self.fetches.lock().values_mut() {
            state.is_reloaded = true;
        }
    }

    /// Requests a fetch, and returns the error for a token with an unknown key. It is retryable until a later fetch has
    /// succeeded, because clients stop waiting after `UNAUTHENTICATED`.
    pub(super) fn reject_unknown_key(&self, issuer: &str, key_id: &str) -> ApiError {
        let key_id = hash(key_id);
        let mut states = self.fetches.lock();
        let state = states.entry(issuer.to_owned()).or_default();
        let is_missing = state.missing.contains(&key_id);
        if state.wanted.len() < WANTED_KEYS_MAX {
            state.wanted.insert(key_id);
        }

        if is_missing {
            let text = format!("the JWT's signing key (kid) is not among those that {issuer} publishes");
            return ApiError::new(ErrorReason::Unauthenticated, text);
        }
        let text = format!(
            "the server has not fetched the JWT's signing key (kid) from {issuer} yet; if this persists, check the \
             warnings of `ticketlock health`"
        );
        ApiError::new(ErrorReason::SigningKeyUnknown, text)
    }

    /// Fails with the latest errors if an issuer's keys cannot be refreshed.
    pub(crate) fn check_keys(&self) -> Result<(), String> {
        let fetch_times = self.key_fetch_times();
        let states = self.fetches.lock();
        let mut problems = Vec::new();
        for Issuer { url, .. } in self.current().rules.issuers.iter().map(Arc::as_ref) {
            let failures_max = if fetch_times.contains_key(url) { FAILURES_MAX } else { 1 };
            if let Some(state) = states.get(url).filter(|state| state.failures >= failures_max) {
                problems.push(format!("{url}: {}", state.latest_error));
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(problems.join("; "))
        }
    }

    /// Returns the Unix time in seconds at which each issuer's keys were fetched, by this server or another.
    pub(crate) fn key_fetch_times(&self) -> BTreeMap<String, u64> {
        let sources = self.sources.lock();
        let keys = sources.keys.iter();
        keys.map(|(issuer, set)| (issuer.clone(), set.fetched)).collect()
    }
}

impl IssuerKeys for Access {
    fn merge_stored(&self, content: &str) {
        // Unreadable keys are as good as none: the next fetch replaces them.
        let stored: KeySets = serde_json::from_str(content).unwrap_or_default();
        let mut sources = self.sources.lock();
        let mut is_changed = false;
        for (issuer, set) in stored {
            let own = sources.keys.get(&issuer);
            if sources.has_issuer(&issuer) && own.is_none_or(|own| own.fetched <= set.fetched) {
                is_changed |= own.is_none_or(|own| own.keys != set.keys);
                sources.keys.insert(issuer, set);
            }
        }
        if is_changed {
            self.combine(&sources);
        }
    }

    fn to_store(&self) -> String {
        let sources = self.sources.lock();
        if sources.keys.is_empty() {
            return String::new();
        }
        serde_json::to_string(&sources.keys).expect("internal error: cannot encode the issuers' keys")
    }
}
