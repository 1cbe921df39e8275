//! The service's public API for applications. It uses the released types, which cannot carry the details and error
//! reasons that were added later.
//!
//! Each function only calls its private counterpart and converts the result. The server itself must not use them,
//! because it would lose those details.

mod error;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{ForceReply, LockRequest, Renew, TryReply, Unlock, UnlockReply};
use ticketlock_core::output::{KeyView, TokenView};
use ticketlock_core::types::{TicketId, Token};

use super::{Clock, DetachProbe, IdSource, LockStream, Observer, Service, WatchStream};
use crate::config::{ServerConfig, ServerOptions};
use crate::store::{PastTicket, Store};

pub use error::ServiceError;
pub use streams::{CallReply, LockItem, SessionItem};

/// The wait chain of a request: the keys that it has to wait for, directly or indirectly.
#[derive(Default)]
pub struct Explanation {
    /// The keys in the chain. Each comes after the key whose holder is waiting for it.
    pub steps: Vec<WaitStep>,
    /// The keys of a deadlock, whose holders wait for each other. Empty if none was found.
    pub cycle: Vec<Arc<str>>,
}

/// One key in a wait chain.
pub struct WaitStep {
    pub view: KeyView,
    /// The owner that is waiting for this key while holding an earlier key in the chain. `None` for the first key.
    pub owner: Option<Arc<str>>,
    /// The distance from the first key, which has depth 0.
    pub depth: usize,
}

impl Service {
    /// Acquires all shards from the store and starts serving them. Returns an error if a shard cannot be acquired. Once
    /// started, shards recover from failures automatically. Must be called within a tokio runtime.
    pub async fn start(
        store: Arc<dyn Store>,
        config: Arc<ServerConfig>,
        clock: Clock,
        ids: IdSource,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, ServiceError> {
        let started = Self::start_with(store, config, ServerOptions::default(), clock, ids, observer).await;
        started.map_err(|error| ServiceError::from(&error))
    }

    /// Requests a lock, or attaches to an earlier request with the same request ID. Dropping this future or the
    /// returned stream closes the stream and triggers the `on_disconnect` policy.
    pub async fn lock(&self, request: LockRequest, probe: DetachProbe) -> Result<LockStream, ServiceError> {
        self.lock_with_options(request.into(), probe)
            .await
            .map_err(ServiceError::of)
    }

    /// Acquires the lock if it is immediately available. Otherwise, the reply says what blocks the request, such as the
    /// current holder.
    pub async fn try_lock(&self, request: LockRequest) -> Result<TryReply, ServiceError> {
        let tried = self.try_lock_with_options(request.into()).await;
        tried.map(|tried| tried.reply).map_err(ServiceError::of)
    }

    /// Unlocks a key or cancels a waiting request.
    pub async fn unlock(&self, unlock: Unlock) -> Result<UnlockReply, ServiceError> {
        let result = self.unlock_with_options(unlock.into()).await;
        result.map(|(reply, _)| reply).map_err(ServiceError::of)
    }

    /// Returns the state of a key, with at most `waiters_limit` waiters. If `caller` is set, the result also says
    /// whether that owner holds the key.
    pub async fn get(&self, key: &str, waiters_limit: usize, caller: Option<&str>) -> Result<KeyView, ServiceError> {
        let state = self.read_key(key, waiters_limit, caller).await;
        state.map(|state| state.view).map_err(ServiceError::of)
    }

    /// Explains why a request for `key` has to wait. Omits keys for which `is_visible` returns false.
    pub async fn explain_wait(
        &self,
        key: &str,
        is_visible: impl Fn(&str) -> bool,
    ) -> Result<Explanation, ServiceError> {
        let chain = self.explain(key, is_visible).await.map_err(ServiceError::of)?;
        let steps = chain.links.into_iter().map(|link| WaitStep {
            view: link.key.view,
            owner: link.owner,
            depth: link.depth,
        });
        Ok(Explanation {
            steps: steps.collect(),
            cycle: chain.cycle.map(|cycle| cycle.keys).unwrap_or_default(),
        })
    }

    /// Renews a batch of leases. Returns the new lease for each item, in order, or `None` if the lock is not held.
    /// Every item is attempted. If any fails, the whole call returns that error, since the batch is safe to retry.
    pub async fn renew(&self, renewals: Vec<Renew>) -> Result<Vec<Option<Duration>>, ServiceError> {
        let renewals = renewals.into_iter().map(Into::into).collect();
        let leases = self.renew_leases(renewals).await.map_err(ServiceError::of)?;
        Ok(leases.into_iter().map(|lease| Some(lease?.left)).collect())
    }

    /// Revokes the hold with `token` on behalf of an operator, or clears the lock delay that the hold left behind.
    ///
    /// If `within` is nonzero, the hold continues and the holder is only asked to release the lock within that time.
    /// This call does not enforce the deadline.
    pub async fn force_unlock(
        &self,
        key: Arc<str>,
        token: Token,
        by: Arc<str>,
        message: Arc<str>,
        within: Duration,
    ) -> Result<ForceReply, ServiceError> {
        self.revoke_hold(key, token, by, message, within)
            .await
            .map_err(ServiceError::of)
    }

    /// Removes a ticket from its queue on behalf of an operator. Returns the ticket's owner, or `None` if the ticket is
    /// not waiting.
    pub async fn cancel_ticket(
        &self,
        key: Arc<str>,
        ticket: TicketId,
        by: Arc<str>,
        message: Arc<str>,
    ) -> Result<Option<Arc<str>>, ServiceError> {
        self.remove_ticket(key, ticket, by, message)
            .await
            .map_err(ServiceError::of)
    }

    /// Returns the state of a fencing token of a key.
    pub async fn check_token(&self, key: &str, token: Token) -> Result<TokenView, ServiceError> {
        self.read_token(key, token).await.map_err(ServiceError::of)
    }

    /// Returns up to `limit` keys that start with `prefix` and sort after `after`, in byte order across all shards.
    /// Each key has at most `waiters_limit` waiters. The shards are read sequentially, so the page is not a consistent
    /// snapshot.
    pub async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        waiters_limit: usize,
    ) -> Result<Vec<KeyView>, ServiceError> {
        self.list_keys(prefix, after, limit, waiters_limit)
            .await
            .map_err(ServiceError::of)
    }

