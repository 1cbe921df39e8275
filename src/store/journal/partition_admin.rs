//! Operations that span several journals in one database: creating the partition assignment, restoring a partition, and
//! moving a prefix away from a partition that has no active server.
//!
//! Invariant: the assignment is created before the journal of any partition other than `default`. If such a journal
//! exists without an assignment, the assignment was lost, and creating a new one would give keys a second owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::control::{Freeze, Scope};
use ticketlock_core::partition::{Assignment, DEFAULT_PARTITION, PrefixOwner, RunTransfer};
use ticketlock_core::record::NumberedRecord;

use super::backup::Backup;
use super::counters::{after_takeover, number_at};
use super::driver::{DriverError, JournalDriver};
use super::entry::{EntryHeader, EntryId, WriterState, verify_checksum};
use super::live_records::LiveRecords;
use super::partition::{ASSIGNMENT_LOST, ASSIGNMENT_MARK, AssignmentVersion, OtherJournals, Partition, VersionId};
use super::replay::load_records;
use super::writer::FAILOVER_TIMEOUT;
use crate::store::types::BoxFuture;
use crate::system::clock::{Clock, unix_time};
use crate::system::random::IdSource;
use crate::text::quoted_name;

/// Operators filter logs by target, so it must not follow the name of this module.
const LOG_TARGET: &str = "ticketlock::store::journal::database";
/// How often to poll a journal for new entries.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a standby may need to take over once the journal has been idle for `FAILOVER_TIMEOUT`.
const TAKEOVER_TIME: Duration = Duration::from_millis(600);
const EXPORT_FIRST: &str = "the store has invitations or removals, which keyspace partitions do not share. Use it without \
     partition= in the store URL, run `ticketlock invite --export` on the active server, and copy the access file to all \
     servers first";

/// The journals in one database. Each is named after its partition, except for the assignment's journal, which is named
/// `ASSIGNMENT_MARK`.
pub trait Journals: Clone + Send + Sync + 'static {
    type Driver: JournalDriver;

    /// The partition that the store URL names, or an empty string if it names none.
    fn partition(&self) -> &str;

    fn driver(&self, name: &str) -> Result<Self::Driver, DriverError>;

    /// Creates a journal with its first entry. Returns false if it exists already.
    fn create(&self, name: &str, first_entry: &[u8]) -> impl Future<Output = Result<bool, DriverError>> + Send;

    /// Returns the names of the existing journals. Implementations must check for the assignment last, so that an
    /// assignment created concurrently does not appear to be lost.
    fn names(&self) -> impl Future<Output = Result<Vec<String>, DriverError>> + Send;
}

/// A database that can hold the journals of several partitions.
pub struct Database<J>(pub J);

impl<J: Journals> OtherJournals for Database<J> {
    fn exists<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, DriverError>> {
        Box::pin(async move { Ok(self.0.names().await?.iter().any(|existing| existing == name)) })
    }

    fn numbered_records_of<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<NumberedRecord>, DriverError>> {
        Box::pin(async move {
            if !self.exists(name).await? {
                return Ok(Vec::new());
            }
            Ok(self.load(name).await?.numbered().cloned().collect())
        })
    }
}

impl<J: Journals> Database<J> {
    /// Returns the partition that the URL names, through which the assignment can be read and changed.
    pub fn partition(&self) -> Result<Partition, DriverError> {
        Ok(Partition::new(self.0.partition(), self.0.driver(ASSIGNMENT_MARK)?))
    }

    /// Like [`partition`](Self::partition), but for a starting server, before it creates its journal. If the assignment
    /// was lost, the server remains a standby until an operator recreates it.
    pub async fn partition_for_server(&self, ids: &IdSource) -> Result<Partition, DriverError> {
        let mut partition = self.partition()?;
        self.check_access_exported(&partition).await?;
        let has_assignment = self.ensure_assignment(ids).await?;
        partition.was_lost = !has_assignment;
        partition.others = Some(Box::new(Self(self.0.clone())));
        Ok(partition)
    }

    /// Fails if a server is about to partition a store with invitations or removals, which the other partitions would
    /// not enforce.
    async fn check_access_exported(&self, partition: &Partition) -> Result<(), DriverError> {
        if partition.name().is_empty() {
            return Ok(());
        }
        let read = partition.read().await;
        let is_partitioned = read.is_ok_and(|read| read.assignment.addresses.contains_key(DEFAULT_PARTITION));
        if is_partitioned || !self.exists(DEFAULT_PARTITION).await? {
            return Ok(());
        }

        if self.load(DEFAULT_PARTITION).await?.access.value.needs_export() {
            return Err(rejection(EXPORT_FIRST.to_owned()));
        }
        Ok(())
    }

