//! Tracks the current holders of one key, across outages.
//!
//! A watch signals that the key has changed, and a `GetLock` read then fetches its holders. Watch events alone are not
//! enough: they omit semaphore slots, and a handoff consists of two events, between which the key would appear to have
//! no holder.
//!
//! The key is also polled while nothing changes. Polling detects three problems that do not terminate a watch: an
//! unresponsive server, an unavailable shard, and a key that has moved to another partition without the rest of its
//! prefix.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ticketlock_proto::v1;
use ticketlock_proto::v1::lock_service_client::LockServiceClient;
use tokio::sync::watch::{Receiver, Sender, channel};
use tokio::time::{sleep, timeout};

use crate::calls::watch::Watch;
use crate::client::Client;
use crate::client::state::{ClientState, answer_within};
use crate::net::channel::Channel;
use crate::platform::random_fraction;
use crate::types::key_state::Holder;
use crate::types::watch_events::{LockEventKind, WatchChange};
use crate::{Error, convert};

/// The interval between reads: the minimum for a key that changes constantly, and the maximum for an idle key.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(10);
const READ_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// If a read takes longer than this, the holders are marked as unconfirmed until it completes.
const UNCONFIRMED_AFTER: Duration = Duration::from_secs(2);
/// The bounds of the exponential backoff before the watch is reopened.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

impl Client {
    /// Returns a live view of the holders of `key`, for example to forward requests to the current
    /// [leader](crate::LockBuilder::lead).
    ///
    /// The server pushes changes. This requires the `inspect` permission, which credentials created with `ticketlock
    /// invite` always have for their keys.
    ///
    /// The call returns immediately, even during an outage. The [`Follower`] detects an unresponsive server within 5 s
    /// and reconnects after restarts and failovers. With
    /// [`follow_partitions`](crate::ClientBuilder::follow_partitions), it also reconnects if the key moves to another
    /// keyspace partition. While disconnected, it keeps the last known holders and marks them as unconfirmed.
    ///
    /// Even a confirmed view can be stale. Protect writes with a [fencing token](crate::Guard::fencing_token).
    ///
    /// ```no_run
    /// # async fn f(client: ticketlock_client::Client) -> Result<(), ticketlock_client::Error> {
    /// // The candidates call `client.lock("jobs/leader/mailer").metadata("url", own_url).lead(work)`.
    /// let mut follower = client.follow("jobs/leader/mailer");
    ///
    /// // In a request handler:
    /// if let Some(leader) = follower.latest()?.holders.first() {
    ///     println!("forward to {:?}", leader.metadata.get("url"));
    /// }
    ///
    /// // In a task:
    /// loop {
    ///     let known = follower.changed().await?;
    ///     println!("{} holders, confirmed: {}", known.holders.len(), known.is_confirmed);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn follow(&self, key: impl Into<String>) -> Follower {
        let (sender, known) = channel(Ok(KnownHolders::default()));
        let task = FollowerTask {
            client: Arc::clone(&self.inner),
            key: key.into(),
            known: sender,
            was_answered: AtomicBool::new(false),
        };
        self.inner.background.spawn(task.run());
        Follower { known }
    }
}

/// A live view of one key's holders, created by [`Client::follow`]. Clones share one stream, which closes when the last
/// clone is dropped.
#[derive(Clone, Debug)]
pub struct Follower {
    known: Receiver<Result<KnownHolders, Error>>,
}

/// The last known holders of a key, as seen by a [`Follower`].
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct KnownHolders {
    /// The holders in the latest server response, ordered by fencing token. Empty until the first response.
    ///
    /// Durations are as of that response. A crashed holder stays listed until it loses the lock, with
    /// [`connected`](Holder::connected) set to false.
    pub holders: Vec<Holder>,
    /// Whether the view is in sync with the server. False before the first response and whenever updates may have been
    /// missed, such as during an outage.
    ///
    /// Even when this is false, it is worth contacting the last known holder, because leaders keep running through a
    /// server restart.
    pub is_confirmed: bool,
}

