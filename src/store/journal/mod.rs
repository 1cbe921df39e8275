//! The journal: a log of numbered entries in which every durable store persists the shards' changes.
//!
//! The server serves locks from memory, and replays the journal to rebuild that state.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `roles`, `writer` | the writer: its two roles, and what they have in common |
//! | `inbox`, `status` | the writer's queue of requests, and what it publishes |
//! | `roles::standby` | waiting for the active server to stop, and taking over |
//! | `roles::active` | batching the changes of all shards into entries, which a [`JournalDriver`] persists |
//! | `successor` | watching for the next active server after a drain |
//! | `commit_delay` | deciding when to wait for a larger batch |
//! | `replay` | rebuilding the records from the entries, at once or while they are written |
//! | `live_records` | tracking which entries are still needed |
//! | `offload` | keeping long computations off the writer's thread |
//! | `entry`, `messages` | the entry format |
//! | `encode`, `decode`, `record_format` | encoding and decoding |
//! | `counters` | keeping fencing tokens increasing, even after a `backup` is restored |
//! | `partition`, `partition_admin` | databases that contain several journals |
//! | `rollback`, `promises` | detecting that the database has lost entries, and which holders it has forgotten |
//! | `fork` | detecting that the journal also contains the entries of another store |
//!
//! Invariant: an append succeeds only if it directly follows the newest entry, so two servers can never both write.

mod access_record;
mod backup;
mod capacity;
mod commit_delay;
mod counters;
mod decode;
mod driver;
mod encode;
mod entry;
mod fork;
mod inbox;
mod job_list;
mod key_record;
mod live_records;
mod messages;
mod offload;
mod partition;
mod partition_admin;
mod promises;
mod record_format;
mod replay;
mod roles;
mod rollback;
mod status;
mod successor;
mod write_times;
mod writer;

use std::sync::Arc;

use ticketlock_core::record::Records;
use ticketlock_core::sharding::ShardCount;
use ticketlock_input::validity::Validity;

use super::{
    AcquiredShard, BoxFuture, Commit, CommitCallback, CommitLimits, Failover, HistoryQuery, Role, Store, StoreError,
    StoreInfo, StoreLoad, StoreStatus, StoredAccess, StoredHistory, StoredPause,
};
use crate::store::credentials::CredentialCheck;
use crate::store::login_probe::LoginProbe;
use crate::store::logins::Logins;
use crate::store::maintenance::Maintenance;
use crate::store::roster::Roster;
use crate::store::settings::StoredSettings;
use crate::sync::thread::{self, JoinHandle};
use crate::sync::{AtomicBool, Handle, Mutex, Ordering, block_on, oneshot};
use crate::system::clock::{Clock, unix_seconds};
use crate::system::random::IdSource;
use capacity::Capacity;
use encode::EncodedChanges;
use inbox::{Inbox, WriterRequest};
use roles::WriterRole;
use status::WriterStatus;
use writer::Writer;

pub use backup::Backup;
pub use driver::{CompareWithColdLoad, DriverError, JournalDriver};
pub use encode::fuzz_record;
pub(in crate::store) use entry::UnsyncedMarker;
pub(crate) use entry::backup_with_pause;
pub use entry::{EntryHeader, EntryId, StoreIdentity};
pub(in crate::store) use fork::ForkCheck;
pub use partition::{ASSIGNMENT_MARK, AssignmentVersion, Partition};
pub use partition_admin::{Database, Journals};
pub use record_format::Unreadable;
pub use writer::JournalOptions;

const COMMIT_LIMITS: CommitLimits = CommitLimits {
    changes_max: 4096,
    bytes_max: 4 * 1024 * 1024,
};

/// A durable store on top of a [`JournalDriver`].
pub struct JournalStore {
    info: StoreInfo,
    /// The durability description shown to operators. Updated when the database gains or loses replicas.
    pub(super) durability: Arc<Mutex<&'static str>>,
    /// Why this standby would be unable to write after a takeover. Only set for databases that need a separate check of
    /// write access (PostgreSQL).
    pub(super) write_obstacle: Arc<Mutex<Option<String>>>,
    /// Set for good once a transaction pooler has been detected in front of the database (PostgreSQL).
    pub(super) has_transaction_pooler: Arc<AtomicBool>,
    /// The validity period of the client certificate for the database, which [`Logins`] updates.
    client_certificate: Arc<Mutex<Option<Validity>>>,
    maintenance: Maintenance,
    identity: StoreIdentity,
    inbox: Arc<Inbox>,
    status: Arc<WriterStatus>,
    /// The same clock that the writer uses.
    clock: Clock,
    free_bytes: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    writer: Option<JoinHandle<()>>,
}

