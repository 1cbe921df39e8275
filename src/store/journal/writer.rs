//! Group commit: batches the changes of all shards into journal entries, and appends them one at a time.
//!
//! Order: the writer handles each shard's requests in order, and acknowledges a request once its entry is durable. If
//! no commit in an entry requires an fsync, the entry is acknowledged without waiting for one. Its fsync then starts no
//! later than the next heartbeat.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;

use super::capacity::Capacity;
use super::commit_delay::CommitDelay;
use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId, WriterState};
use super::fork::find_fork;
use super::inbox::{Inbox, WriterRequest};
use super::live_records::LiveRecords;
use super::partition::Partition;
use super::rollback::{Rollbacks, log_holders};
use crate::store::types::{AcquiredShard, CommitCallback, Role, StoreError, WakeFn};
use crate::sync::{Ordering, oneshot, thread};
use crate::system::clock::Clock;
use crate::system::random::IdSource;

/// How often the writer checks for free space while the store is full.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before retrying an append whose outcome is unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// After a very slow commit, the writer waits this long for the requests that its replies trigger, such as the renewal
/// after a reconnect. They would otherwise wait for two commits, and their clients would give up on this server.
const FOLLOW_UP_DELAY: Duration = Duration::from_millis(50);
/// How many bytes are written before old entries are deleted. Deletions are batched because deleting a single entry
/// costs almost as much as appending it.
const TRIM_BYTES: usize = 128 * 1024;
/// The active server steps down if it cannot commit an entry for this long. A standby takes over once the journal has
/// been idle for this long.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// Properties of a journal store that depend on the driver or on the server.
#[derive(Clone)]
pub struct JournalOptions {
    /// The name of the store in `--store`.
    pub name: &'static str,
    /// A description for operators of which failures the records survive.
    pub durability: &'static str,
    /// The address at which clients reach this server.
    pub address: String,
    /// Returns the Unix time in seconds, from which the ticket and token counters are seeded.
    pub unix_seconds: fn() -> u64,
    /// True to run the writer on its own thread. Otherwise, it runs as an async task, and the driver must not block.
    pub has_thread: bool,
}

/// Why the writer stopped writing.
pub(super) enum Stop {
    Closed,
    /// The store has failed permanently, and the process must exit.
    Failed(String),
    /// This server must step down, because another server may be active now.
    Inactive {
        reason: String,
        /// True if the database was unresponsive, was full or returned an error, so it is possible that no other server
        /// has taken over.
        had_database_failure: bool,
    },
}

/// A reply that is held back until its entry is committed.
enum PendingReply {
    Commit(CommitCallback),
    Acquire(oneshot::Sender<Result<AcquiredShard, StoreError>>, AcquiredShard),
    EndPause(oneshot::Sender<Result<(), StoreError>>),
}

impl PendingReply {
    /// Reports success. The caller must call the returned wake function after sending all of the entry's replies.
    fn send(self) -> Option<WakeFn> {
        match self {
            Self::Commit(callback) => callback.report_without_wake(Ok(())),
            Self::Acquire(reply, shard) => {
                drop(reply.send(Ok(shard)));
                None
            }
            Self::EndPause(reply) => {
                drop(reply.send(Ok(())));
                None
            }
        }
    }

    fn fail(self, error: StoreError) {
        match self {
            Self::Commit(callback) => callback.report(Err(error)),
            Self::Acquire(reply, _) => drop(reply.send(Err(error))),
            Self::EndPause(reply) => drop(reply.send(Err(error))),
        }
    }
}

/// The outcome of a durable write, from which the writer predicts the next batch.
struct SyncedWrite {
    took: Duration,
    /// The number of commits that the write acknowledged, plus the requests queued behind it.
    concurrency: usize,
}