    /// Creates the initial assignment, in which `default` owns all keys, unless an assignment exists or the URL names
    /// no partition. Returns false if the assignment was lost.
    async fn ensure_assignment(&self, ids: &IdSource) -> Result<bool, DriverError> {
        if self.0.partition().is_empty() || self.partition()?.read().await.is_ok() {
            return Ok(true);
        }
        let names = self.0.names().await?;
        if names.iter().any(|name| name != DEFAULT_PARTITION) {
            return Ok(names.iter().any(|name| name == ASSIGNMENT_MARK));
        }
        let first = AssignmentVersion::first(Assignment::initial(), ids);
        if self.0.create(ASSIGNMENT_MARK, &first.encode()).await? {
            tracing::info!(target: LOG_TARGET, "created the partition assignment; all keys belong to the default partition");
        }
        Ok(true)
    }

    /// Recreates a lost assignment from `owners`, which maps prefixes to partitions. All other keys belong to
    /// `default`.
    pub async fn recreate_assignment(
        &self,
        owners: BTreeMap<String, String>,
        ids: &IdSource,
    ) -> Result<(), DriverError> {
        let mut assignment = Assignment::initial();
        let names = self.0.names().await?;
        if names.iter().all(|name| name == DEFAULT_PARTITION) {
            return Err(rejection(
                "the database is not partitioned, so there is no partition assignment to recreate".to_owned(),
            ));
        }

        for (prefix, name) in owners {
            if name != DEFAULT_PARTITION && !names.contains(&name) {
                return Err(rejection(format!("the database has no partition named {name:?}")));
            }
            assignment.prefixes.insert(prefix, PrefixOwner::new(name, None));
        }

        self.create_assignment(AssignmentVersion::first(assignment, ids), &names, ids)
            .await
    }

    /// Creates the assignment, provided that it is consistent with the locks, freezes and pools in the existing
    /// journals, `names`. Fails if any of them has an active server, which would keep using the assignment that it
    /// already knows.
    async fn create_assignment(
        &self,
        mut first: AssignmentVersion,
        names: &[String],
        ids: &IdSource,
    ) -> Result<(), DriverError> {
        let exists = || rejection("the database already has a partition assignment".to_owned());
        if names.iter().any(|name| name == ASSIGNMENT_MARK) {
            return Err(exists());
        }

        let assignment = &mut first.assignment;
        let mut journals = Vec::new();
        for name in names {
            let Some(journal) = self.load_if_idle(name).await? else {
                return Err(rejection(format!(
                    "partition {name} has an active server; stop all servers first"
                )));
            };
            let keys = journal.records.keys_in_use();
            if let Some(key) = keys.iter().find(|key| !assignment.owns(name, key)) {
                return Err(rejection(format!(
                    "key {} is in use in partition {name}, but the new assignment would give it to another \
                     partition",
                    quoted_name(key)
                )));
            }
            if name != DEFAULT_PARTITION {
                assignment.addresses.entry(name.clone()).or_default();
            }
            journals.push((name, journal));
        }

        let records = Vec::from_iter(journals.iter().map(|(name, journal)| (name.as_str(), &journal.records)));
        adopt_records(assignment, &records)?;

        for (name, journal) in journals {
            let last_token = journal.fence(name, ids).await?;
            assignment.last_token = assignment.last_token.max(last_token);
        }

        let is_created = self.0.create(ASSIGNMENT_MARK, &first.encode()).await?;
        if is_created { Ok(()) } else { Err(exists()) }
    }

    /// Creates an empty journal for the partition that the URL names, and the assignment if it is the first one.
    pub async fn create_empty(&self, first_entry: &[u8], ids: &IdSource) -> Result<(), DriverError> {
        if self.partition_for_server(ids).await?.was_lost {
            return Err(rejection(ASSIGNMENT_LOST.to_owned()));
        }
        self.create(first_entry).await
    }

    /// Restores a backup into the journal that the URL names, and creates the assignment if it is missing. May raise
    /// `backup.tokens_above`.
    pub async fn restore(&self, backup: &mut Backup<'_>, ids: &IdSource) -> Result<(), DriverError> {
        let own = self.0.partition();
        let names = self.0.names().await?;
        if let Some(origin) = &backup.partition
            && (or_default(origin) != or_default(own) || (own.is_empty() && backup.is_partial()))
        {
            let origin = or_default(origin);
            return Err(rejection(format!(
                "this is a backup of partition {origin}; set partition={origin} in the store URL"
            )));
        }
        if names.iter().any(|name| name == or_default(own)) {
            return Err(store_exists());
        }

        if !own.is_empty() {
            if backup.assignment.is_none() && backup.access.needs_export() {
                return Err(rejection(EXPORT_FIRST.to_owned()));
            }
            if let Some(saved) = &backup.assignment {
                self.restore_assignment(saved, &names, ids).await?;
            } else if !self.ensure_assignment(ids).await? {
                return Err(rejection(ASSIGNMENT_LOST.to_owned()));
            }
            self.raise_token_floor(backup).await?;
        }

        self.create(&backup.first_entry(ids)).await
    }