impl JournalStore {
    /// Starts the journal writer. If the journal is shared with other servers, this server starts as a standby.
    /// Otherwise, the journal is loaded by the time this returns.
    ///
    /// If `assignment` is set, the journal only contains the keys of its partition. If that partition's name is empty,
    /// the journal contains all keys, and a new journal is rejected if the database is partitioned.
    pub async fn start(
        assignment: Option<Arc<Partition>>,
        driver: impl JournalDriver,
        options: JournalOptions,
        clock: Clock,
        ids: IdSource,
    ) -> Result<Self, DriverError> {
        let driver = Arc::new(driver);
        let inbox = Arc::new(Inbox::new());
        let status = Arc::new(WriterStatus::new());
        let settings = Arc::new(StoredSettings::default());
        let failover = Arc::new(Failover::new(clock));
        let partition = assignment.clone().filter(|partition| !partition.name().is_empty());

        let writer = Writer {
            driver: Arc::clone(&driver),
            inbox: Arc::clone(&inbox),
            status: Arc::clone(&status),
            settings: Arc::clone(&settings),
            failover: Arc::clone(&failover),
            options: options.clone(),
            partition: partition.clone(),
            clock,
            ids,
            epochs: Vec::new(),
            capacity: Capacity::new(),
            full_since: None,
        };
        let start = async move {
            let newest = writer.driver.newest().await?;
            if let Some(unnamed) = assignment
                && unnamed.name().is_empty()
                && newest.id.number == 0
            {
                unnamed.check_unpartitioned().await?;
            }
            Ok((newest.store, WriterRole::start(writer, &newest).await?))
        };
        let (sender, started) = oneshot::channel();
        let run = async move {
            match start.await {
                Ok((identity, role)) => {
                    let _ = sender.send(Ok(identity));
                    role.run().await;
                }
                Err(error) => drop(sender.send(Err(error))),
            }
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

        let info = StoreInfo {
            id: identity.store_id,
            name: options.name,
            is_persistent: true,
            limits: COMMIT_LIMITS,
            keeps_commit_order: true,
            unsynced_lease_max: driver.unsynced_lease_max(),
            lost_lease_max: driver.lost_lease_max(),
            role: driver.is_shared().then(|| status.role.subscribe()),
            failover: driver.is_shared().then_some(failover),
            roster: None,
            partition,
            settings,
        };
        let maintenance = driver.maintenance();
        // Only the writer holds a strong reference to the driver, so that the driver is dropped when the writer exits
        // and the store can be reopened.
        let driver = Arc::downgrade(&driver);
        Ok(Self {
            info,
            durability: Arc::new(Mutex::new(options.durability)),
            write_obstacle: Arc::default(),
            has_transaction_pooler: Arc::default(),
            client_certificate: Arc::default(),
            maintenance,
            identity,
            inbox,
            status,
            clock,
            free_bytes: Box::new(move || driver.upgrade()?.free_bytes()),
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
            address: address.clone(),
            unix_seconds,
            has_thread: true,
        };
        let store = Self::start(Some(Arc::new(partition)), driver, options, clock, ids.clone()).await?;

        let recorded = store.identity.shards;
        if recorded != shards {
            let recorded = recorded.get();
            return Err(DriverError::Failed(format!(
                "the store was created with {recorded} shards, and that number cannot be changed; start with --shards {recorded}"
            )));
        }

        if let Some(partition) = &store.info.partition
            && !partition.was_lost
        {
            let is_active = false;
            partition.add_server(&address, is_active).await?;
        }
        Ok(store)
    }

    #[must_use]
    pub fn identity(&self) -> StoreIdentity {
        self.identity
    }

    /// Returns the test logins for this store, whose status then shows the client certificate that `check` has loaded.
    pub(super) fn logins(&mut self, check: CredentialCheck, probe: LoginProbe) -> Logins {
        self.client_certificate = check.client_certificate();
        Logins::new(check, probe, self.info.role(), self.maintenance.clone(), self.clock)
    }

    pub(super) fn set_roster(&mut self, roster: Roster) {
        self.info.roster = Some(Arc::new(roster));
    }

    pub(super) fn fork_check(&self) -> ForkCheck {
        ForkCheck::new(&self.inbox, self.status.role.subscribe())
    }

    /// Waits until the store fails, and returns the reason. The server must then exit, because it can no longer persist
    /// anything.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        let mut failure = self.status.failure.subscribe();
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
    fn info(&self) -> &StoreInfo {
        &self.info
    }

    fn status(&self) -> StoreStatus {
        let status = &self.status;
        // Release each mutex before taking the next.
        let durability = *self.durability.lock();
        let problem = status.standby.problem.lock().clone();
        let full_reason = *status.standby.full_reason.lock();
        let caught_up_until = *status.standby.caught_up_until.lock();
        let write_obstacle = self.write_obstacle.lock().clone();
        let is_take_over = status.active.is_take_over.load(Ordering::SeqCst);
        let failing_tasks = self.maintenance.failing();
        let client_certificate = *self.client_certificate.lock();

        let now = self.clock.now();
        let times = status.write_times.lock();
        StoreStatus {
            durability,
            is_full: status.is_full(),
            problem: problem.or(full_reason.map(str::to_owned)),
            used_bytes: status.active.used_bytes.load(Ordering::Relaxed),
            repeated_writes: status.active.repeated_writes.load(Ordering::Relaxed),
            rollbacks: status.rollbacks.load(Ordering::Relaxed),
            hanging_write: times.hanging(now),
            slow_write: times.slow(now, self.info.role.is_some()),
            write_obstacle,
            is_caught_up: now < caught_up_until,
            has_loaded: status.has_loaded.load(Ordering::Relaxed),
            is_take_over,
            full_reason,
            failing_tasks,
            has_transaction_pooler: self.has_transaction_pooler.load(Ordering::Relaxed),
            client_certificate,
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        (self.free_bytes)()
    }

    fn load(&self, unsent: usize) -> StoreLoad {
        if self.status.is_full() {
            StoreLoad::Full
        } else if self.inbox.is_overloaded(unsent) {
            StoreLoad::Overloaded
        } else {
            StoreLoad::Normal
        }
    }

    fn acquire(&self, shard: u32) -> BoxFuture<'_, Result<AcquiredShard, StoreError>> {
        let (reply, acquired) = oneshot::channel();
        self.inbox.push(WriterRequest::Acquire { shard, reply });
        Box::pin(async move { acquired.await.unwrap_or_else(|_| Err(writer_ended())) })
    }

    fn commit(&self, commit: Commit, callback: CommitCallback) {
        self.inbox.push(WriterRequest::Commit {
            shard: commit.shard,
            epoch: commit.epoch,
            changes: EncodedChanges::new(commit.shard, commit.changes),
            needs_sync: commit.needs_sync,
            callback,
        });
    }

    fn as_memory(&self) -> Option<&super::MemoryStore> {
        None
    }

    fn heartbeat(&self) {
        self.inbox.push(WriterRequest::Heartbeat);
    }

    fn history(&self, query: HistoryQuery) -> BoxFuture<'_, Result<StoredHistory, StoreError>> {
        let (reply, history) = oneshot::channel();
        self.inbox.push(WriterRequest::History(query, reply));
        Box::pin(async move { history.await.map_err(|_| writer_ended()) })
    }

    fn backup(&self) -> BoxFuture<'_, Result<Vec<u8>, StoreError>> {
        let (reply, backup) = oneshot::channel();
        self.inbox.push(WriterRequest::Backup(reply));
        let aborted =
            "the backup was aborted because the server stepped down to standby, or its store failed or was closed";
        Box::pin(async move { backup.await.map_err(|_| StoreError::Unavailable(aborted.to_owned())) })
    }

