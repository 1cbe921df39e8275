//! The journal: a log of numbered entries in which every durable store persists the shards' changes.
//!
//! The server serves locks from memory, and replays the journal to rebuild that state.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `writer` | batching the changes of all shards into entries, which a [`JournalDriver`] persists |
//! | `commit_delay` | deciding when to wait for a larger batch |
//! | `replay` | rebuilding the records from the entries |
//! | `live_records` | tracking which entries are still needed |
//! | `online_backup` | encoding a backup while the writer keeps writing heartbeats |
//! | `offload` | keeping long computations off the writer's thread |
//! | `entry`, `messages` | the entry format |
//! | `encode`, `decode`, `record_format` | encoding and decoding |
//! | `counters` | keeping fencing tokens increasing, even after a `backup` is restored |
//! | `partition`, `partition_admin` | databases that contain several journals |
//! | `rollback` | detecting that the database has lost entries |
//! | `fork` | detecting that the journal also contains the entries of another store |
//!
//! Invariant: an append succeeds only if it directly follows the newest entry, so two servers can never both write.

mod backup;
mod capacity;
mod commit_delay;
mod counters;
mod decode;
mod driver;
mod driver_checks;
mod encode;
mod entry;
mod fork;
mod inbox;
mod job_list;
mod live_records;
mod messages;
mod offload;
mod online_backup;
mod partition;
mod partition_admin;
mod record_format;
mod replay;
mod rollback;
mod take_over;
mod write_times;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::record::{Change, Extra, Records, ShardExtras};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::TicketId;

use super::{
    AcquiredShard, BoxFuture, CommitCallback, CommitLimits, HistoryQuery, PastTicket, Role, Store, StoreError,
    StoreUsage,
};
use crate::store::credentials::CredentialCheck;
use crate::store::login_probe::LoginProbe;
use crate::store::maintenance::Maintenance;
use crate::store::types::StoreCondition;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{AtomicBool, Handle, Mutex, Ordering, block_on, oneshot, watch};
use crate::system::clock::{Clock, unix_seconds};
use crate::system::random::IdSource;
use encode::EncodedChanges;
use inbox::{HistoryReply, Inbox, WriterRequest};
use writer::JournalWriter;

pub use backup::Backup;
pub use driver::{DriverError, JournalDriver};
pub use driver_checks::check_driver;
pub use encode::fuzz_record;
pub(in crate::store) use entry::UnsyncedMarker;
pub(crate) use entry::backup_with_pause;
pub use entry::{EntryHeader, EntryId, StoreIdentity};
pub(in crate::store) use fork::ForkCheck;
pub use partition::{ASSIGNMENT_MARK, AssignmentVersion, Partition};
pub use partition_admin::{Database, Journals};
pub use record_format::Unreadable;
pub use writer::JournalOptions;

/// A durable store on top of a [`JournalDriver`].
pub struct JournalStore {
    options: JournalOptions,
    /// The durability description shown to operators. Initialized from `options`, and updated when the database gains
    /// or loses replicas.
    pub(super) durability: Arc<Mutex<&'static str>>,
    /// Why this standby would be unable to write after a takeover. Only set for databases that need a separate check of
    /// write access (PostgreSQL).
    pub(super) write_obstacle: Arc<Mutex<Option<String>>>,
    /// Set for good once a transaction pooler has been detected in front of the database (PostgreSQL).
    pub(super) has_transaction_pooler: Arc<AtomicBool>,
    maintenance: Maintenance,
    identity: StoreIdentity,
    inbox: Arc<Inbox>,
    /// The same clock that the writer uses.
    clock: Clock,
    is_shared: bool,
    unsynced_lease_max: Option<Duration>,
    lost_lease_max: Option<Duration>,
    partition: Option<Arc<Partition>>,
    free_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    /// `None` if the store is not a database.
    pub(super) credential_check: Option<CredentialCheck>,
    /// `None` if the store is not a database.
    pub(super) login_probe: Option<LoginProbe>,
    writer: Option<JoinHandle<()>>,
}

impl JournalStore {
    /// Starts the journal writer. If the journal is shared with other servers, this server starts as a standby.
    /// Otherwise, the journal is loaded by the time this returns.
    pub async fn start(
        driver: impl JournalDriver,
        options: JournalOptions,
        clock: Clock,
        ids: IdSource,
    ) -> Result<Self, DriverError> {
        Self::start_in(None, driver, options, clock, ids).await
    }