    /// Returns up to `limit` keys under `prefix` with the most waiters, longest queue first.
    pub async fn most_contended(&self, prefix: &str, limit: usize) -> Result<Vec<Arc<str>>, ServiceError> {
        self.longest_queues(prefix, limit).await.map_err(ServiceError::of)
    }

    /// Watches the keys under `prefix`. For each shard, the stream yields a snapshot followed by changes.
    pub fn watch(&self, prefix: Arc<str>) -> Result<WatchStream, ServiceError> {
        self.open_watch(prefix).map_err(ServiceError::of)
    }

    /// Returns an error if this server is shutting down, or is a standby.
    pub fn check_active(&self) -> Result<(), ServiceError> {
        self.require_active().map_err(ServiceError::of)
    }

    /// Returns the most recently finished holds and waits of `key` or, if it is `None`, of all keys under `prefix`.
    pub async fn history(
        &self,
        key: Option<Arc<str>>,
        prefix: Arc<str>,
        limit: usize,
    ) -> Result<Vec<PastTicket>, ServiceError> {
        let found = self.recent_ends(key, prefix, limit).await.map_err(ServiceError::of)?;
        Ok(found.into_iter().map(|ended| ended.past).collect())
    }

    /// Returns the age of the oldest current hold and of the oldest current wait, or zero if there is none. Excludes
    /// keys under `permanent-prefixes`, manual holds and waits for frozen keys.
    #[must_use]
    pub fn longest_hold_and_wait(&self) -> (Duration, Duration) {
        let all = self.census(1, |_| 0).pop().unwrap_or_default();
        (all.oldest_hold, all.oldest_wait)
    }
}