impl Follower {
    /// Returns the cached holders without contacting the server.
    ///
    /// # Errors
    /// Fails only on a non-retryable error, such as an invalid key, a missing permission or a closed client. The
    /// follower then stops permanently. An outage is not an error.
    pub fn latest(&self) -> Result<KnownHolders, Error> {
        // Order: check whether the task has exited before reading the value. A failing task stores its error before it
        // exits, so the error cannot be missed.
        let has_ended = self.known.has_changed().is_err();
        let known = self.known.borrow().clone()?;
        if has_ended { Err(Error::Closed) } else { Ok(known) }
    }

    /// Waits until the set of holders or `is_confirmed` has changed since the previous call, and returns the new view.
    ///
    /// The first call waits for the first server response. Several changes may be coalesced into one. A clone starts
    /// from the last change that its original saw. This method is cancel-safe.
    ///
    /// # Errors
    /// The same errors as [`latest`](Self::latest).
    pub async fn changed(&mut self) -> Result<KnownHolders, Error> {
        match self.known.changed().await {
            Ok(()) => self.known.borrow_and_update().clone(),
            Err(_) => self.latest(),
        }
    }
}

/// The background task that updates a `Follower` and its clones. Runs on the client's own runtime.
struct FollowerTask {
    client: Arc<ClientState>,
    key: String,
    known: Sender<Result<KnownHolders, Error>>,
    /// True if a read has succeeded since the last retry.
    was_answered: AtomicBool,
}

impl FollowerTask {
    async fn run(self) {
        let error = tokio::select! {
            biased;
            () = self.known.closed() => return,
            () = self.client.closing.raised() => Error::Closed,
            error = self.follow_with_retries() => error,
        };
        self.known.send_modify(|known| *known = Err(error));
    }