    /// Like [`start`](Self::start), but the journal only contains the keys of the partition given by `assignment`. If
    /// the partition's name is empty, the journal contains all keys, and a new journal is rejected if the database is
    /// partitioned.
    #[doc(hidden)]
    pub async fn start_in(
        assignment: Option<Arc<Partition>>,
        driver: impl JournalDriver,
        options: JournalOptions,
        clock: Clock,
        ids: IdSource,
    ) -> Result<Self, DriverError> {
        let driver = Arc::new(driver);
        let inbox = Arc::new(Inbox::new());
        let partition = assignment.clone().filter(|partition| !partition.name().is_empty());

        let (sender, started) = oneshot::channel();
        let writer_driver = Arc::clone(&driver);
        let writer_inbox = Arc::clone(&inbox);
        let writer_options = options.clone();
        let writer_partition = partition.clone();
        let run = async move {
            let newest = match writer_driver.newest().await {
                Ok(newest) => newest,
                Err(error) => return drop(sender.send(Err(error))),
            };
            let is_shared = writer_driver.is_shared();
            let mut writer =
                JournalWriter::new(writer_driver, writer_inbox, clock, ids, &writer_options, newest.clone());
            writer.partition = writer_partition;

            let started = match assignment {
                Some(unnamed) if unnamed.name().is_empty() && newest.id.number == 0 => {
                    unnamed.check_unpartitioned().await
                }
                // The writer starts as a standby, and takes over later.
                _ if is_shared => Ok(()),
                _ => writer.take_over(&newest).await,
            };
            if let Err(error) = started {
                return drop(sender.send(Err(error)));
            }

            let _ = sender.send(Ok(newest.store));
            let is_active = !is_shared;
            writer.run(is_active).await;
        };

        let writer = if options.has_thread {
            let thread = thread::Builder::new().name("journal".to_owned());
            let thread = thread.spawn(move || block_on(run));
            Some(thread.map_err(|error| DriverError::Failed(format!("failed to start the journal thread: {error}")))?)
        } else {
            Handle::current().spawn(run);
            None
        };
        let ended = || DriverError::Failed("the journal writer panicked".to_owned());
        let identity = started.await.unwrap_or_else(|_| Err(ended()))?;

        let is_shared = driver.is_shared();
        let unsynced_lease_max = driver.unsynced_lease_max();
        let lost_lease_max = driver.lost_lease_max();
        let maintenance = driver.maintenance();
        // Only the writer holds a strong reference to the driver, so that the driver is dropped when the writer exits
        // and the store can be reopened.
        let driver = Arc::downgrade(&driver);
        Ok(Self {
            durability: Arc::new(Mutex::new(options.durability)),
            write_obstacle: Arc::default(),
            has_transaction_pooler: Arc::default(),
            maintenance,
            options,
            identity,
            inbox,
            clock,
            is_shared,
            unsynced_lease_max,
            lost_lease_max,
            partition,
            free_bytes: Box::new(move || driver.upgrade()?.free_bytes()),
            credential_check: None,
            login_probe: None,
            writer,
        })
    }

    /// Starts the writer for a journal that is shared with other servers. If `partition` has a non-empty name, the
    /// journal only contains that partition's keys.
    pub(super) async fn start_shared(
        partition: Partition,
        driver: impl JournalDriver,
        (name, durability): (&'static str, &'static str),
        address: String,
        shards: ShardCount,
        clock: Clock,
        ids: &IdSource,
    ) -> Result<Self, DriverError> {
        let options = JournalOptions {
            name,
            durability,
            address,
            unix_seconds,
            has_thread: true,
        };
        let store = Self::start_in(Some(Arc::new(partition)), driver, options, clock, ids.clone()).await?;

        let recorded = store.identity.shards;
        if recorded != shards {
            let recorded = recorded.get();
            return Err(DriverError::Failed(format!(
                "the store was created with {recorded} shards, and that number cannot be changed; start with --shards {recorded}"
            )));
        }

        if let Some(partition) = &store.partition
            && !partition.was_lost
        {
            let is_active = false;
            partition.add_server(&store.options.address, is_active).await?;
        }
        Ok(store)
    }

    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        self.identity
    }

    pub(super) fn fork_check(&self) -> ForkCheck {
        ForkCheck::new(&self.inbox)
    }

    /// Waits until the store fails, and returns the reason. The server must then exit, because it can no longer persist
    /// anything.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        let mut failure = self.inbox.failure.subscribe();
        async move {
            match failure.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
                Ok(reason) => reason.unwrap_or_default(),
                // The store was closed without a failure.
                Err(_) => std::future::pending().await,
            }
        }
    }
}

impl Drop for JournalStore {
    /// Waits for the writer thread to write its last entry and exit, so that the store can be reopened. Skips the wait
    /// when called on the writer thread, which cannot join itself.
    fn drop(&mut self) {
        self.inbox.close();
        if let Some(writer) = self.writer.take()
            && writer.thread().id() != thread::current().id()
        {
            let _ = writer.join();
        }
    }
}

