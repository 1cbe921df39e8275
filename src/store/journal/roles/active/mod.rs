//! The active role, with group commit: batches the changes of all shards into journal entries, and appends them one at
//! a time.
//!
//! Order: the writer handles each shard's requests in order, and acknowledges a request once its entry is durable. If
//! no commit in an entry requires an fsync, the entry is acknowledged without waiting for one. Its fsync then starts no
//! later than the next heartbeat.

mod append;
mod online_backup;
mod reply;

use std::time::Duration;

use ticketlock_core::types::Time;

use crate::store::journal::commit_delay::{CommitDelay, Delay, FollowUps, expected_queue};
use crate::store::journal::driver::JournalDriver;
use crate::store::journal::entry::{EntryHeader, EntryId, WriterState};
use crate::store::journal::fork::find_fork;
use crate::store::journal::inbox::{Queued, WriterRequest};
use crate::store::journal::live_records::LiveRecords;
use crate::store::journal::promises::log_holders;
use crate::store::journal::rollback::{PauseRecorder, RollbackDetector};
use crate::store::journal::successor::watch_successor;
use crate::store::journal::writer::{FAILOVER_TIMEOUT, LOADING_HEARTBEAT_INTERVAL, Stop, Writer};
use crate::store::types::{AcquiredShard, Role, StoreError};
use crate::sync::{Ordering, thread};
use reply::PendingReply;

/// How often the writer checks for free space while the store is full.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After a very slow commit, the writer waits this long for the requests that its replies trigger, such as the renewal
/// after a reconnect. They would otherwise wait for two commits, and their clients would give up on this server.
const FOLLOW_UP_DELAY: Duration = Duration::from_millis(50);
/// How many bytes are written before old entries are deleted. Deletions are batched because deleting a single entry
/// costs almost as much as appending it.
const TRIM_BYTES: usize = 128 * 1024;
/// Once the shards acquired for one entry of a shared journal have this many records, the other shards wait for the next
/// entry. A starved host could otherwise be copying a large store for longer than the failover timeout.
const COPIED_RECORDS_MAX: usize = 50_000;

/// The writer while this server is active.
pub(in crate::store::journal) struct Active<D> {
    pub(super) writer: Writer<D>,
    newest: EntryHeader,
    live: LiveRecords,
    pause: PauseRecorder,
    active_since: Time,
    /// When a shard was last acquired, or `NEVER` if none has been since the takeover. That shard's leases restarted at
    /// this time, so the next recovery may deduct only the time after it (J7).
    serving_since: Time,
    /// The last committed entry. `newest` can be ahead of it, because a retried append counts as committed only after a
    /// follow-up entry (J2).
    last_committed: EntryId,
    /// When the last append succeeded, or when this server became active if that is later.
    appended_at: Time,
    commit_delay: CommitDelay,
    /// Set from a durable write until the next requests are taken.
    follow_ups: Option<FollowUps>,
    /// Bytes written since old entries were last deleted.
    untrimmed_bytes: usize,
    /// True if the current entry must be fsynced before it is acknowledged.
    needs_sync: bool,
    /// False if the newest entry was acknowledged without waiting for an fsync.
    is_synced: bool,
    /// The requests to acquire shards that were queued before this server became active.
    early_requests: Vec<WriterRequest>,
    /// These two buffers are reused across entries to avoid allocations.
    changes: Vec<u8>,
    entry: Vec<u8>,
}

/// What remains of the active role after a step-down.
pub(super) struct SteppedDown<D> {
    pub(super) writer: Writer<D>,
    /// The header of this server's last entry.
    pub(super) newest: EntryHeader,
    pub(super) term: PreviousTerm,
    pub(super) rollbacks: RollbackDetector,
}

/// The time during which this server was last active.
#[derive(Clone, Copy)]
pub(super) struct PreviousTerm {
    pub(super) began: Time,
    pub(super) last_committed: EntryId,
    pub(super) last_appended_at: Time,
    /// True if the term ended because the database was unresponsive, was full or returned an error.
    pub(super) had_database_failure: bool,
}

