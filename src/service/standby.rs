//! Makes the service follow the server's role, active or standby, when several servers share a store.
//!
//! On a standby, all shards are suspended and reply with the active server's address. They reopen when this server
//! takes over. Shortly before that, the service asks the API to hold new calls instead of redirecting them.

use std::sync::Arc;
use std::time::Duration;

use super::Service;
use super::shard::Shards;
use super::streams::Sessions;
use crate::store::{Failover, Role};
use crate::sync::watch;

/// How often the active server sends a liveness heartbeat to the store.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);

impl Service {
    /// Returns the failover state if the store is shared.
    pub(crate) fn failover(&self) -> Option<&Failover> {
        self.shards.context.failover.as_deref()
    }

    /// Records a client's call, so that no standby replaces this server for lack of clients.
    pub(crate) fn note_client(&self) {
        self.shards.context.note_client();
    }

    /// Returns true if this server is about to become active, so that new calls should wait for that.
    pub(crate) fn is_holding_calls(&self) -> bool {
        *self.shards.context.holds_calls.borrow()
    }

    /// Waits at most `limit` until this server serves requests, or no longer expects to.
    pub(crate) async fn hold_call(&self, limit: Duration) {
        let mut holds_calls = self.shards.context.holds_calls.subscribe();
        // This cannot fail, because the service owns the sender.
        let released = async { drop(holds_calls.wait_for(|holds| !holds).await) };
        self.clock().run_until(self.clock().now().after(limit), released).await;
    }

    /// Holds calls from shortly before each takeover until the shards are open.
    pub(super) async fn follow_takeovers(self, mut takeover_near: watch::Receiver<bool>) {
        let context = &self.shards.context;
        while !self.is_draining() {
            // Order: the store changes the role before it ends the takeover, so read them the other way round.
            let is_near = *takeover_near.borrow_and_update();
            let is_opening = self.role() == Some(Role::Active) && self.active_server_if_standby().is_some();
            let holds = is_near || is_opening;
            context
                .holds_calls
                .send_if_modified(|current| std::mem::replace(current, holds) != holds);

            tokio::select! {
                biased;
                () = context.hold_may_end.notified() => {}
                changed = takeover_near.changed() => if changed.is_err() { break },
            }
        }
        context.holds_calls.send_replace(false);
    }
}

/// Watches the server's role. Whenever the server becomes a standby, suspends the shards and ends all streams.
pub(super) async fn follow_role(shards: Arc<Shards>, sessions: Arc<Sessions>, mut role: watch::Receiver<Role>) {
    let mut closed = shards.context.closed.subscribe();
    loop {
        let current = role.borrow_and_update().clone();
        match current {
            Role::Active => {
                let now = shards.context.clock.now();
                *shards.context.active_since.lock() = Some(now);
                shards.context.observer.became_active();
            }
            Role::Standby { active_address } => {
                *shards.context.active_since.lock() = None;
                let error = shards.context.standby_error(active_address);
                for shard in shards.iter() {
                    shard.suspend(&error);
                }
                sessions.for_each(|queue| queue.stop(error.clone().with_unknown_outcome()));
            }
        }

        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return,
            changed = role.changed() => if changed.is_err() { return },
        }
    }
}

/// Sends heartbeats to the store for as long as all shards are responsive. If a shard is stuck, the heartbeats stop, so
/// that the journal can become idle and a standby can take over.
pub(super) async fn send_heartbeats(shards: Arc<Shards>) {
    let context = &shards.context;
    while !context.is_closed() {
        for shard in shards.iter() {
            shard.check_responsive();
        }
        context.store.heartbeat();
        context.clock.sleep(HEARTBEAT_INTERVAL).await;
    }
}