/// Returns the first entry of a new journal.
#[must_use]
pub fn first_entry(store: StoreIdentity, changes: &[u8]) -> Vec<u8> {
    let mut entry = Vec::new();
    EntryHeader::first(store).encode(changes, &mut entry);
    entry
}

/// Validates a backup, and returns the first entry of a new journal that contains the backup's records.
///
/// The restored store gets a new ID, because its history diverges from the original's.
pub fn restored_entry(backup: &[u8], ids: &IdSource) -> Result<(StoreIdentity, Vec<u8>), Unreadable> {
    let entry = Backup::read(backup)?.first_entry(ids);
    let (header, _) = EntryHeader::decode(&entry)?;
    Ok((header.store, entry))
}

/// The contents of a journal, read without taking it over. No server may be using the journal during the read, unless
/// the driver reads from a snapshot.
pub struct JournalContent {
    /// The header of the newest entry.
    pub newest: EntryHeader,
    /// The records of each shard.
    pub shards: Vec<Records>,
}

impl JournalContent {
    /// Reads the whole journal.
    pub async fn read(driver: &impl JournalDriver) -> Result<Self, DriverError> {
        let newest = driver.newest().await?;
        let live = replay::load_records(driver, &newest).await?;
        let shards = (0..newest.store.shards.get()).filter_map(|shard| live.records(shard));
        Ok(Self {
            shards: shards.collect(),
            newest,
        })
    }
}

/// The error for a request that the writer dropped without replying.
fn writer_ended() -> StoreError {
    StoreError::Unknown("the store failed or was closed".to_owned())
}

impl Store for JournalStore {
    fn store_id(&self) -> [u8; 16] {
        self.identity.store_id
    }