    /// Follows the key, retrying with backoff. Returns only on a non-retryable error.
    async fn follow_with_retries(&self) -> Error {
        let mut backoff = BACKOFF_MIN;
        loop {
            let attempt = self.client.in_partition(&self.key, |client| self.follow_once(client));
            let Err(error) = attempt.await;

            // While the key is moving to another partition, that partition's servers may not be known yet.
            let is_moving = self.client.routes.is_some() && error.reason() == "WRONG_PARTITION";
            if self.was_answered.swap(false, Ordering::Relaxed) {
                // After a successful read, retry once even if the error is non-retryable, because the stream may have
                // been opened with an access token that has since been replaced.
                backoff = BACKOFF_MIN;
            } else if !error.is_retryable() && !is_moving {
                return error;
            }
            if backoff == BACKOFF_MIN {
                let key = self.key.clone();
                let error = error.clone();
                let log = &self.client.transport.log;
                log.write(move || tracing::warn!(key, %error, "failed to follow the leader; retrying"));
            }

            // Add jitter, so that followers do not all reconnect at once.
            let delay = backoff.mul_f64(1.0 - random_fraction(&*self.client.random) / 4.0);
            sleep(delay.max(error.retry_after().unwrap_or_default())).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }

    /// Follows the key over a single watch until an error occurs. `client` is the client for the key's partition.
    async fn follow_once(&self, client: Arc<ClientState>) -> Result<Infallible, Error> {
        let watch = Watch::open(client, self.key.clone()).await?;
        // Read over the watch's own connection. A response on another connection would not show that the watch is
        // alive.
        let connection = watch.connection.channel.clone();
        let (sender, progress) = channel(WatchProgress::default());

        let ended = tokio::select! {
            biased;
            ended = self.receive_events(watch, &sender) => ended,
            ended = self.read_after_changes(connection, progress) => ended,
        };
        self.mark_unconfirmed();
        ended
    }

    async fn receive_events(&self, mut watch: Watch, progress: &Sender<WatchProgress>) -> Result<Infallible, Error> {
        loop {
            let event = watch.next().await.ok_or_else(Error::stream_ended)??;
            progress.send_if_modified(|progress| progress.apply(&self.key, event.shard, &event.change));
            if progress.borrow().is_resyncing() {
                self.mark_unconfirmed();
            }
        }
    }

    async fn read_after_changes(
        &self,
        connection: Channel,
        mut progress: Receiver<WatchProgress>,
    ) -> Result<Infallible, Error> {
        loop {
            let holders = self.read(connection.clone()).await?;
            self.was_answered.store(true, Ordering::Relaxed);
            if !progress.borrow().is_resyncing() {
                self.confirm(holders);
            }

            sleep(READ_INTERVAL_MIN).await;
            let _ = timeout(READ_INTERVAL_MAX, progress.changed()).await;
        }
    }

    async fn read(&self, connection: Channel) -> Result<Vec<Holder>, Error> {
        let request = v1::GetLockRequest {
            key: self.key.clone(),
            waiters_limit: 1,
            ..Default::default()
        };
        let mut service = LockServiceClient::new(connection);
        let mut call = pin!(answer_within(self.client.call_timeout, service.get_lock(request)));

        let answer = match timeout(UNCONFIRMED_AFTER, &mut call).await {
            Ok(answer) => answer?,
            Err(_) => {
                self.mark_unconfirmed();
                call.await?
            }
        };
        Ok(convert::keys::lock_info(answer.lock.unwrap_or_default()).holders)
    }

    fn confirm(&self, holders: Vec<Holder>) {
        let token = |holder: &Holder| holder.fencing_token;
        self.known.send_if_modified(|known| {
            let Ok(known) = known else { return false };
            let has_same_holders = known.holders.iter().map(token).eq(holders.iter().map(token));
            let has_changed = !has_same_holders || !known.is_confirmed;
            known.holders = holders;
            known.is_confirmed = true;
            has_changed
        });
    }

    fn mark_unconfirmed(&self) {
        self.known.send_if_modified(|known| {
            let Ok(known) = known else { return false };
            std::mem::replace(&mut known.is_confirmed, false)
        });
    }
}

/// Tracks which shard owns the key, and whether that shard is resyncing. The watch uses the key as a prefix, so it also
/// delivers events for longer keys and from all other shards.
#[derive(Default)]
struct WatchProgress {
    /// The shard that owns the key. `None` until an event mentions the key, so it could be any shard.
    own_shard: Option<u32>,
    /// The shards that have sent `Resync` but not yet `SnapshotEnd`.
    resyncing: BTreeSet<u32>,
}

impl WatchProgress {
    /// Applies a watch event. Returns true if the holders must be read again.
    fn apply(&mut self, key: &str, shard: u32, change: &WatchChange) -> bool {
        match change {
            WatchChange::Changed(event) if event.key == key => {
                self.own_shard = Some(shard);
                !matches!(event.kind, LockEventKind::Queued | LockEventKind::Left)
            }
            WatchChange::Snapshot(info) if info.key == key => {
                self.own_shard = Some(shard);
                false
            }
            WatchChange::Changed(_) | WatchChange::Snapshot(_) => false,
            WatchChange::Resync => {
                self.resyncing.insert(shard);
                false
            }
            WatchChange::SnapshotEnd => {
                self.resyncing.remove(&shard);
                self.may_have_key(shard)
            }
        }
    }

    fn is_resyncing(&self) -> bool {
        self.resyncing.iter().any(|shard| self.may_have_key(*shard))
    }

    fn may_have_key(&self, shard: u32) -> bool {
        self.own_shard.is_none_or(|own| own == shard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(key: &str) -> WatchChange {
        WatchChange::Snapshot(convert::keys::lock_info(v1::LockInfo {
            key: key.to_owned(),
            ..Default::default()
        }))
    }

    /// Goal: a resync ends only with the same shard's `SnapshotEnd`, and other shards are ignored once the key's shard
    /// is known.
    #[test]
    fn a_resync_lasts_until_the_end_of_its_snapshot() {
        let mut progress = WatchProgress::default();
        for (shard, change, is_resyncing) in [
            (1, WatchChange::Resync, true),
            (2, snapshot("mailer2"), true),
            (2, WatchChange::SnapshotEnd, true),
            (1, snapshot("mailer"), true),
            (1, WatchChange::SnapshotEnd, false),
            (2, WatchChange::Resync, false),
        ] {
            progress.apply("mailer", shard, &change);
            assert_eq!(progress.is_resyncing(), is_resyncing, "shard {shard}: {change:?}");
        }
    }
}