    /// Raises `backup.tokens_above` if necessary, and records it in the assignment's `last_token`.
    ///
    /// Since a backup was taken, keys may have moved between any partitions and taken their fencing tokens with them.
    /// Each partition therefore starts above the tokens of all backups and, if the database is in use, above those of
    /// the latest prefix move.
    async fn raise_token_floor(&self, backup: &mut Backup<'_>) -> Result<(), DriverError> {
        let partition = self.partition()?;
        let present = partition.read().await?;
        if was_used(&present.assignment) {
            backup.start_after(present.assignment.last_token);
        }
        let raise = |assignment: &mut Assignment| {
            assignment.last_token = assignment.last_token.max(backup.tokens_above);
            Ok(())
        };
        partition.change(raise).await?
    }

    /// Creates the journal that the URL names, tagged so that only servers of that partition can use it.
    async fn create(&self, first_entry: &[u8]) -> Result<(), DriverError> {
        let (header, state, changes) = EntryHeader::decode_with_state(verify_checksum(first_entry)?)?;
        let mut entry = Vec::new();
        header.encode_with(self.0.partition(), state, changes, &mut entry);
        let is_created = self.0.create(self.0.partition(), &entry).await?;
        if is_created { Ok(()) } else { Err(store_exists()) }
    }

    /// Creates or updates the database's assignment from `saved`, the assignment in a backup. If the existing
    /// assignment can no longer be replaced, only checks that the partition still owns the prefixes that it had in the
    /// backup.
    ///
    /// Backups of different partitions can contain different versions of the assignment. The newest version wins,
    /// regardless of the order in which they are restored.
    async fn restore_assignment(
        &self,
        saved: &AssignmentVersion,
        names: &[String],
        ids: &IdSource,
    ) -> Result<(), DriverError> {
        let mut restored = saved.assignment.clone();
        let origin = saved.id();
        // Clients must not be redirected to the original store's servers.
        for addresses in restored.addresses.values_mut() {
            addresses.clear();
        }

        if !names.iter().any(|name| name == ASSIGNMENT_MARK) {
            let mut first = AssignmentVersion::first(restored, ids);
            first.restored_from = Some(origin);
            return self.create_assignment(first, names, ids).await;
        }

        let own = self.0.partition();
        let partition = self.partition()?;
        let mut present = AssignmentVersion::clone(&*partition.read().await?);
        let includes_saved = |version: &VersionId| version.journal == origin.journal && version.number >= origin.number;
        if present.restored_from.as_ref().is_some_and(includes_saved) || includes_saved(&present.id()) {
            let received = present.assignment.clone().catch_up(own, &saved.assignment);
            let catch_up = |assignment: &mut Assignment| {
                assignment.catch_up(own, &saved.assignment);
                Ok::<(), DriverError>(())
            };
            partition.change(catch_up).await??;
            warn_about_moves(&received, &present.assignment);
            return Ok(());
        }

        // Restoring a backup that has no assignment creates the initial assignment, which has no addresses and counts
        // as older.
        let is_older = match &present.restored_from {
            Some(earlier) => earlier.journal == origin.journal,
            None => present.assignment.addresses.is_empty(),
        };
        if is_older && !was_used(&present.assignment) {
            restored.last_token = restored.last_token.max(present.assignment.last_token);
            let mut received = Vec::new();
            for name in names {
                received.extend(restored.catch_up(name, &present.assignment));
            }
            warn_about_moves(&received, &restored);
            present.restored_from = Some(origin);
            return partition.replace(&present, restored).await;
        }

        let mut prefixes = restored.prefixes.keys().chain(present.assignment.prefixes.keys());
        match prefixes.find(|prefix| restored.owns(own, prefix) && !present.assignment.owns(own, prefix)) {
            None => Ok(()),
            Some(prefix) => Err(rejection(format!(
                "prefix {} belongs to this partition in the backup, but to another one in the database. \
                 Restore all partitions before you start a server, using either an empty database or a different \
                 prefix= in the store URL",
                quoted_name(prefix)
            ))),
        }
    }