impl<D: JournalDriver> Active<D> {
    /// Starts the active role after a takeover. `live` has the records of the journal up to `newest`, which this server
    /// has committed.
    pub(super) fn new(
        writer: Writer<D>,
        newest: EntryHeader,
        live: LiveRecords,
        early_requests: Vec<WriterRequest>,
    ) -> Self {
        // Clients need time to find the new server.
        writer.failover.note_served(Duration::ZERO);
        let now = writer.clock.now();
        Self {
            pause: PauseRecorder::new(&writer.status, writer.clock),
            writer,
            last_committed: newest.id,
            newest,
            live,
            active_since: now,
            serving_since: Time::NEVER,
            appended_at: now,
            commit_delay: CommitDelay::default(),
            follow_ups: None,
            untrimmed_bytes: 0,
            needs_sync: true,
            is_synced: true,
            early_requests,
            changes: Vec::new(),
            entry: Vec::new(),
        }
    }

    /// Ends the active role. The records are discarded, because they include changes that may not have been
    /// committed.
    pub(super) fn step_down(self, reason: &str, had_database_failure: bool) -> SteppedDown<D> {
        tracing::warn!(
            reason,
            active_for = ?self.writer.clock.now().since(self.active_since),
            "stepped down to standby; holders keep their locks if a server becomes active before their leases expire \
             and the database has not lost data"
        );
        let rollbacks = RollbackDetector::after_step_down(self.pause, self.last_committed, &self.live);
        self.live.discard(self.writer.options.has_thread);

        let term = PreviousTerm {
            began: self.active_since,
            last_committed: self.last_committed,
            last_appended_at: self.appended_at,
            had_database_failure,
        };
        SteppedDown {
            writer: self.writer,
            newest: self.newest,
            term,
            rollbacks,
        }
    }

    /// After the last entry, watches for the next active server for as long as a drain waits for it.
    pub(super) async fn report_successor(&mut self) {
        let writer = &self.writer;
        let successor = &writer.failover.successor;
        if !successor.is_closed() {
            // The shutdown continues meanwhile. Keeping the driver of a shared journal does not block other servers.
            writer.status.ended.send_replace(true);
            watch_successor(&*writer.driver, writer.clock, &self.newest, successor).await;
        }
    }

    /// Writes entries while this server is active.
    pub(super) async fn serve(&mut self) -> Stop {
        let mut requests = std::mem::take(&mut self.early_requests);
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
                is_open = self.wait_for_requests(&mut requests).await;
            }

            let (count, bytes) = self.next_batch(&requests);
            let later = requests.split_off(count);
            was_single_request = count == 1;

            let written = self.handle_batch(&mut requests, !is_open).await;
            self.writer.inbox.finish(bytes);
            requests.extend(later);

