//! Revoke deadlines, by which an operator requires a holder to release its lock (rule T9 of `ticketlock-core`).

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::ForceReply;
use ticketlock_core::output::PendingRevoke;
use ticketlock_core::record::Revoke;
use ticketlock_core::types::{Time, Token};

use super::Service;
use super::shard::Priority;
use crate::status::ApiError;
use crate::system::clock::unix_time;

const RETRY_DELAY: Duration = Duration::from_millis(500);

impl Service {
    /// Asks a holder to release its lock, and persists the deadline.
    pub(crate) async fn request_revoke(
        &self,
        key: &str,
        token: Token,
        by: Arc<str>,
        message: Arc<str>,
        within: Duration,
    ) -> Result<ForceReply, ApiError> {
        let revoke = Revoke {
            token,
            by,
            message,
            within,
            unix_time: unix_time(),
        };
        let shard = self.shards.for_key(key);
        let requested = shard.change_and_wait(|rules, now, steps| {
            // Order: notify under the shard's mutex, so that the `enforce_revokes` task can read the shard only after
            // this step, and wakes up even if the caller has stopped waiting.
            self.shards.context.revoke_added.notify_one();
            rules.request_revoke(key, revoke, now, steps)
        });
        requested.await
    }

    /// Revokes a hold whose deadline has passed, unless the hold has already ended.
    pub(crate) async fn end_revoked_hold(&self, due: &PendingRevoke) -> Result<ForceReply, ApiError> {
        let shard = self.shards.for_key(&due.key);
        let ended = shard.change_and_wait(|rules, now, steps| rules.enforce_revoke(due, now, steps));
        ended.await
    }

    /// Returns the revoke requests for a key whose holders have not released the lock yet.
    pub(crate) async fn pending_revokes(&self, key: &str) -> Result<Vec<PendingRevoke>, ApiError> {
        self.read(key, Priority::Normal, |rules, _| {
            let of_key = rules.pending_revokes().filter(|pending| *pending.key == *key);
            of_key.cloned().collect()
        })
        .await
    }

    /// Spawns the task that calls `end_hold` at each revoke deadline, and retries until it returns true.
    pub(crate) fn enforce_revokes<F>(&self, end_hold: impl Fn(PendingRevoke) -> F + Send + Sync + 'static)
    where
        F: Future<Output = bool> + Send,
    {
        let shards = Arc::clone(&self.shards);
        self.shards.context.spawn(async move {
            let context = &shards.context;
            let mut closed = context.closed.subscribe();
            loop {
                let mut due = Vec::new();
                let mut next = Time::NEVER;
                for shard in shards.iter() {
                    let deadline = shard.find_due_revokes(&mut due);
                    next = next.min(deadline);
                }

                let attempts: Vec<F> = due.into_iter().map(&end_hold).collect();
                let have_ended = futures_util::future::join_all(attempts).await;
                if have_ended.contains(&false) {
                    next = next.min(context.clock.now().after(RETRY_DELAY));
                }

                tokio::select! {
                    biased;
                    _ = closed.wait_for(|closed| *closed) => return,
                    _ = context.clock.run_until(next, context.revoke_added.notified()) => {}
                }
            }
        });
    }
}