    /// Returns the keys under `prefix` that have a holder, a waiter or a lock delay, according to the owning
    /// partition's journal.
    pub async fn keys_in_use(&self, assignment: &Assignment, prefix: &str) -> Result<Vec<Arc<str>>, DriverError> {
        let records = self.load(owner_of(prefix, assignment)).await?;
        Ok(keys_of(prefix, assignment, &records))
    }

    /// Returns the freezes that apply to any of `keys`, from the journal of the partition that owns `prefix`.
    pub async fn freezes_of(
        &self,
        assignment: &Assignment,
        prefix: &str,
        keys: &[Arc<str>],
    ) -> Result<Vec<Arc<Freeze>>, DriverError> {
        let mut freezes = Vec::new();
        for record in self.load(owner_of(prefix, assignment)).await?.numbered() {
            if let NumberedRecord::Freeze(_, record) = record
                && keys.iter().any(|key| record.longest.scope.contains(key))
            {
                freezes.extend(record.freezes().cloned());
            }
        }
        Ok(freezes)
    }

    /// Watches the partition's journal for as long as a failover would take. Returns true if a server appends an entry
    /// in that time.
    pub async fn has_active_server(&self, name: &str) -> Result<bool, DriverError> {
        Ok(newest_if_idle(&self.0.driver(name)?).await?.is_none())
    }

    /// Completes the move of a prefix if its owning partition has no active server and no ticket under the prefix.
    /// Returns false if nothing was moved.
    ///
    /// Order: the server may merely be stalled, so first fence it by appending an entry directly after those that were
    /// read. A server that takes over later updates the assignment before it opens a shard, so either the move fails or
    /// that server sees it (P2).
    pub async fn hand_over_without_server(&self, prefix: &str, ids: &IdSource) -> Result<bool, DriverError> {
        let partition = self.partition()?;
        let read = partition.read().await?;
        let Some(owner) = read.assignment.prefixes.get(prefix) else {
            return Ok(false);
        };
        if owner.moving_to.is_none() {
            return Ok(false);
        }

        let Some(journal) = self.load_if_idle(&owner.partition).await? else {
            return Ok(false);
        };
        // During a grant pause, any key may have a holder that the store has lost.
        let pause_left = journal.records.pause_left(&journal.newest).unwrap_or_default();
        if !pause_left.is_zero() {
            return Err(rejection(
                "grants are still paused after a restore or data loss in the partition that owns the prefix".to_owned(),
            ));
        }
        if !keys_of(prefix, &read.assignment, &journal.records).is_empty() {
            return Ok(false);
        }

        let last_token = journal.fence(&owner.partition, ids).await?;
        let mut next = read.assignment.clone();
        next.hand_over(prefix, last_token);
        partition.replace(&read, next).await?;
        Ok(true)
    }

    /// Loads a partition's journal, or returns `None` if the partition has an active server.
    async fn load_if_idle(&self, name: &str) -> Result<Option<IdleJournal<J::Driver>>, DriverError> {
        let driver = self.0.driver(name)?;
        let Some(newest) = newest_if_idle(&driver).await? else {
            return Ok(None);
        };
        let records = load_records(&driver, &newest).await?;
        Ok(Some(IdleJournal {
            driver,
            newest,
            records,
        }))
    }

    /// Loads a journal that a server may be writing to concurrently.
    async fn load(&self, name: &str) -> Result<LiveRecords, DriverError> {
        let driver = self.0.driver(name)?;
        let attempt = || async { load_records(&driver, &driver.newest().await?).await };
        match attempt().await {
            // The server may have trimmed old entries during the read, so retry once.
            Err(DriverError::Damaged(_)) => attempt().await,
            loaded => loaded,
        }
    }
}

/// A journal that has been idle: either it has no active server, or that server is stalled.
struct IdleJournal<D> {
    driver: D,
    newest: EntryHeader,
    records: LiveRecords,
}

impl<D: JournalDriver> IdleJournal<D> {
    /// Fences the journal: appends an entry that forces every server to take over before it writes again. Fails if a
    /// server has written since the records were read. Returns an upper bound on the journal's fencing tokens, which
    /// holds even if the database has lost entries (J5).
    async fn fence(self, partition: &str, ids: &IdSource) -> Result<u64, DriverError> {
        let mut fence = self.newest.clone();
        fence.id = EntryId {
            number: self.newest.id.number + 1,
            writer: ids.draw_id(),
        };
        fence.is_shutdown = true;
        let mut entry = Vec::new();
        fence.encode_with(partition, WriterState::default(), &[], &mut entry);
        self.driver.append(fence.id, &entry, self.newest.id).await?;
        let mark = self.records.highest_mark();
        let now = number_at(unix_time());
        Ok(after_takeover(mark, fence.unix_seconds, now, ids))
    }
}

