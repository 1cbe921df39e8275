//! The locks within which a task works. Its requests name them, so that the server can recognise a deadlock.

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

/// Locks that are not released until the code within them has ended, the innermost last.
#[derive(Clone, Default)]
pub(crate) struct Enclosing(Vec<EnclosingLock>);

#[derive(Clone)]
struct EnclosingLock {
    client: Arc<ClientState>,
    options: Arc<LockOptions>,
    status: StatusReader,
}

impl Enclosing {
    /// Returns the locks of the current task.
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

    /// Makes these the current locks while `work` runs.
    pub(crate) fn around<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// As [`around`](Self::around), for work that blocks its thread.
    pub(crate) fn around_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// Returns true if a request of `client` would wait for one of these locks.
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

    /// Names those that are still held in a request of `client`, unless the application has named others.
    pub(crate) fn name_in(&self, options: &mut Arc<LockOptions>, client: &ClientState) {
        if self.0.is_empty() || options.enclosing.is_some() {
            return;
        }

        let keys = self.held_keys(client);
        // An empty list would promise that the task holds nothing, although it may have a guard.
        if !keys.is_empty() {
            Arc::make_mut(options).set_enclosing(keys);
        }
    }

    /// Returns the keys of the innermost locks that are still held on the server of `client`.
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
        // Another client may use another server, on which the same key means something else.
        !has_ended && Arc::ptr_eq(&self.client.connections, &client.connections)
    }
}
