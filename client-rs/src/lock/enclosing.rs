//! Tracks the locks held by the callbacks that enclose the current task's code. Nested lock requests list their keys,
//! so that the server can detect deadlocks.

use std::sync::Arc;
use std::time::Duration;

use crate::client::state::ClientState;
use crate::lock::guard::Guard;
use crate::lock::options::{ENCLOSING_KEYS_MAX, LockOptions};
use crate::lock::status::StatusReader;
use crate::types::{Mode, SameOwner};

tokio::task_local! {
    static CURRENT: Enclosing;
}

/// A stack of locks, innermost last. None is released until the code that runs under it has finished.
#[derive(Clone, Default)]
pub(crate) struct Enclosing(Vec<EnclosingLock>);

#[derive(Clone)]
struct EnclosingLock {
    client: Arc<ClientState>,
    options: Arc<LockOptions>,
    status: StatusReader,
}

impl Enclosing {
    /// Returns the current task's enclosing locks.
    pub(crate) fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Adds a lock that was requested through `client`.
    pub(crate) fn push(&mut self, client: Arc<ClientState>, guard: &Guard) {
        self.0.push(EnclosingLock {
            client,
            options: Arc::clone(guard.options()),
            status: guard.status().clone(),
        });
    }

    /// Runs the `work` future with `self` as the task's enclosing locks.
    pub(crate) fn around<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Like [`around`](Self::around), for a blocking callback.
    pub(crate) fn around_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Returns true if `request`, sent through `client`, would wait for one of these locks (a self-deadlock).
    pub(crate) fn blocks(&self, request: &LockOptions, client: &ClientState) -> bool {
        let blocks_request = |lock: &EnclosingLock| {
            let is_exclusive = lock.options.mode == Mode::Exclusive || request.mode == Mode::Exclusive;
            let waits = request.same_owner == SameOwner::Wait || lock.client.owner != client.owner;
            lock.options.key == request.key && is_exclusive && waits && lock.is_held_on_server_of(client)
        };
        request.wait != Some(Duration::ZERO) && self.0.iter().any(blocks_request)
    }

    pub(crate) fn warn_of_own_lock(&self, request: &LockOptions, client: &ClientState) {
        if self.blocks(request, client) {
            tracing::warn!(
                key = request.key,
                "this task is waiting for lock {}, which it already holds; use `same_owner(SameOwner::Reenter)` \
                 on the client that holds the lock",
                request.key
            );
        }
    }

    /// Sets a request's `enclosing` option to the locks that are still held on `client`'s server, unless the
    /// application has already set it.
    pub(crate) fn add_to_request(&self, options: &mut Arc<LockOptions>, client: &ClientState) {
        if self.0.is_empty() || options.enclosing.is_some() {
            return;
        }

        let keys = self.held_keys(client);
        // Leave the option unset instead of empty. An empty list tells the server that the task holds no locks, but it
        // may hold one through a guard, which is not tracked here.
        if !keys.is_empty() {
            Arc::make_mut(options).set_enclosing(keys);
        }
    }

    /// Returns the keys of the locks that are still held on `client`'s server, innermost last. Considers only the
    /// innermost `ENCLOSING_KEYS_MAX` locks.
    pub(crate) fn held_keys(&self, client: &ClientState) -> Vec<String> {
        let mut keys = Vec::new();
        for lock in self.0.iter().rev().take(ENCLOSING_KEYS_MAX).rev() {
            if lock.is_held_on_server_of(client) {
                keys.push(lock.options.key.clone());
            }
        }
        keys
    }
}

impl EnclosingLock {
    fn is_held_on_server_of(&self, client: &ClientState) -> bool {
        let status = self.status.read();
        let has_ended = status.is_unlocked || status.lost_reason.is_some();
        // A different client may be connected to a different server, where the same key is an unrelated lock.
        !has_ended && Arc::ptr_eq(&self.client.connections, &client.connections)
    }
}