pub(super) struct JournalWriter<D> {
    pub(super) driver: Arc<D>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) clock: Clock,
    pub(super) ids: IdSource,
    pub(super) unix_seconds: fn() -> u64,
    /// The address at which clients reach this server.
    pub(super) address: String,
    /// See [`JournalOptions::has_thread`]. A writer without its own thread starts no other threads either.
    pub(super) has_thread: bool,
    pub(super) partition: Option<Arc<Partition>>,
    pub(super) newest: EntryHeader,
    pub(super) live: LiveRecords,
    /// The current epoch of each shard. Commits with any other epoch are rejected.
    pub(super) epochs: Vec<u64>,
    /// When a shard was last acquired, or `NEVER` if none has been since the takeover. That shard's leases restarted at
    /// this time, so the next recovery may deduct only the time after it (J7).
    pub(super) serving_since: Time,
    pub(super) active_since: Time,
    /// True if this server last stepped down because the database was unresponsive, was full or returned an error.
    pub(super) had_database_failure: bool,
    /// The last entry that this server committed before a database failure made it step down. While this is set, the
    /// server takes over again without waiting for the journal to be idle. Cleared when it sees another writer's entry.
    pub(super) resumable: Option<EntryId>,
    /// The last entry that showed that a server was active, and when this server wrote or first saw it. Used to log the
    /// length of the outage after a takeover.
    pub(super) last_progress: Option<(EntryId, Time)>,
    /// When the store became full, or `None` if it has space.
    full_since: Option<Time>,
    pub(super) rollbacks: Rollbacks,
    /// The last committed entry. `newest` can be ahead of it, because a retried append counts as committed only after a
    /// follow-up entry (J2).
    last_committed: EntryId,
    /// When the last append succeeded, or when this server became active if that is later.
    appended_at: Time,
    capacity: Capacity,
    commit_delay: CommitDelay,
    /// Bytes written since old entries were last deleted.
    untrimmed_bytes: usize,
    /// True if the current entry must be fsynced before it is acknowledged.
    needs_sync: bool,
    /// False if the newest entry was acknowledged without waiting for an fsync.
    is_synced: bool,
    /// This vector and the two buffers below are reused across entries to avoid allocations.
    pub(super) requests: Vec<WriterRequest>,
    changes: Vec<u8>,
    entry: Vec<u8>,
}

impl<D: JournalDriver> JournalWriter<D> {
    /// Creates a writer that is not active yet. `newest` is the header of the journal's newest entry.
    pub(super) fn new(
        driver: Arc<D>,
        inbox: Arc<Inbox>,
        clock: Clock,
        ids: IdSource,
        options: &JournalOptions,
        newest: EntryHeader,
    ) -> Self {
        Self {
            rollbacks: Rollbacks::new(Arc::clone(&inbox), clock),
            last_committed: newest.id,
            driver,
            inbox,
            clock,
            ids,
            unix_seconds: options.unix_seconds,
            address: options.address.clone(),
            has_thread: options.has_thread,
            partition: None,
            live: LiveRecords::new(&newest),
            newest,
            epochs: Vec::new(),
            serving_since: Time::NEVER,
            active_since: Time::default(),
            had_database_failure: false,
            resumable: None,
            last_progress: None,
            full_since: None,
            appended_at: Time::default(),
            capacity: Capacity::new(),
            commit_delay: CommitDelay::default(),
            untrimmed_bytes: 0,
            needs_sync: true,
            is_synced: true,
            requests: Vec::new(),
            changes: Vec::new(),
            entry: Vec::new(),
        }
    }

    /// Runs until the store is closed or has failed. `is_active` is true if this server has already taken over the
    /// journal.
    pub(super) async fn run(mut self, mut is_active: bool) {
        let stop = loop {
            if !is_active && let Err(stop) = self.become_active().await {
                break stop;
            }
            self.last_committed = self.newest.id;
            self.appended_at = self.clock.now();
            match self.serve().await {
                Stop::Inactive {
                    reason,
                    had_database_failure,
                } => {
                    tracing::warn!(
                        reason,
                        active_for = ?self.clock.now().since(self.active_since),
                        "stepped down to standby; holders keep their locks if a server becomes active before their \
                         leases expire and the database has not lost data"
                    );
                    self.last_progress = Some((self.last_committed, self.appended_at));
                    self.had_database_failure = had_database_failure;
                    self.resumable = had_database_failure.then_some(self.last_committed);
                    self.rollbacks.remember(self.last_committed, &self.live);
                    self.live = LiveRecords::new(&self.newest);
                    is_active = false;
                }
                stop => break stop,
            }
        };

        if let Stop::Failed(reason) = stop {
            self.inbox.fail(format!(
                "the store failed: {reason}; the server cannot commit any more changes and must be restarted"
            ));
        }

        // Order: drop the driver before signalling that the writer has ended, so that the store can be reopened as soon
        // as it is closed.
        let inbox = Arc::clone(&self.inbox);
        drop(self);
        inbox.ended.send_replace(true);
    }

