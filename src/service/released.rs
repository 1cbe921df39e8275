//! The calls of the service as applications use them. Their released types have no room for later facts and reasons.
//!
//! Each function only calls its private counterpart and converts the result. The server must not use them, because it
//! would lose those facts.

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

/// The keys that a request has to wait for.
#[derive(Default)]
pub struct Explanation {
    /// Each key comes after the one whose holder waits for it.
    pub steps: Vec<WaitStep>,
    /// Keys whose holders wait for each other.
    pub cycle: Vec<Arc<str>>,
}

/// A key in an explanation.
pub struct WaitStep {
    pub view: KeyView,
    /// The owner that waits for this key, and holds an earlier one. `None` for the first key.
    pub owner: Option<Arc<str>>,
    /// The number of keys between this one and the first.
    pub depth: usize,
}

impl Service {
    /// Acquires all shards from the store and starts to serve them. Returns an error if a shard cannot be acquired.
    /// After the start, shards recover from failures by themselves. Must be called within a tokio runtime.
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

    /// Requests a lock, or attaches to an earlier request with the same id. If this future or its stream is dropped,
    /// the stream ends and the `on_disconnect` policy applies.
    pub async fn lock(&self, request: LockRequest, probe: DetachProbe) -> Result<LockStream, ServiceError> {
        self.lock_with_options(request.into(), probe)
            .await
            .map_err(ServiceError::of)
    }

    /// Acquires the lock if that is possible at once. Otherwise the reply contains the obstacle, for example the
    /// holder.
    pub async fn try_lock(&self, request: LockRequest) -> Result<TryReply, ServiceError> {
        let tried = self.try_lock_with_options(request.into()).await;
        tried.map(|tried| tried.reply).map_err(ServiceError::of)
    }

    /// Unlocks a key or cancels a waiting request.
    pub async fn unlock(&self, unlock: Unlock) -> Result<UnlockReply, ServiceError> {
        let result = self.unlock_with_options(unlock.into()).await;
        result.map(|(reply, _)| reply).map_err(ServiceError::of)
    }

    /// Returns the state of a key, with at most `waiters_limit` waiters. If there is a `caller`, the result contains if
    /// it holds the key.
    pub async fn get(&self, key: &str, waiters_limit: usize, caller: Option<&str>) -> Result<KeyView, ServiceError> {
        let state = self.read_key(key, waiters_limit, caller).await;
        state.map(|state| state.view).map_err(ServiceError::of)
    }

    /// Explains why a request for `key` has to wait. Leaves out keys that are not visible to the client.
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

    /// Renews leases. Returns the new lease for each item, in their order, or `None` if the lock is not held. All items
    /// are tried. If one fails, the whole call returns its error, because it can be retried safely.
    pub async fn renew(&self, renewals: Vec<Renew>) -> Result<Vec<Option<Duration>>, ServiceError> {
        let renewals = renewals.into_iter().map(Into::into).collect();
        self.renew_leases(renewals).await.map_err(ServiceError::of)
    }

    /// Ends the hold with `token` on behalf of an operator, or the lock delay that this hold has left behind.
    ///
    /// If `within` is not zero, the hold continues, and its holder is only asked to release the lock within that time.
    /// This call does not enforce that deadline.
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

    /// Removes a waiting ticket on behalf of an operator. Returns its owner, or `None` if the ticket does not wait.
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

    /// Returns at most `limit` keys that begin with `prefix` and come after `after`, in byte order over all shards,
    /// each with at most `waiters_limit` waiters. The shards are read one after the other, so the page is not a
    /// consistent snapshot.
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

    /// Returns the keys that begin with `prefix` for which most clients wait, at most `limit`, in this order.
    pub async fn most_contended(&self, prefix: &str, limit: usize) -> Result<Vec<Arc<str>>, ServiceError> {
        self.longest_queues(prefix, limit).await.map_err(ServiceError::of)
    }

    /// Watches keys that begin with `prefix`: first a snapshot of each shard, then its changes.
    pub fn watch(&self, prefix: Arc<str>) -> Result<WatchStream, ServiceError> {
        self.open_watch(prefix).map_err(ServiceError::of)
    }

    /// Returns an error if this server is shutting down, or is a standby.
    pub fn check_active(&self) -> Result<(), ServiceError> {
        self.require_active().map_err(ServiceError::of)
    }

    /// Returns the latest holds and waits of a key that have ended, or of all keys that begin with `prefix`.
    pub async fn history(
        &self,
        key: Option<Arc<str>>,
        prefix: Arc<str>,
        limit: usize,
    ) -> Result<Vec<PastTicket>, ServiceError> {
        let found = self.recent_ends(key, prefix, limit).await.map_err(ServiceError::of)?;
        Ok(found.into_iter().map(|ended| ended.past).collect())
    }

    /// The duration of the longest current hold and of the longest current wait, except below the permanent prefixes.
    /// Zero if there is none.
    #[must_use]
    pub fn longest_hold_and_wait(&self) -> (Duration, Duration) {
        let all = self.census(1, |_| 0).pop().unwrap_or_default();
        (all.oldest_hold, all.oldest_wait)
    }
}
