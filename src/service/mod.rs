//! The service layer, which routes each command to its key's shard and delivers events to client streams. It does not
//! depend on gRPC.
//!
//! | Topic | Module |
//! |---|---|
//! | applying, committing and answering a command | `shard/` |
//! | client streams and their events | `streams/` |
//! | manual locks and revoke deadlines | `manual`, `revokes` |
//! | freezes, pools, promotions and run corrections | `control/` |
//! | sorted listings for the web UI | `browse.rs`, `prefix_set` |
//! | metrics on current holders and waiters | `census` |
//! | lock and job history | `history`, `jobs` |
//! | moving a prefix to another keyspace partition | `partition` |
//! | pausing grants after possible data loss | `pause` |
//! | health warnings | `warnings` |
//! | graceful shutdown | `shutdown` |
//! | standby mode | `standby` |
//! | the status of all servers of a store | `servers` |
//!
//! Shared state lives in `context/`. Mutexes and channels come from [`crate::sync`]. Dependencies point one way, from
//! `streams` to `shard` to `context`.
//!
//! Lock order: first a shard, then an event queue or a watcher. A thread never locks two shards at once, and never
//! waits for I/O or a client while holding a mutex.

pub(crate) mod browse;
pub(crate) mod census;
mod context;
pub(crate) mod control;
mod history;
mod job_ids;
mod jobs;
pub(crate) mod manual;
mod partition;
mod pause;
pub(crate) mod prefix_set;
mod revokes;
mod servers;
mod shard;
mod shutdown;
mod standby;
mod streams;
pub(crate) mod warnings;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use futures_util::future::join_all;
use ticketlock_core::command::{ForceReply, LockRequest, Removal, Renew, Reply, TryReply, Unlock, UnlockReply};
use ticketlock_core::control::Notice;
use ticketlock_core::output::{KeyView, PendingRevoke, TokenView};
use ticketlock_core::shard::Totals;
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{TicketId, Time, Token};
use ticketlock_core::{Command, Shard};

use crate::config::ServerConfig;
use crate::config::limits::Limits;
use crate::status::ApiError;
use crate::store::{Role, Store, StoreError, Successor};
use crate::sync::{Notify, oneshot};

pub use crate::system::clock::{Clock, unix_seconds};
pub use crate::system::random::IdSource;

pub use context::observer::{NoObserver, Observer};
pub(crate) use history::{History, HistoryEvent, HistoryFilter, Recorded};
pub(crate) use shard::{Cycle, WaitChain};
pub use shard::{HeartbeatResult, StreamItem, WatchEvent, WatchKind};
pub use streams::{DetachProbe, LockStream, LockUpdate, Session, WatchStream};

use context::Context;
use shard::{Priority, ShardRunner, Shards};
use streams::Sessions;

/// A handle to the running service, which runs until [`Service::shutdown`]. Clones refer to the same service.
#[derive(Clone)]
pub struct Service {
    shards: Arc<Shards>,
    sessions: Arc<Sessions>,
    /// A random ID that changes each time the server starts.
    boot_id: [u8; 16],
    /// Notified when an operator requests a shutdown.
    drain_requested: Arc<Notify>,
}