    /// Writes entries while this server is active.
    async fn serve(&mut self) -> Stop {
        // Start with the requests to acquire shards that were queued before this server became active.
        let mut requests = std::mem::take(&mut self.requests);
        let mut was_single_request = false;
        loop {
            let mut is_open = true;
            if requests.is_empty() {
                // Yield so that shards can add more requests to this batch. When all CPUs are busy, that is faster than
                // writing another entry. A lone client has nobody to share an entry with, and would only wait for the
                // time slice of another process.
                if !was_single_request {
                    thread::yield_now();
                }
                let deadline = if self.inbox.is_full() {
                    self.clock.now().after(SPACE_CHECK_INTERVAL)
                } else {
                    Time::NEVER
                };
                is_open = self.inbox.take(&mut requests, &self.clock, deadline).await;
                if self.inbox.is_full() && self.driver.reserve_space() {
                    self.set_full(false);
                }
            }

            // Take requests in order until the entry reaches its size limit. The rest wait for a later entry.
            let mut count = 0;
            let mut bytes = 0;
            for request in &requests {
                if bytes >= self.capacity.entry_bytes {
                    break;
                }
                count += 1;
                bytes += request.bytes();
            }
            let later = requests.split_off(count);
            was_single_request = count == 1;

            let written = self.handle_batch(&mut requests, !is_open).await;
            self.inbox.finish(bytes);
            requests.extend(later);

            match written {
                Err(stop) => {
                    self.inbox.finish(requests.iter().map(WriterRequest::bytes).sum());
                    return stop;
                }
                Ok(_) if !is_open => {
                    self.driver.finish();
                    return Stop::Closed;
                }
                Ok(Some(write)) if requests.is_empty() => self.wait_for_batch(write).await,
                Ok(_) => {}
            }
        }
    }

    /// Writes one entry for `requests`, and then answers the backup requests among them.
    async fn handle_batch(
        &mut self,
        requests: &mut Vec<WriterRequest>,
        is_shutdown: bool,
    ) -> Result<Option<SyncedWrite>, Stop> {
        let is_backup = |request: &mut WriterRequest| matches!(request, WriterRequest::Backup(_));
        let backups: Vec<_> = requests.extract_if(.., is_backup).collect();
        let written = self.write_monitored_entry(requests, is_shutdown).await?;
        self.send_backups(backups).await?;
        Ok(written)
    }

    pub(super) async fn write_heartbeat(&mut self) -> Result<(), Stop> {
        let mut heartbeat = vec![WriterRequest::Heartbeat];
        self.write_monitored_entry(&mut heartbeat, false).await?;
        Ok(())
    }

    /// Gives the clients that were just answered a chance to join the next entry.
    async fn wait_for_batch(&mut self, previous: SyncedWrite) {
        let started = self.clock.now();
        let Some(timeout) = self.commit_delay.timeout(previous.concurrency, previous.took, started) else {
            return;
        };
        let deadline = started.after(timeout);
        self.inbox.wait_for(previous.concurrency, &self.clock, deadline).await;

        let now = self.clock.now();
        if now >= deadline {
            self.commit_delay.back_off(now.since(started), now);
        }
    }

    /// Like [`write_entry`](Self::write_entry), but raises the hanging-commit warning if the write takes too long.
    async fn write_monitored_entry(
        &mut self,
        requests: &mut Vec<WriterRequest>,
        is_shutdown: bool,
    ) -> Result<Option<SyncedWrite>, Stop> {
        self.inbox.write_times.lock().busy_since = Some(self.clock.now());
        let written = self.write_entry(requests, is_shutdown).await;
        self.inbox.write_times.lock().busy_since = None;
        written
    }