            match written {
                Err(stop) => {
                    self.writer
                        .inbox
                        .finish(requests.iter().map(WriterRequest::bytes).sum());
                    return stop;
                }
                Ok(()) if !is_open => {
                    self.writer.driver.finish();
                    return Stop::Closed;
                }
                Ok(()) => {}
            }
        }
    }

    /// Moves the queued requests into `requests`, which can stay empty. Returns false if the store is closed.
    async fn wait_for_requests(&mut self, requests: &mut Vec<WriterRequest>) -> bool {
        let clock = self.writer.clock;
        let is_opening = self.writer.failover.is_opening_shards();
        let deadline = if is_opening {
            clock.now().after(LOADING_HEARTBEAT_INTERVAL)
        } else if self.writer.status.is_full() {
            clock.now().after(SPACE_CHECK_INTERVAL)
        } else {
            Time::NEVER
        };
        self.writer.inbox.wait_for(Queued::ANY_REQUEST, &clock, deadline).await;
        if let Some(expected) = self.follow_ups.take() {
            self.wait_for_follow_ups(expected).await;
        }
        let is_open = self.writer.inbox.take(requests);

        if is_opening && requests.is_empty() {
            requests.push(WriterRequest::Heartbeat);
        }
        if self.writer.status.is_full() && self.writer.driver.reserve_space() {
            self.writer.set_full(false);
        }
        is_open
    }

    /// Returns how many of the first `requests` fit into one entry, and the size of their changes.
    fn next_batch(&self, requests: &[WriterRequest]) -> (usize, usize) {
        let mut bytes = 0;
        let mut copied_records = 0;
        for (count, request) in requests.iter().enumerate() {
            if bytes >= self.writer.capacity.entry_bytes || copied_records >= COPIED_RECORDS_MAX {
                return (count, bytes);
            }
            bytes += request.bytes();
            if let WriterRequest::Acquire { shard, .. } = request
                && self.writer.driver.is_shared()
            {
                copied_records += self.live.record_count(*shard);
            }
        }
        (requests.len(), bytes)
    }

    /// Writes one entry for `requests`, and then answers the backup requests among them.
    async fn handle_batch(&mut self, requests: &mut Vec<WriterRequest>, is_shutdown: bool) -> Result<(), Stop> {
        let is_backup = |request: &mut WriterRequest| matches!(request, WriterRequest::Backup(_));
        let backups: Vec<_> = requests.extract_if(.., is_backup).collect();
        self.write_monitored_entry(requests, is_shutdown).await?;
        self.send_backups(backups).await
    }

    async fn write_heartbeat(&mut self) -> Result<(), Stop> {
        let mut heartbeat = vec![WriterRequest::Heartbeat];
        self.write_monitored_entry(&mut heartbeat, false).await
    }

    /// Gives the clients that were just answered a chance to join the next entry.
    async fn wait_for_follow_ups(&mut self, expected: FollowUps) {
        let Writer { inbox, clock, .. } = &self.writer;
        let before = inbox.queued();
        let started = clock.now();
        if before.covers(expected.complete) {
            return;
        }
        let Some(deadline) = self.commit_delay.deadline(expected, started) else {
            return;
        };
        inbox.wait_for(expected.complete, clock, deadline).await;

        let now = clock.now();
        let delay = Delay {
            waited: now.since(started),
            delayed: before.requests,
            joined: inbox.queued().requests.saturating_sub(before.requests),
        };
        self.commit_delay.record(&delay, expected.write_time, now);
    }

    /// Like [`write_entry`](Self::write_entry), but raises the hanging-commit warning if the write takes too long.
    async fn write_monitored_entry(
        &mut self,
        requests: &mut Vec<WriterRequest>,
        is_shutdown: bool,
    ) -> Result<(), Stop> {
        self.writer.status.write_times.lock().busy_since = Some(self.writer.clock.now());
        let written = self.write_entry(requests, is_shutdown).await;
        self.writer.status.write_times.lock().busy_since = None;
        written
    }

    /// Writes one entry for all `requests`, and replies to them once it is committed.
    async fn write_entry(&mut self, requests: &mut Vec<WriterRequest>, is_shutdown: bool) -> Result<(), Stop> {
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
        let unix_seconds = (self.writer.options.unix_seconds)();
        let active_time = self.active_time();
        self.live.start_entry(id.number, unix_seconds, active_time);
        self.changes.clear();
        let access_version = self.live.access.value.version;

        let has_heartbeat = requests
            .iter()
            .any(|request| matches!(request, WriterRequest::Heartbeat));
        self.needs_sync = is_shutdown;
        if has_heartbeat {
            self.add_heartbeat(active_time);
            self.add_job_list(id.number);
            self.add_issuer_keys(id.number);
        }
        let mut replies = Vec::with_capacity(requests.len());
        for request in requests.drain(..) {
            self.add(request, id.number, &mut replies);
        }
        if replies.is_empty() && !self.needs_sync {
            self.live.cancel_entry();
            return Ok(());
        }

        self.live.compact(&mut self.changes);
        let header = EntryHeader {
            id,
            low: self.live.low(),
            is_shutdown,
            active_time,
            unix_seconds,
            unserved_for: self.unserved_for(),
            ..self.newest.clone()
        };
        self.encode_entry(&header);

        let earlier_low = self.newest.low;
        let bytes = self.entry.len();
        let grants = self.live.uncommitted_grants();
        let started = self.writer.clock.now();
        let appended = self.append_and_confirm(header).await;
        let took = self.writer.record_write_time(started);
        if let Err(stop) = appended {
            self.fail_replies(replies);
            return Err(stop);
        }
        self.update_capacity(bytes, took);
        if self.live.access.value.version != access_version {
            self.writer.settings.publish_access(&self.live.access.value);
        }

        // Order: count before replying, so that no request is counted twice.
        let expected = expected_queue(self.writer.inbox.queued(), replies.len(), grants);
        self.follow_ups = expected.filter(|_| self.is_synced).map(|complete| FollowUps {
            complete,
            since: self.appended_at,
            write_time: took,
        });
        self.send_replies(replies, bytes).await;
        self.trim_if_due(earlier_low, id).await;
        if self.writer.driver.is_shared() && took >= FAILOVER_TIMEOUT / 2 {
            self.writer.clock.sleep(FOLLOW_UP_DELAY).await;
        }
        Ok(())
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
        if self.writer.driver.is_shared() {
            self.needs_sync = true;
            return;
        }

        // This store is not shared, so no standby is watching for entries. An entry without changes is needed only to
        // force an fsync.
        self.writer.driver.set_active_time(active_time);
        if !self.is_synced && !self.writer.driver.sync_in_background() {
            self.needs_sync = true;
        }
    }

    /// Adds the list of monitored jobs to the current entry if the configured list differs from the stored one.
    fn add_job_list(&mut self, number: u64) {
        if let Some(configured) = &*self.writer.settings.configured_jobs.lock()
            && self.live.jobs.update(configured)
        {
            self.live.jobs.write(number, &mut self.changes);
            self.writer
                .settings
                .stored_jobs
                .lock()
                .clone_from(&self.live.jobs.times);
            self.needs_sync = true;
        }
    }

    /// Adds the issuers' keys to the current entry if the server's differ from the stored ones.
    fn add_issuer_keys(&mut self, number: u64) {
        if let Some(content) = self.writer.settings.keys_to_store()
            && content != self.live.keys.content
        {
            self.live.keys.content = content;
            self.live.keys.write(number, &mut self.changes);
            self.needs_sync = true;
        }
    }

    /// Encodes the header and the collected changes into `self.entry`, and records the entry's size.
    fn encode_entry(&mut self, header: &EntryHeader) {
        let partition = self.writer.partition_name();
        let access_digest = *self.writer.settings.access_digest.lock();
        let pause_end = self.pause.next_pause_end(header);
        let state = WriterState {
            // Only a standby reads the digest.
            access_digest: access_digest.filter(|_| self.writer.driver.is_shared()),
            pause_end,
            is_restore_pause: pause_end.is_some() && self.writer.status.is_restore_pause.load(Ordering::SeqCst),
        };
        header.encode_with(partition, state, &self.changes, &mut self.entry);
        self.live.finish_entry(self.entry.len());
        self.untrimmed_bytes += self.entry.len();
    }

    /// Steps down after a failed append, and tells the entry's requests that their outcome is unknown.
    fn fail_replies(&self, replies: Vec<PendingReply>) {
        // Change the role first, so that clients do not mistake these errors for the results of their requests.
        self.writer.status.set_role(Role::Standby {
            active_address: "".into(),
        });
        for reply in replies {
            reply.fail(StoreError::Unknown("the commit was not acknowledged".to_owned()));
        }
    }

    /// Adjusts the entry size and backlog limits, given that writing `bytes` took `took`.
    fn update_capacity(&mut self, bytes: usize, took: Duration) {
        self.writer.capacity.record(bytes, took);
        self.writer
            .inbox
            .backlog_max
            .store(self.writer.capacity.backlog_bytes, Ordering::Relaxed);
    }

    /// Sends the replies for a committed entry. If any of them acquires a shard, `serving_since` is reset.
    async fn send_replies(&mut self, replies: Vec<PendingReply>, entry_bytes: usize) {
        if replies.iter().any(|reply| matches!(reply, PendingReply::Acquire(..))) {
            self.serving_since = self.writer.clock.now();
            // Resetting `serving_since` has moved the active time backward, so update the driver's copy. With the old,
            // higher value, a recovery would deduct too much from the timers that start now.
            self.writer.driver.set_active_time(self.active_time());
        }

        reply::send_all(replies, entry_bytes, self.writer.options.has_thread).await;
    }

    /// Publishes the journal's size, and deletes the entries below `low` if both conditions hold: entry `id` raised
    /// `low` above `earlier_low`, and either [`TRIM_BYTES`] have been written since the last trim or the store is full.
    async fn trim_if_due(&mut self, earlier_low: u64, id: EntryId) {
        let used_bytes = self.live.journal_bytes();
        self.writer
            .status
            .active
            .used_bytes
            .store(used_bytes, Ordering::Relaxed);

        if self.newest.low > earlier_low && (self.untrimmed_bytes > TRIM_BYTES || self.writer.status.is_full()) {
            self.untrimmed_bytes = 0;
            self.writer.driver.trim(self.newest.low, id).await;
        }
    }

    /// Returns the value of [`EntryHeader::unserved_for`] for a new entry.
    fn unserved_for(&self) -> Duration {
        if self.writer.driver.is_shared() {
            self.writer.failover.unserved_for()
        } else {
            Duration::ZERO
        }
    }

    /// Returns the total time for which any server has been active since the store was created.
    fn active_time(&self) -> Duration {
        let start = self.newest.periods.last().map_or(Duration::ZERO, |period| period.0);
        start + self.writer.clock.now().since(self.serving_since)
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
                let current = self.writer.epochs.get(shard as usize);
                if current != Some(&epoch) {
                    return callback.report(Err(StoreError::Fenced));
                }

                self.live.add(shard, changes, &mut self.changes);
                self.needs_sync |= needs_sync;
                replies.push(PendingReply::Commit(callback));
            }
            WriterRequest::Acquire { shard, reply } => {
                let epoch = self.writer.epochs.get_mut(shard as usize);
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
            WriterRequest::SetAccess(access, callback) => {
                if access.version != self.live.access.value.version + 1 {
                    return callback.report(Err(StoreError::Fenced));
                }
                self.live.access.value = access;
                self.live.access.write(number, &mut self.changes);
                self.needs_sync = true;
                replies.push(PendingReply::Commit(callback));
            }
            WriterRequest::EndDoubt => {
                self.writer.driver.end_doubt();
                self.pause.end_doubt();
                self.needs_sync = true;
            }
            WriterRequest::EndPause { rollbacks, reply } => {
                if rollbacks != self.writer.status.rollbacks.load(Ordering::Relaxed) {
                    let error = StoreError::Unavailable(
                        "cannot end the grant pause because the database has just lost more journal entries".to_owned(),
                    );
                    return drop(reply.send(Err(error)));
                }
                self.pause.end_pause();
                self.needs_sync = true;
                replies.push(PendingReply::EndPause(reply));
            }
            WriterRequest::Heartbeat
            | WriterRequest::History(..)
            | WriterRequest::CheckFork(_)
            | WriterRequest::Backup(_) => {}
        }
    }
}