/// The result of a successful renewal.
#[derive(Debug, PartialEq, Eq)]
pub struct RenewedLease {
    pub left: Duration,
    /// Set if an operator has asked the holder to release the lock (T9).
    pub revoke: Option<PendingRevoke>,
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
    ) -> Result<Self, StoreError> {
        let boot_id = ids.draw_id();
        let context = Arc::new(Context::new(store, config, clock, ids, observer));
        let shards = Arc::new(Shards::new(Arc::clone(&context)));

        if context.is_shared {
            for shard in shards.iter() {
                // The task opens the shard once this server becomes active.
                context.spawn(Arc::clone(shard).reopen(0));
            }
        } else {
            // Acquire the shards concurrently, so that they share an fsync.
            let results = join_all(shards.iter().map(ShardRunner::open_at_start)).await;
            for (shard, result) in shards.iter().zip(results) {
                if let Err(error) = result {
                    context.observer.store_failed(shard.number, &error);
                    context.closed.send_replace(true);
                    return Err(error);
                }
            }
        }

        for shard in shards.iter() {
            context.spawn(Arc::clone(shard).run_timer());
        }
        let sessions = Arc::new(Sessions::new(Arc::clone(&shards)));
        if let Some(role) = context.store.info().role() {
            context.spawn(standby::follow_role(Arc::clone(&shards), Arc::clone(&sessions), role));
        }
        if context.store.info().is_persistent {
            context.spawn(standby::send_heartbeats(Arc::clone(&shards)));
        }

        let service = Self {
            sessions,
            shards,
            boot_id,
            drain_requested: Arc::default(),
        };
        context.spawn(service.clone().keep_freezes_in_sync());
        context.spawn(service.clone().follow_pause());
        context.spawn(service.clone().limit_job_history());
        if let Some(role) = context.store.info().role() {
            context.spawn(service.clone().follow_rollbacks(role));
        }
        if let Some(failover) = &context.failover {
            context.spawn(service.clone().follow_takeovers(failover.watch_takeover_near()));
        }
        if let Some(roster) = &context.store.info().roster {
            context.spawn(service.clone().follow_roster(Arc::clone(roster)));
        }
        if context.store.info().partition().is_some() {
            context.spawn(service.clone().follow_definitions());
            context.spawn(service.clone().follow_assignment());
            context.spawn(service.clone().follow_run_transfers());
        }
        Ok(service)
    }

    /// Requests a lock, or attaches to an earlier request with the same request ID. Dropping this future or the
    /// returned stream closes the stream and triggers the `on_disconnect` policy.
    pub async fn lock(&self, request: LockRequest, probe: DetachProbe) -> Result<LockStream, ApiError> {
        LockStream::open(&self.sessions, request, probe).await
    }

    /// Opens a new session with no locks.
    #[must_use]
    pub fn session(&self, probe: DetachProbe) -> Session {
        Session::open(&self.sessions, probe)
    }

    /// Acquires the lock if it is immediately available. Otherwise, the reply says what blocks the request, such as the
    /// current holder.
    pub async fn try_lock(&self, mut request: LockRequest) -> Result<TryReply, ApiError> {
        request.stream = None;
        let shard = self.shards.for_key(&request.spec.key);
        match shard.call_and_wait(Command::TryLock(request)).await? {
            Reply::TryLock(reply) => reply.map_err(ApiError::Command),
            _ => Err(ApiError::Bug),
        }
    }

    /// Unlocks a key or cancels a waiting request.
    pub async fn unlock(&self, unlock: Unlock) -> Result<UnlockReply, ApiError> {
        let shard = self.shards.for_key(&unlock.key);
        match shard.call_and_wait(Command::Unlock(unlock)).await? {
            Reply::Unlock(reply) => reply.map_err(ApiError::Command),
            _ => Err(ApiError::Bug),
        }
    }

    /// Renews a batch of leases. Returns the new lease for each item, in order, or `None` if the lock is not held.
    /// Every item is attempted. If any fails, the whole call returns that error, since the batch is safe to retry.
    pub async fn renew_leases(&self, renewals: Vec<Renew>) -> Result<Vec<Option<RenewedLease>>, ApiError> {
        let mut replies = Vec::with_capacity(renewals.len());
        for renew in renewals {
            let (sender, reply) = oneshot::channel();
            let shard = self.shards.for_key(&renew.key);
            let revoke = shard.peek(|rules| rules.pending_revoke(renew.token).cloned());
            // If the shard is not open, the renewal reports that.
            let revoke = revoke.unwrap_or_default();

            // After a restore, the journal may contain locks on keys that another partition can grant. Never renew
            // those.
            if let Some(partition) = self.store().info().partition()
                && !partition.known().assignment.owns(partition.name(), &renew.key)
            {
                let not_held = self.require_active().map(|()| Reply::Renew(None));
                drop(sender.send(not_held));
            } else if revoke.is_some() {
                // Avoid the fast path, whose reply could expose the request before it is committed (G1).
                shard.call(Command::Renew(renew), |result| drop(sender.send(result)));
            } else {
                shard.renew(renew, |result| drop(sender.send(result)));
            }
            replies.push((reply, revoke));
        }

        let mut leases = Vec::with_capacity(replies.len());
        for (reply, revoke) in replies {
            match reply.await.unwrap_or(Err(ApiError::StoreUnavailable))? {
                Reply::Renew(left) => leases.push(left.map(|left| RenewedLease { left, revoke })),
                _ => return Err(ApiError::Bug),
            }
        }
        Ok(leases)
    }

    /// Revokes the hold with `token` on behalf of an operator, or clears the lock delay that the hold left behind.
    pub async fn revoke_hold(
        &self,
        key: Arc<str>,
        token: Token,
        by: Arc<str>,
        message: Arc<str>,
    ) -> Result<ForceReply, ApiError> {
        let command = Command::ForceUnlock {
            key: Arc::clone(&key),
            token,
            by,
            message,
        };
        match self.shards.for_key(&key).call_and_wait(command).await? {
            Reply::ForceUnlock(reply) => Ok(reply),
            _ => Err(ApiError::Bug),
        }
    }

    /// Removes a ticket from its queue on behalf of an operator. Returns the ticket's owner, or `None` if the ticket is
    /// not waiting.
    pub(crate) async fn remove_ticket(
        &self,
        key: Arc<str>,
        ticket: TicketId,
        by: Arc<str>,
        message: Arc<str>,
    ) -> Result<Option<Arc<str>>, ApiError> {
        let command = Command::CancelTicket {
            key: Arc::clone(&key),
            ticket,
            by: Removal::Operator(Notice::new(by, message)),
        };
        match self.shards.for_key(&key).call_and_wait(command).await? {
            Reply::CancelTicket(owner) => Ok(owner),
            _ => Err(ApiError::Bug),
        }
    }

    /// Returns the state of a key, with at most `waiters_limit` waiters. If `caller` is set, the result also says
    /// whether that owner holds the key.
    pub async fn read_key(&self, key: &str, waiters_limit: usize, caller: Option<&str>) -> Result<KeyView, ApiError> {
        let context = &self.shards.context;
        let read = |rules: &Shard, now| context.read_key(rules, key, waiters_limit, caller, now);
        self.read(key, Priority::Normal, read).await
    }

    /// Returns the state of a fencing token of a key.
    pub async fn read_token(&self, key: &str, token: Token) -> Result<TokenView, ApiError> {
        let read = self.read(key, Priority::High, |rules, now| {
            if rules.is_token_in_doubt(key, token) {
                return Err(ApiError::LockInDoubt);
            }
            Ok(rules.check_token(key, token, now))
        });
        read.await?
    }

    /// Returns the owner of the hold with this token, even if the hold is in doubt or uncommitted. The result only
    /// shows who may use the token, not that the lock is still held (S3). This does not wait for a commit, because a
    /// renewal must not wait for the store (T10).
    pub(crate) fn owner_of_token(&self, key: &str, token: Token) -> Result<Option<Arc<str>>, ApiError> {
        let now = self.shards.context.clock.now();
        let view = self
            .shards
            .for_key(key)
            .peek(|rules| rules.check_token(key, token, now))?;
        Ok(view.holder.map(|holder| Arc::clone(&holder.spec.owner)))
    }

    /// Calls `read` on the shard that owns `key`, and returns the result once the state that it saw is committed.
    async fn read<T: Send + 'static>(
        &self,
        key: &str,
        priority: Priority,
        read: impl FnOnce(&Shard, Time) -> T,
    ) -> Result<T, ApiError> {
        self.shards.for_key(key).read_and_wait(priority, read).await
    }

    /// Calls `read` with each shard's number and state, then waits for all the shards' commits concurrently.
    pub(crate) async fn read_shards<T: Send + 'static>(
        &self,
        read: impl Fn(u32, &Shard, Time) -> T,
    ) -> Result<Vec<T>, ApiError> {
        let mut replies = Vec::new();
        for shard in self.shards.iter() {
            let (sender, reply) = oneshot::channel();
            shard.read_for_client(
                Priority::High,
                |rules, now| read(shard.number, rules, now),
                |result| drop(sender.send(result)),
            );
            replies.push(reply);
            // Yield between shards, so that this read does not hold up other clients.
            tokio::task::yield_now().await;
        }
        let mut values = Vec::new();
        for reply in replies {
            values.push(reply.await.unwrap_or(Err(ApiError::StoreUnavailable))?);
        }
        Ok(values)
    }

    /// Throttles reads: call it after reading `count` keys, holders and waiters. Sleeps if such reads are using too
    /// much of the server's time.
    pub(crate) async fn pace_reads(&self, count: usize) {
        self.shards.context.pace_reads(count).await;
    }

    /// Returns up to `limit` keys that start with `prefix` and sort after `after`, in byte order across all shards.
    /// Each key has at most `waiters_limit` waiters. The shards are read sequentially, so the page is not a consistent
    /// snapshot.
    pub async fn list_keys(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
        waiters_limit: usize,
    ) -> Result<Vec<KeyView>, ApiError> {
        let query = shard::ListQuery {
            prefix,
            after,
            limit,
            waiters_limit,
        };
        shard::list(&self.shards, &query).await
    }

    /// Returns up to `limit` keys under `prefix` with the most waiters, longest queue first.
    pub(crate) async fn longest_queues(&self, prefix: &str, limit: usize) -> Result<Vec<Arc<str>>, ApiError> {
        shard::most_contended(&self.shards, prefix, limit).await
    }

    /// Returns the wait chain that explains why a request for `key` has to wait. Omits keys that the client may not
    /// see.
    pub(crate) async fn explain(&self, key: &str, is_visible: impl Fn(&str) -> bool) -> Result<WaitChain, ApiError> {
        shard::explain(&self.shards, key, is_visible).await
    }

    /// Returns deadlocks as cycles of keys, in which a holder of each key waits for the next key. No key appears in two
    /// cycles.
    pub(crate) async fn deadlocks(&self) -> Result<Vec<Cycle>, ApiError> {
        shard::deadlocks(&self.shards).await
    }

    /// Returns the age of the oldest deadlock, or zero if there is none. Counts only cycles whose requests declare
    /// their enclosing locks, not guessed ones.
    pub(crate) fn oldest_deadlock(&self) -> Duration {
        shard::oldest_deadlock(&self.shards, self.clock().now())
    }

    /// Watches the keys under `prefix`. For each shard, the stream yields a snapshot followed by changes.
    pub fn open_watch(&self, prefix: Arc<str>) -> Result<WatchStream, ApiError> {
        self.require_active()?;
        Ok(WatchStream::open(&self.shards, prefix))
    }

    /// Shuts the service down gracefully, taking at most `within`. Rejects new lock requests, notifies all open
    /// streams, and immediately closes the streams of waiters. Holders can unlock until shortly before the deadline, or
    /// only briefly if the store is persistent, because the next server keeps their locks.
    pub async fn shutdown(&self, within: Duration) {
        shutdown::shutdown(&self.shards, &self.sessions, within).await;
    }

    /// Requests a shutdown, and waits until the server has stopped. The task that runs the server must await
    /// [`Service::drain_requested`] and then call [`Service::shutdown`].
    pub async fn drain(&self) {
        self.drain_requested.notify_one();
        shutdown::until_closed(&self.shards).await;
    }

    /// Like [`Service::drain`], but if this is the active server of a shared store, also waits a few seconds for
    /// another server to take over.
    pub(crate) async fn drain_to_successor(&self) -> Successor {
        let requested_at = self.clock().now();
        let failover = self.failover().filter(|_| self.role() == Some(Role::Active));
        let successor = failover.map(|failover| failover.watch_successor());
        self.drain().await;
        match successor {
            Some(successor) => shutdown::wait_for_successor(&self.shards, successor, requested_at).await,
            None => Successor::Unknown,
        }
    }

    /// Keeps current and future drains from waiting for another server, because a signal has asked this one to stop.
    pub(crate) fn note_stop_signal(&self) {
        self.shards.context.is_signalled.send_replace(true);
    }

    /// Waits until [`Service::drain`] is called.
    pub async fn drain_requested(&self) {
        self.drain_requested.notified().await;
    }

    /// True if the server is shutting down.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.shards.context.is_draining()
    }

    /// Checks whether the server is ready to serve all shards. The error lists the reasons why it is not.
    pub fn ready(&self) -> Result<(), Vec<String>> {
        let mut reasons = Vec::new();
        if self.is_draining() {
            reasons.push(ApiError::Draining.to_string());
        }
        if self.store().status().is_full {
            reasons.push(ApiError::StoreFull.to_string());
        }
        if let Some(Role::Standby { active_address }) = self.role() {
            let mut reasons = vec![ApiError::not_active(active_address).to_string()];
            if let Some(problem) = self.store().status().problem {
                reasons.push(problem);
            }
            return Err(reasons);
        }
        for shard in self.shards.iter() {
            if let Some(problem) = shard.problem() {
                reasons.push(format!("shard {}: {problem}", shard.number));
            }
        }
        if reasons.is_empty() { Ok(()) } else { Err(reasons) }
    }

    /// Returns the role of this server, or `None` if its store is not shared.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.store().info().role().map(|role| role.borrow().clone())
    }

    /// Returns the active server's address (empty if unknown) if this server is rejecting calls as a standby. That
    /// includes the time after a takeover, because each shard keeps rejecting calls until it is open.
    pub(crate) fn active_server_if_standby(&self) -> Option<Arc<str>> {
        match self.role()? {
            Role::Standby { active_address } => Some(active_address),
            Role::Active => {
                let mut problems = self.shards.iter().filter_map(|shard| shard.problem());
                let is_taking_over = problems.any(|problem| matches!(problem, ApiError::NotActive { .. }));
                is_taking_over.then(|| "".into())
            }
        }
    }

    /// Returns the time since this server became active, or `None` if it is a standby.
    #[must_use]
    pub fn active_for(&self) -> Option<Duration> {
        let context = &self.shards.context;
        let since = *context.active_since.lock();
        since.map(|since| context.clock.now().since(since))
    }

    /// Returns an error if this server is shutting down, or is a standby.
    pub fn require_active(&self) -> Result<(), ApiError> {
        match self.role() {
            _ if self.is_draining() => Err(ApiError::Draining),
            Some(Role::Standby { active_address }) => Err(self.shards.context.standby_error(active_address)),
            _ => Ok(()),
        }
    }

    /// The random ID that was assigned when the store was created.
    #[must_use]
    pub fn store_id(&self) -> [u8; 16] {
        self.store().info().id
    }

    #[must_use]
    pub fn store(&self) -> &dyn Store {
        &*self.shards.context.store
    }

    /// A random ID that changes each time the server starts.
    #[must_use]
    pub fn boot_id(&self) -> [u8; 16] {
        self.boot_id
    }

    /// Returns the current limits.
    #[must_use]
    pub fn limits(&self) -> Guard<Arc<Limits>> {
        self.shards.context.limits.load()
    }

    /// Replaces the limits. Changes to those in [`Limits::FIXED`] do not take effect.
    pub fn set_limits(&self, limits: Limits) {
        self.shards.context.limits.store(Arc::new(limits));
    }

    #[must_use]
    pub fn config(&self) -> &ServerConfig {
        &self.shards.context.config
    }

    #[must_use]
    pub fn clock(&self) -> Clock {
        self.shards.context.clock
    }

    #[must_use]
    pub fn shards(&self) -> ShardCount {
        self.shards.count()
    }

    /// The key, holder and waiter counts of each shard, in shard order. An unavailable shard counts as empty.
    #[must_use]
    pub fn totals(&self) -> Vec<Totals> {
        self.shards.iter().map(|shard| shard.totals()).collect()
    }

    /// The number of open lock streams.
    #[must_use]
    pub fn live_streams(&self) -> usize {
        self.shards.iter().map(|shard| shard.live_streams()).sum()
    }
}