    /// Writes one entry for all `requests`, and replies to them once it is committed. Returns `None` if there was
    /// nothing to write, or if the entry was acknowledged without an fsync.
    async fn write_entry(
        &mut self,
        requests: &mut Vec<WriterRequest>,
        is_shutdown: bool,
    ) -> Result<Option<SyncedWrite>, Stop> {
        if let Some(reason) = find_fork(requests, &self.newest) {
            // The caller expects this entry's requests to be consumed, also after an error.
            requests.clear();
            log_holders(&self.live);
            return Err(Stop::Failed(reason));
        }

        // Order: answer history queries before applying this entry's changes. All earlier entries are committed, so the
        // answers contain nothing that could still fail.
        self.answer_history_queries(requests);

        let id = EntryId {
            number: self.newest.id.number + 1,
            ..self.newest.id
        };
        let unix_seconds = (self.unix_seconds)();
        let active_time = self.active_time();
        self.live.start_entry(id.number, unix_seconds, active_time);
        self.changes.clear();

        let has_heartbeat = requests
            .iter()
            .any(|request| matches!(request, WriterRequest::Heartbeat));
        self.needs_sync = is_shutdown;
        if has_heartbeat {
            self.add_heartbeat(active_time);
            self.add_job_list(id.number);
        }
        let mut replies = Vec::with_capacity(requests.len());
        for request in requests.drain(..) {
            self.add(request, id.number, &mut replies);
        }
        if replies.is_empty() && !self.needs_sync {
            self.live.cancel_entry();
            return Ok(None);
        }

        self.live.compact(&mut self.changes);
        let header = EntryHeader {
            id,
            low: self.live.low(),
            is_shutdown,
            active_time,
            unix_seconds,
            ..self.newest.clone()
        };
        self.encode_entry(&header);

        let earlier_low = self.newest.low;
        let bytes = self.entry.len();
        let started = self.clock.now();
        let appended = self.append_and_confirm(header).await;
        let took = self.record_write_time(started);
        if let Err(stop) = appended {
            self.fail_replies(replies);
            return Err(stop);
        }
        self.update_capacity(bytes, took);

        // Order: count before replying, so that no client is counted twice.
        let commits = replies.iter().filter(|reply| matches!(reply, PendingReply::Commit(_)));
        let concurrency = commits.count() + self.inbox.queued();
        self.send_replies(replies);
        self.trim_if_due(earlier_low, id).await;
        if self.driver.is_shared() && took >= FAILOVER_TIMEOUT / 2 {
            self.clock.sleep(FOLLOW_UP_DELAY).await;
        }
        Ok(self.is_synced.then_some(SyncedWrite { took, concurrency }))
    }

    /// Returns the duration of a write that has just succeeded or failed, and records it for the slow-commit warning.
    pub(super) fn record_write_time(&self, started: Time) -> Duration {
        let now = self.clock.now();
        let took = now.since(started);
        self.inbox.write_times.lock().record(took, now);
        took
    }

    /// Removes the history queries from `requests` and answers them.
    fn answer_history_queries(&self, requests: &mut Vec<WriterRequest>) {
        for request in requests.extract_if(.., |request| matches!(request, WriterRequest::History(..))) {
            if let WriterRequest::History(query, reply) = request {
                drop(reply.send(self.live.history(&query)));
            }
        }
    }

    /// Handles a heartbeat request. Sets `needs_sync` if the current entry must be written even without changes.
    fn add_heartbeat(&mut self, active_time: Duration) {
        if self.driver.is_shared() {
            self.needs_sync = true;
            return;
        }

        // This store is not shared, so no standby is watching for entries. An entry without changes is needed only to
        // force an fsync.
        self.driver.set_active_time(active_time);
        if !self.is_synced && !self.driver.sync_in_background() {
            self.needs_sync = true;
        }
    }

    /// Adds the list of monitored jobs to the current entry if the configured list differs from the stored one.
    fn add_job_list(&mut self, number: u64) {
        if let Some(configured) = &*self.inbox.settings.configured_jobs.lock()
            && self.live.jobs.update(configured)
        {
            self.live.jobs.write(number, &mut self.changes);
            self.inbox.settings.stored_jobs.lock().clone_from(&self.live.jobs.times);
            self.needs_sync = true;
        }
    }

    /// Encodes the header and the collected changes into `self.entry`, and records the entry's size.
    fn encode_entry(&mut self, header: &EntryHeader) {
        let partition = partition_name(self.partition.as_ref());
        let access_digest = *self.inbox.settings.access_digest.lock();
        let pause_end = self.rollbacks.next_pause_end(header);
        let state = WriterState {
            // Only a standby reads the digest.
            access_digest: access_digest.filter(|_| self.driver.is_shared()),
            pause_end,
            is_restore_pause: pause_end.is_some() && self.inbox.is_restore_pause.load(Ordering::SeqCst),
        };
        header.encode_with(partition, state, &self.changes, &mut self.entry);
        self.live.finish_entry(self.entry.len());
        self.untrimmed_bytes += self.entry.len();
    }

    /// Steps down after a failed append, and tells the entry's requests that their outcome is unknown.
    fn fail_replies(&self, replies: Vec<PendingReply>) {
        // Change the role first, so that clients do not mistake these errors for the results of their requests.
        self.inbox.set_role(Role::Standby {
            active_address: "".into(),
        });
        for reply in replies {
            reply.fail(StoreError::Unknown("the commit was not acknowledged".to_owned()));
        }
    }