/// Updates a new assignment so that the successful runs, freezes and pools in `journals` are preserved. Fails if a
/// server would delete the only copy of a freeze or pool. There can be two copies, because after a move the previous
/// owner keeps its copy until its server runs again.
fn adopt_records(assignment: &mut Assignment, journals: &[(&str, &LiveRecords)]) -> Result<(), DriverError> {
    let mut kept = BTreeSet::new();
    let mut deleted = Vec::new();
    for &(name, records) in journals {
        for record in records.numbered() {
            let (kind, scope) = match record {
                NumberedRecord::Freeze(_, record) if record.longest.unix_end() > unix_time() => {
                    ("freeze", record.longest.scope.clone())
                }
                NumberedRecord::Pool(_, pool) => ("pool", Scope::new(Arc::clone(&pool.key), true)),
                NumberedRecord::Run(run) if run.is_binding() => {
                    assignment.fetch_runs(run.key(), name);
                    continue;
                }
                _ => continue,
            };
            assignment.has_definitions = true;
            if assignment.owners(&scope).any(|(_, owner)| owner.keeper() == name) {
                kept.insert((kind, scope));
            } else {
                deleted.push((name, kind, scope));
            }
        }
    }

    for (name, kind, scope) in deleted {
        let prefix = Arc::clone(&scope.prefix);
        if !kept.contains(&(kind, scope)) {
            return Err(rejection(format!(
                "{kind} {} would be lost because it is stored in partition {name}, which would no longer own \
                 the matching keys. Keep the prefix in that partition with `ticketlock partitions --recreate \
                 PREFIX={name}`",
                quoted_name(&prefix)
            )));
        }
    }
    Ok(())
}

/// Warns about prefixes that moved between the backups of two partitions, and about the data that the backups may lack
/// as a result.
fn warn_about_moves(received: &[RunTransfer], assignment: &Assignment) {
    for RunTransfer { to, from, prefix, .. } in received {
        let definitions = if assignment.has_definitions {
            format!(
                ". The prefix's freezes and pools are lost if the data in {from} is newer than the move. Check \
                 `ticketlock freezes` and `ticketlock pool ls` before clients connect, or use a newer backup of {to}"
            )
        } else {
            String::new()
        };
        tracing::warn!(
            target: LOG_TARGET,
            "the backup of partition {to} predates the move of prefix {} from partition {from}, so the \
             prefix's recorded runs will be copied from {from}{definitions}", quoted_name(prefix)
        );
    }
}

/// Returns the partition that owns a prefix.
fn owner_of<'a>(prefix: &str, assignment: &'a Assignment) -> &'a str {
    match assignment.find(prefix) {
        Some((_, owner)) => &owner.partition,
        None => DEFAULT_PARTITION,
    }
}

/// Returns true if a server has started with this assignment.
fn was_used(assignment: &Assignment) -> bool {
    assignment.addresses.values().any(|addresses| !addresses.is_empty())
}

/// Watches the journal for as long as a failover would take. Returns the newest entry, or `None` if a server appends
/// another entry in that time.
async fn newest_if_idle(driver: &impl JournalDriver) -> Result<Option<EntryHeader>, DriverError> {
    let first = driver.newest().await?;
    let clock = Clock::new();
    while clock.uptime() < FAILOVER_TIMEOUT + TAKEOVER_TIME {
        clock.sleep(CHECK_INTERVAL).await;
        if driver.newest().await?.id != first.id {
            return Ok(None);
        }
    }
    Ok(Some(first))
}

/// Returns the keys in use whose longest matching prefix in the assignment is `prefix`.
fn keys_of(prefix: &str, assignment: &Assignment, records: &LiveRecords) -> Vec<Arc<str>> {
    let has_prefix = |key: &Arc<str>| assignment.find(key).is_some_and(|(found, _)| found == prefix);
    records.keys_in_use().into_iter().filter(has_prefix).collect()
}

/// Maps the empty partition name to `default`, because an unpartitioned store uses that partition's journal.
fn or_default(name: &str) -> &str {
    if name.is_empty() { DEFAULT_PARTITION } else { name }
}

fn store_exists() -> DriverError {
    let message = "the database already contains a store with this prefix= and partition=; nothing was changed. Use \
         an empty database, or set a different prefix= in the store URL";
    DriverError::Failed(message.to_owned())
}

fn rejection(problem: String) -> DriverError {
    DriverError::Failed(problem + "; nothing was changed")
}