    fn name(&self) -> &'static str {
        self.options.name
    }

    fn durability(&self) -> &'static str {
        *self.durability.lock()
    }

    fn is_persistent(&self) -> bool {
        true
    }

    fn limits(&self) -> CommitLimits {
        CommitLimits {
            changes_max: 4096,
            bytes_max: 4 * 1024 * 1024,
        }
    }

    fn is_full(&self) -> bool {
        self.inbox.is_full()
    }

    fn is_overloaded(&self, unsent: usize) -> bool {
        self.inbox.is_overloaded(unsent)
    }

    fn usage(&self) -> StoreUsage {
        StoreUsage {
            free_bytes: (self.free_bytes)(),
            used_bytes: self.inbox.used_bytes.load(Ordering::Relaxed),
            repeated_writes: self.inbox.repeated_writes.load(Ordering::Relaxed),
        }
    }

    fn role(&self) -> Option<watch::Receiver<Role>> {
        self.is_shared.then(|| self.inbox.role.subscribe())
    }

    fn partition(&self) -> Option<&Partition> {
        self.partition.as_deref()
    }

    fn problem(&self) -> Option<String> {
        let problem = self.inbox.problem.lock().clone();
        let full_reason = *self.inbox.full_reason.lock();
        problem.or(full_reason.map(str::to_owned))
    }

    fn condition(&self) -> StoreCondition {
        let write_obstacle = self.write_obstacle.lock().clone();
        let is_take_over = *self.inbox.is_take_over.lock();
        let full_reason = *self.inbox.full_reason.lock();
        let failing_tasks = self.maintenance.failing();
        let client_certificate = self
            .credential_check
            .as_ref()
            .and_then(CredentialCheck::client_certificate);
        let now = self.clock.now();
        let times = self.inbox.write_times.lock();
        StoreCondition {
            hanging_write: times.hanging(now),
            slow_write: times.slow(now, self.is_shared),
            write_obstacle,
            is_take_over,
            full_reason,
            failing_tasks,
            has_transaction_pooler: self.has_transaction_pooler.load(Ordering::Relaxed),
            client_certificate,
        }
    }

    fn set_access_digest(&self, digest: u64) {
        if self.is_shared {
            *self.inbox.access_digest.lock() = Some(digest);
        }
    }

    fn reload_credentials(&self) -> BoxFuture<'_, Result<(), String>> {
        match &self.credential_check {
            Some(check) => Box::pin(check.run(self.clock)),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn probe_login(&self) -> BoxFuture<'_, ()> {
        let is_active = *self.inbox.role.borrow() == Role::Active;
        match &self.login_probe {
            Some(probe) => Box::pin(probe.run(is_active, &self.maintenance, self.clock)),
            None => Box::pin(std::future::ready(())),
        }
    }

    fn reset_login_backoff(&self) {
        if let Some(check) = &self.credential_check {
            check.reset_backoff();
        }
        if let Some(probe) = &self.login_probe {
            probe.reset_backoff();
        }
    }

    fn set_monitored_jobs(&self, listed_at: BTreeMap<String, u64>) {
        *self.inbox.configured_jobs.lock() = Some(listed_at);
    }

    fn monitored_since(&self, key: &str) -> Option<u64> {
        self.inbox.stored_jobs.lock().get(key).copied()
    }

    fn heartbeat(&self) {
        self.inbox.push(WriterRequest::Heartbeat);
    }

    fn acquire_shard(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        let (reply, acquired) = oneshot::channel();
        self.inbox.push(WriterRequest::Acquire { shard, reply });
        Box::pin(async move { acquired.await.unwrap_or_else(|_| Err(writer_ended())) })
    }

    fn take_ages(&self, shard: u32) -> Vec<(TicketId, Duration)> {
        self.inbox.ages.lock().remove(&shard).unwrap_or_default()
    }

    fn commit(&self, shard: u32, epoch: u64, changes: Vec<Change>, callback: CommitCallback) {
        self.commit_with_extras(shard, epoch, changes, Vec::new(), callback);
    }

    fn keeps_definitions(&self) -> bool {
        true
    }

    fn take_extras(&self, shard: u32) -> Option<ShardExtras> {
        Some(self.inbox.extras.lock().remove(&shard).unwrap_or_default())
    }

    fn commit_with_extras(
        &self,
        shard: u32,
        epoch: u64,
        changes: Vec<Change>,
        extras: Vec<(usize, Extra)>,
        callback: CommitCallback,
    ) {
        self.inbox.push(WriterRequest::Commit {
            shard,
            epoch,
            changes: EncodedChanges::new(shard, changes, extras),
            needs_sync: true,
            callback,
        });
    }

    fn unsynced_lease_max(&self) -> Option<Duration> {
        self.unsynced_lease_max
    }

    fn commit_unsynced(
        &self,
        shard: u32,
        epoch: u64,
        changes: Vec<Change>,
        extras: Vec<(usize, Extra)>,
        callback: CommitCallback,
    ) {
        self.inbox.push(WriterRequest::Commit {
            shard,
            epoch,
            changes: EncodedChanges::new(shard, changes, extras),
            needs_sync: false,
            callback,
        });
    }

    fn lost_lease_max(&self) -> Option<Duration> {
        self.lost_lease_max
    }

    fn rollbacks(&self) -> u64 {
        self.inbox.rollbacks.load(Ordering::Relaxed)
    }

    fn pause_after_rollback(&self) -> Option<Duration> {
        let end = (*self.inbox.pause_end.lock())?;
        let is_active = !self.is_shared || *self.inbox.role.borrow() == Role::Active;
        is_active.then(|| end.since(self.clock.now()))
    }

    fn is_restore_pause(&self) -> bool {
        self.inbox.is_restore_pause.load(Ordering::SeqCst)
    }

    fn end_pause_after_rollback(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        let (reply, ended) = oneshot::channel();
        let rollbacks = self.rollbacks();
        self.inbox.push(WriterRequest::EndPause { rollbacks, reply });
        Box::pin(async move { ended.await.unwrap_or_else(|_| Err(writer_ended())) })
    }

    fn end_doubt(&self) {
        self.inbox.push(WriterRequest::EndDoubt);
    }

    fn keeps_commit_order(&self) -> bool {
        true
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inbox.close();
        let mut ended = self.inbox.ended.subscribe();
        // `wait_for` cannot fail, because the sender lives as long as this store.
        Box::pin(async move { drop(ended.wait_for(|ended| *ended).await) })
    }

    fn history_gap(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Option<u64>, StoreError>> {
        let (reply, gap) = oneshot::channel();
        self.inbox.push(WriterRequest::History(query, HistoryReply::Gap(reply)));
        Box::pin(async move { gap.await.map_err(|_| writer_ended()) })
    }

    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<Vec<PastTicket>, StoreError>> {
        let (reply, history) = oneshot::channel();
        self.inbox
            .push(WriterRequest::History(query, HistoryReply::Ends(reply)));
        Box::pin(async move { history.await.map_err(|_| writer_ended()) })
    }

    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let (reply, backup) = oneshot::channel();
        self.inbox.push(WriterRequest::Backup(reply));
        let aborted =
            "the backup was aborted because the server stepped down to standby, or its store failed or was closed";
        Box::pin(async move { backup.await.map_err(|_| StoreError::Unavailable(aborted.to_owned())) })
    }
}

#[cfg(test)]
mod fixed_bytes;