    /// Adjusts the entry size and backlog limits, given that writing `bytes` took `took`.
    fn update_capacity(&mut self, bytes: usize, took: Duration) {
        self.capacity.record(bytes, took);
        self.inbox
            .backlog_max
            .store(self.capacity.backlog_bytes, Ordering::Relaxed);
    }

    /// Sends the replies for a committed entry. If any of them acquires a shard, `serving_since` is reset.
    fn send_replies(&mut self, replies: Vec<PendingReply>) {
        if replies.iter().any(|reply| matches!(reply, PendingReply::Acquire(..))) {
            self.serving_since = self.clock.now();
            // Resetting `serving_since` has moved the active time backward, so update the driver's copy. With the old,
            // higher value, a recovery would deduct too much from the timers that start now.
            self.driver.set_active_time(self.active_time());
        }

        // Order: report all results before waking any receiver, so that receivers can send their events in one batch.
        let wakes: Vec<_> = replies.into_iter().filter_map(PendingReply::send).collect();
        for wake in wakes {
            wake();
        }
    }

    /// Publishes the journal's size, and deletes the entries below `low` if both conditions hold: entry `id` raised
    /// `low` above `earlier_low`, and either [`TRIM_BYTES`] have been written since the last trim or the store is full.
    async fn trim_if_due(&mut self, earlier_low: u64, id: EntryId) {
        let used_bytes = self.live.journal_bytes();
        self.inbox.used_bytes.store(used_bytes, Ordering::Relaxed);

        if self.newest.low > earlier_low && (self.untrimmed_bytes > TRIM_BYTES || self.inbox.is_full()) {
            self.untrimmed_bytes = 0;
            self.driver.trim(self.newest.low, id).await;
        }
    }

    /// Returns the total time for which any server has been active since the store was created.
    fn active_time(&self) -> Duration {
        let start = self.newest.periods.last().map_or(Duration::ZERO, |period| period.0);
        start + self.clock.now().since(self.serving_since)
    }

    /// Adds a request to the current entry, whose number is `number`. If the reply must wait for the entry to be
    /// committed, it is pushed onto `replies`.
    fn add(&mut self, request: WriterRequest, number: u64, replies: &mut Vec<PendingReply>) {
        match request {
            WriterRequest::Commit {
                shard,
                epoch,
                changes,
                needs_sync,
                callback,
            } => {
                let current = self.epochs.get(shard as usize);
                if current != Some(&epoch) {
                    return callback.report(Err(StoreError::Fenced));
                }

                self.live.add(shard, changes, &mut self.changes);
                self.needs_sync |= needs_sync;
                replies.push(PendingReply::Commit(callback));
            }
            WriterRequest::Acquire { shard, reply } => {
                let epoch = self.epochs.get_mut(shard as usize);
                let (Some(epoch), Some(mut records)) = (epoch, self.live.records(shard)) else {
                    let error = StoreError::Unavailable(format!("internal error: shard {shard} does not exist"));
                    return drop(reply.send(Err(error)));
                };

                *epoch = number.max(*epoch + 1);
                records.periods = self.newest.periods.clone();
                let acquired = AcquiredShard { epoch: *epoch, records };
                self.needs_sync = true;
                replies.push(PendingReply::Acquire(reply, acquired));
            }
            WriterRequest::EndDoubt => {
                self.driver.end_doubt();
                self.rollbacks.end_doubt();
                self.needs_sync = true;
            }
            WriterRequest::EndPause { rollbacks, reply } => {
                if rollbacks != self.inbox.rollbacks.load(Ordering::Relaxed) {
                    let error = StoreError::Unavailable(
                        "cannot end the grant pause because the database has just lost more journal entries".to_owned(),
                    );
                    return drop(reply.send(Err(error)));
                }
                self.rollbacks.end_pause();
                self.needs_sync = true;
                replies.push(PendingReply::EndPause(reply));
            }
            WriterRequest::Heartbeat
            | WriterRequest::History(..)
            | WriterRequest::CheckFork(_)
            | WriterRequest::Backup(_) => {}
        }
    }