    fn set_access(&self, access: StoredAccess) -> BoxFuture<'_, Result<(), StoreError>> {
        let (callback, committed) = CommitCallback::channel();
        self.inbox.push(WriterRequest::SetAccess(access, callback));
        Box::pin(committed)
    }

    fn pause(&self) -> Option<StoredPause> {
        let end = (*self.status.pause_end.lock())?;
        let is_active = self
            .info
            .role
            .as_ref()
            .is_none_or(|role| *role.borrow() == Role::Active);
        is_active.then(|| StoredPause {
            left: end.since(self.clock.now()),
            is_after_restore: self.status.is_restore_pause.load(Ordering::SeqCst),
        })
    }

    fn end_pause(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        let (reply, ended) = oneshot::channel();
        let rollbacks = self.status.rollbacks.load(Ordering::Relaxed);
        self.inbox.push(WriterRequest::EndPause { rollbacks, reply });
        Box::pin(async move { ended.await.unwrap_or_else(|_| Err(writer_ended())) })
    }

    fn end_doubt(&self) {
        self.inbox.push(WriterRequest::EndDoubt);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inbox.close();
        let mut ended = self.status.ended.subscribe();
        // `wait_for` cannot fail, because the sender lives as long as this store.
        Box::pin(async move { drop(ended.wait_for(|ended| *ended).await) })
    }
}

#[cfg(test)]
mod fixed_bytes;