    /// Starts or stops rejecting new locks for lack of space, and logs the change.
    pub(super) fn set_full(&mut self, is_full: bool) {
        self.inbox.set_full(is_full);
        let now = self.clock.now();
        if is_full && self.full_since.is_none() {
            self.full_since = Some(now);
            tracing::error!(
                cause = self.driver.full_reason(),
                "the store is full; new lock requests are rejected until you free up space"
            );
        } else if !is_full && let Some(since) = self.full_since.take() {
            tracing::info!(duration = ?now.since(since), "the store has free space again; accepting new lock requests");
        }
    }

    /// Stops reporting a full store once another server is writing to it, because only that server can tell. Logs
    /// nothing, because the store may still be too full for new locks.
    pub(super) fn forget_full(&mut self) {
        self.inbox.set_full(false);
        self.full_since = None;
    }

    /// Appends the current entry, followed by an empty entry if the append had to be retried (J2).
    ///
    /// A retry can succeed merely because the first attempt wrote the entry, which does not prove that it is durable:
    /// the database may have restarted before replicating it. Committing the follow-up entry provides that proof.
    async fn append_and_confirm(&mut self, header: EntryHeader) -> Result<(), Stop> {
        let mut was_retried = self.append(header.id).await?;
        self.newest = header;
        while was_retried {
            let mut next = self.newest.clone();
            next.id.number += 1;
            let partition = partition_name(self.partition.as_ref());
            let state = WriterState::default();
            next.encode_with(partition, state, &[], &mut self.entry);
            self.live
                .start_entry(next.id.number, next.unix_seconds, next.active_time);
            self.live.finish_entry(self.entry.len());
            was_retried = self.append(next.id).await?;
            self.newest = next;
        }
        self.last_committed = self.newest.id;
        self.live.note_grants_committed();
        self.rollbacks.on_entry_committed();
        Ok(())
    }

    /// Appends the current entry, retrying while the outcome is unknown. Returns true if such a retry was needed.
    async fn append(&mut self, id: EntryId) -> Result<bool, Stop> {
        let deadline = if self.driver.is_shared() {
            self.appended_at.after(FAILOVER_TIMEOUT)
        } else {
            Time::NEVER
        };

        let mut was_retried = false;
        loop {
            let mut appended = Err(DriverError::Unknown(
                "the database did not acknowledge a commit in time: its storage is too slow, it is unreachable, or \
                 this server stalled"
                    .to_owned(),
            ));
            let append = async {
                appended = if self.needs_sync {
                    self.driver.append(id, &self.entry, self.newest.id).await
                } else {
                    self.driver.append_unsynced(id, &self.entry, self.newest.id).await
                };
            };
            self.clock.run_until(deadline, append).await;

            let is_full = appended == Err(DriverError::Full) || !self.driver.has_reserve();
            if is_full {
                self.set_full(true);
            }

            match appended {
                Ok(()) => break,
                Err(DriverError::Full) if self.clock.now().after(SPACE_CHECK_INTERVAL) < deadline => {
                    self.clock.sleep(SPACE_CHECK_INTERVAL).await;
                }
                Err(DriverError::Full) => {
                    // Wait out the deadline, because the driver may be freeing space that the next takeover attempt can
                    // use.
                    self.clock.sleep_until(deadline).await;
                    self.report_full_database();
                    return Err(Stop::Inactive {
                        reason: self.driver.full_reason().to_owned(),
                        had_database_failure: true,
                    });
                }
                Err(DriverError::Unknown(_)) if self.clock.now() < deadline => {
                    was_retried = true;
                    self.inbox.repeated_writes.fetch_add(1, Ordering::Relaxed);
                    self.clock.sleep(RETRY_INTERVAL).await;
                }
                // This can be a takeover or a rollback. Only reading the journal can tell them apart.
                Err(DriverError::Taken) if self.driver.is_shared() => {
                    return Err(Stop::Inactive {
                        reason: "another server took over, or the database lost this server's latest commits"
                            .to_owned(),
                        had_database_failure: false,
                    });
                }
                Err(error) if self.driver.is_shared() => {
                    return Err(Stop::Inactive {
                        reason: error.to_string(),
                        had_database_failure: true,
                    });
                }
                Err(error) => return Err(Stop::Failed(error.to_string())),
            }
        }

        self.appended_at = self.clock.now();
        self.is_synced = self.needs_sync;
        Ok(was_retried)
    }
}

/// Returns the partition name for an entry's header, or an empty string if the store is not partitioned.
pub(super) fn partition_name(partition: Option<&Arc<Partition>>) -> &str {
    partition.map_or("", |partition| partition.name())
}
