//! The etcd store: a journal in an etcd cluster, shared by one active server and its standbys.
//!
//! Each entry has its own key, which contains the entry's number and writer ID. A transaction adds an entry only if its
//! predecessor exists and no other entry has the same number, so two servers can never both append after the same
//! entry.
//!
//! Requests are hedged across the cluster's members. Hedging preserves J1 and J2: all attempts carry the same entry and
//! conditions, so at most one writes it, and etcd makes an entry visible only after a quorum has persisted it.

mod compaction;
mod hedged_write;
mod neighbours;
mod pages;
mod prefixes;
mod requests;
mod reserve;
mod status_table;
mod url;

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::partition::DEFAULT_PARTITION;
use ticketlock_core::sharding::ShardCount;
use ticketlock_etcd::{
    Client, Config, DeleteRangeRequest, KeyValue, MemberStatus, Operation, RangeRequest, RequestOp, TxnRequest,
};
use ticketlock_input::credentials::Credentials;
use ticketlock_input::lookup::KnownStore;

use crate::store::journal::{
    ASSIGNMENT_MARK, Database, DriverError, EntryHeader, EntryId, JournalContent, JournalDriver, JournalStore,
    Journals, StoreIdentity, first_entry,
};
use crate::store::maintenance::{Maintenance, MaintenanceTask};
use crate::store::roster::Roster;
use crate::store::{Logins, SharedCredentials};
use crate::sync::{Handle, Mutex};
use crate::system::clock::Clock;
use crate::system::random::IdSource;
use crate::text::quoted_name;
use compaction::{Compactor, HEADER_BYTES_MAX, history_bytes};
use hedged_write::hedged_write;
use neighbours::find_foreign_key;
use prefixes::EtcdJournals;
use requests::{check_version, driver_error, if_permitted, is_permission_denied, no_keys, put_key, read_key};
use reserve::Reserve;
use url::ClusterUrl;

/// How long to wait for a response before also sending the request to the next member.
const HEDGE_DELAY: Duration = Duration::from_millis(700);
/// Matches the etcd client's response timeout for each member.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The suffix of the key that holds the first bytes of the newest entry, including its header.
const NEWEST: &str = "newest";
/// The Kubernetes API server coordinates its compactions through this key.
const KUBERNETES_COMPACTION_KEY: &str = "compact_rev_key";
/// Larger entries are split into parts of this size, because etcd limits requests to 1.5 MiB.
const PART_BYTES_MAX: usize = 1024 * 1024;

/// Opens the journal in an etcd cluster, creating it if necessary. `address` is the address at which clients reach this
/// server. A caller that retries passes the same `credentials` to each attempt, so that they are loaded only once.
pub async fn open(
    url: &str,
    credentials: SharedCredentials,
    address: String,
    shards: ShardCount,
    clock: Clock,
    ids: &IdSource,
) -> Result<(JournalStore, Logins), DriverError> {
    let driver = EtcdDriver::of(url, &credentials, None, None)?;
    let durability = driver.check_cluster().await?;
    let database = Database(EtcdJournals::new(url, credentials, &driver));
    let partition = database.partition_for_server(ids).await?;

    driver
        .create(&first_entry(StoreIdentity::new(shards, ids), &[]))
        .await?;
    let client = driver.client()?;
    let reserved = client.try_members(|| driver.reserve.create(&client)).await;
    reserved.map_err(|error| driver_error(&error))?;

    // Drop the client. Its connections are bound to the Tokio runtime that first used them, and the journal writer has
    // its own runtime.
    *driver.client.lock() = None;
    let properties = ("etcd", durability);
    let Database(prefixes) = database;
    // With a driver of its own, the roster's failures never move the journal's requests to another member.
    let roster = Roster::new(&address, prefixes.driver(prefixes.partition())?, clock);
    let mut store = JournalStore::start_shared(partition, driver, properties, address, shards, clock, ids).await?;
    store.set_roster(roster);
    let probe = prefixes.login_probe()?;
    let logins = store.logins(prefixes.into_credential_check()?, probe);
    Ok((store, logins))
}

/// Returns whether the journal that `url` names exists.
pub async fn exists(url: &str, credentials: &SharedCredentials) -> Result<bool, DriverError> {
    let driver = EtcdDriver::of(url, credentials, None, None)?;
    Ok(driver.read_newest().await?.is_some())
}

/// Returns the journals at `url`, for restores and for the partition assignment.
pub fn database(url: &str) -> Result<Database<impl Journals + use<>>, DriverError> {
    let credentials = SharedCredentials::default();
    let driver = EtcdDriver::of(url, &credentials, None, None)?;
    Ok(Database(EtcdJournals::new(url, credentials, &driver)))
}

/// Reads the contents of the store at `url`.
pub async fn inspect(url: &str) -> Result<JournalContent, DriverError> {
    JournalContent::read(&EtcdDriver::new(url)?).await
}

/// Whether an etcd key holds an entry or one part of a large entry.
#[derive(Clone, Copy)]
enum KeyKind {
    Entry,
    Part,
}

/// The number of the last entry that this driver appended, and an etcd revision that contains that entry.
#[derive(Clone, Copy, Default)]
struct Appended {
    number: u64,
    revision: i64,
}

/// A journal driver that stores entries under an etcd key prefix.
pub struct EtcdDriver {
    config: Config,
    credentials: Arc<Credentials>,
    /// The store ID that a cached address must report. It comes from the journal that the URL names, even if this
    /// driver is for another journal in the cluster.
    store: Arc<KnownStore>,
    prefix: String,
    /// The partition name, or empty if the store is not partitioned.
    partition: String,
    /// `None` with `compact=off`, which leaves compaction to the operator.
    compactor: Option<Compactor>,
    /// True if the URL has `compact=`.
    is_compaction_chosen: bool,
    client: Mutex<Option<Client>>,
    appended: Mutex<Appended>,
    /// How many entries the next read asks for.
    page_count: Mutex<i64>,
    maintenance: Maintenance,
    reserve: Reserve,
}

impl EtcdDriver {
    /// Creates a driver for the cluster at `url`. It connects lazily.
    pub fn new(url: &str) -> Result<Self, DriverError> {
        Self::of(url, &SharedCredentials::default(), None, None)
    }

    /// Creates a driver. If `partition` is set, it overrides the partition in the URL.
    fn of(
        url: &str,
        credentials: &SharedCredentials,
        partition: Option<&str>,
        store: Option<Arc<KnownStore>>,
    ) -> Result<Self, DriverError> {
        let invalid = |problem| DriverError::Failed(format!("invalid etcd store URL: {problem}"));
        let url = ClusterUrl::parse(url, credentials).map_err(invalid)?;
        let partition = partition.unwrap_or(&url.partition).to_owned();
        let prefix = match partition.as_str() {
            "" | DEFAULT_PARTITION => url.prefix,
            ASSIGNMENT_MARK => format!("{}partitions/", url.prefix),
            name => format!("{}partition/{name}/", url.prefix),
        };
        let own_store = || Arc::new(KnownStore::new(format!("{prefix}{NEWEST}"), EntryHeader::store_id_in));
        let store = store.unwrap_or_else(own_store);
        let maintenance = Maintenance::default();
        // A full etcd would stop all its applications, so compaction is the default.
        let compacts = url.compacts.unwrap_or(true);

        Ok(Self {
            reserve: Reserve::new(
                &url.config,
                &url.credentials,
                Arc::clone(&store),
                &prefix,
                compacts,
                maintenance.clone(),
            ),
            compactor: compacts.then(|| Compactor::new(&prefix, maintenance.clone())),
            is_compaction_chosen: url.compacts.is_some(),
            config: url.config,
            credentials: url.credentials,
            store,
            prefix,
            partition,
            client: Mutex::default(),
            appended: Mutex::default(),
            page_count: Mutex::new(1),
            maintenance,
        })
    }

    /// Returns the etcd client, creating it on first use.
    fn client(&self) -> Result<Client, DriverError> {
        let mut client = self.client.lock();
        match &*client {
            Some(client) => Ok(client.clone()),
            None => {
                let store = Some(Arc::clone(&self.store));
                let created = Client::with_credentials(self.config.clone(), Arc::clone(&self.credentials), store);
                let created = created.map_err(|error| driver_error(&error))?;
                Ok(client.insert(created).clone())
            }
        }
    }

    /// Checks the etcd version and who compacts. Returns a description of the failures that a committed entry survives.
    async fn check_cluster(&self) -> Result<&'static str, DriverError> {
        let client = self.client()?;
        let status = client
            .hedged(|member| async move { if_permitted(member.status().await) })
            .await;
        match status.map_err(|error| driver_error(&error))? {
            Some(MemberStatus { version, .. }) => {
                check_version(&version).map_err(|problem| DriverError::Failed(format!("etcd {version}: {problem}")))?;
            }
            None => tracing::warn!(
                "skipping the etcd version check because reading the cluster status requires the root role"
            ),
        }

        self.check_compaction().await?;
        self.check_neighbours().await?;

        let voters = client.hedged(|member| async move { if_permitted(member.voter_count().await) });
        Ok(match voters.await.map_err(|error| driver_error(&error))? {
            None => "survives a restart of etcd, whose number of nodes is unknown",
            Some(0..=2) => "survives a restart of etcd, but not the loss of a node",
            Some(3 | 4) => "survives the loss of one node of etcd",
            Some(_) => "survives the loss of two nodes of etcd",
        })
    }

    /// Fails if this driver would compact the etcd of a Kubernetes cluster, which would break that cluster's watches. The
    /// check is limited to URLs with a client certificate, which such an etcd requires.
    async fn check_compaction(&self) -> Result<(), DriverError> {
        if self.compactor.is_none() || self.credentials.identity.is_none() {
            return Ok(());
        }
        let request = &RangeRequest {
            key: KUBERNETES_COMPACTION_KEY.into(),
            ..RangeRequest::default()
        };
        let client = self.client()?;
        let found = client.hedged(|member| async move { if_permitted(member.range(request.clone()).await) });
        let found = found.await.map_err(|error| driver_error(&error))?;
        if found.is_none_or(|found| found.kvs.is_empty()) {
            return Ok(());
        }
        Err(DriverError::Failed(format!(
            "this etcd is compacted by a Kubernetes API server (it has the key {KUBERNETES_COMPACTION_KEY}); \
             use a separate etcd, or add compact=off to the store URL"
        )))
    }

    /// Fails if the journal does not exist yet, and would discard other applications' history without being told to.
    async fn check_neighbours(&self) -> Result<(), DriverError> {
        if self.is_compaction_chosen || self.read_newest().await?.is_some() {
            return Ok(());
        }
        let found = find_foreign_key(&self.client()?, &self.prefix).await;
        let Some(key) = found.map_err(|error| driver_error(&error))? else {
            return Ok(());
        };
        Err(DriverError::Failed(format!(
            "cannot create the store: this etcd has keys of another application, such as {}, and compacting it would \
             discard their history too. Add compact=off to the store URL if etcd compacts itself, or compact=on to let \
             Ticketlock compact it; see docs/reference/stores.md#compaction-and-space-quota",
            quoted_name(&String::from_utf8_lossy(&key))
        )))
    }

    /// Creates the journal with its first entry. Returns false if it exists already.
    pub async fn create(&self, first_entry: &[u8]) -> Result<bool, DriverError> {
        // Order: read first, because a full cluster rejects the transaction below even if the journal already exists.
        if self.read_newest().await?.is_some() {
            return Ok(false);
        }
        let request = TxnRequest {
            compare: vec![no_keys(self.newest_key(), Vec::new())],
            success: self.put_entry(EntryId::default(), first_entry).await?,
            failure: Vec::new(),
        };
        let client = self.client()?;
        // Not hedged, because a second attempt would mistake the new journal for an existing one.
        let response = client.try_members(|| client.txn(request.clone())).await;
        Ok(response.map_err(|error| driver_error(&error))?.succeeded)
    }

    /// Returns the first bytes of the newest entry, including its header, or `None` if there is no journal.
    async fn read_newest(&self) -> Result<Option<Vec<u8>>, DriverError> {
        let newest = self.range(self.newest_key(), Vec::new(), 1).await?.pop();
        if let Some(newest) = &newest
            && newest.key == self.store.request.as_bytes()
        {
            self.store.learn(&newest.value);
        }
        Ok(newest.map(|newest| newest.value))
    }

    fn newest_key(&self) -> Vec<u8> {
        format!("{}{NEWEST}", self.prefix).into()
    }

    /// Returns the prefix of all keys of this kind.
    fn keys(&self, kind: KeyKind) -> String {
        let kind = match kind {
            KeyKind::Entry => "entries",
            KeyKind::Part => "parts",
        };
        format!("{}{kind}/", self.prefix)
    }

    /// Returns the prefix of all keys of this kind for one entry number.
    fn key_prefix_of(&self, kind: KeyKind, number: u64) -> String {
        format!("{}{number:020}/", self.keys(kind))
    }

    /// Returns the key of an entry, or the key prefix of its parts.
    fn key(&self, kind: KeyKind, id: EntryId) -> Vec<u8> {
        (self.key_prefix_of(kind, id.number) + &id.writer_hex()).into()
    }

    /// Returns the operations that add an entry. For a large entry, this method first writes the parts to etcd, and the
    /// entry's own key gets an empty value.
    async fn put_entry(&self, id: EntryId, entry: &[u8]) -> Result<Vec<RequestOp>, DriverError> {
        let mut value = entry;
        if entry.len() > PART_BYTES_MAX {
            for (number, part) in entry.chunks(PART_BYTES_MAX).enumerate() {
                let key = [self.key(KeyKind::Part, id), format!("/{number:04}").into()].concat();
                let request = TxnRequest {
                    success: vec![put_key(key.clone(), part.to_vec())],
                    ..TxnRequest::default()
                };
                let written = hedged_write(&self.client()?, &key, &request).await;
                written.map_err(|error| driver_error(&error))?;
            }
            value = &[];
        }

        let header = entry.get(..HEADER_BYTES_MAX).unwrap_or(entry);
        Ok(vec![
            put_key(self.key(KeyKind::Entry, id), value.to_vec()),
            put_key(self.newest_key(), header.to_vec()),
        ])
    }

    /// Returns at most `limit` key-value pairs from `key` up to `range_end`. An empty `range_end` selects only `key`.
    async fn range(&self, key: Vec<u8>, range_end: Vec<u8>, limit: i64) -> Result<Vec<KeyValue>, DriverError> {
        let request = &RangeRequest {
            key,
            range_end,
            limit,
            ..RangeRequest::default()
        };
        let client = self.client()?;
        let found = client.hedged(|member| async move { member.range(request.clone()).await });
        Ok(found.await.map_err(|error| driver_error(&error))?.kvs)
    }

    /// Appends an entry. `DriverError::Full` means that the entry was not written.
    async fn add_entry(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        let own = self.key(KeyKind::Entry, id);
        let same_number = self.key_prefix_of(KeyKind::Entry, id.number);
        let next_number = self.key_prefix_of(KeyKind::Entry, id.number + 1);
        let mut request = TxnRequest {
            compare: vec![
                requests::exists(self.key(KeyKind::Entry, after)),
                no_keys(same_number.into(), next_number.into()),
            ],
            success: self.put_entry(id, entry).await?,
            // If the conditions fail, check whether an earlier attempt has already written the entry.
            failure: vec![read_key(own.clone())],
        };
        let added_bytes = history_bytes(&own, entry);
        if let Some(compactor) = &self.compactor {
            if self.appended.lock().number != after.number {
                compactor.reload();
            }
            request.success.extend(compactor.operation(added_bytes));
        }

        let client = self.client()?;
        let appended = hedged_write(&client, &own, &request).await;
        match appended.map_err(|error| driver_error(&error)) {
            Ok(response) if response.succeeded || response.first(0).is_some() => {
                let revision = response.revision();
                *self.appended.lock() = Appended {
                    number: id.number,
                    revision,
                };
                if let Some(compactor) = &self.compactor {
                    compactor.after_append(client, &response, added_bytes, self.reserve.exists());
                }
                Ok(())
            }
            Ok(_) => Err(DriverError::Taken),
            // A full cluster does not return the transaction's result, so check separately whether this attempt or an
            // earlier one has written the entry.
            Err(DriverError::Full) if !self.range(own.clone(), Vec::new(), 1).await?.is_empty() => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl JournalDriver for EtcdDriver {
    fn is_shared(&self) -> bool {
        true
    }

    fn reserve_space(&self) -> bool {
        let exists = self.reserve.exists();
        if exists {
            // The previous active server may have deleted the reserve.
            self.reserve.check();
        } else {
            self.reserve.restore();
        }
        exists
    }

    fn has_reserve(&self) -> bool {
        self.reserve.exists()
    }

    fn full_reason(&self) -> &'static str {
        "etcd has reached its space quota"
    }

    fn maintenance(&self) -> Maintenance {
        self.maintenance.clone()
    }

    fn newest_timeout(&self) -> Duration {
        HEDGE_DELAY * u32::try_from(self.config.endpoints.len()).unwrap_or(u32::MAX) + MEMBER_TIMEOUT
    }

    fn may_await_lookup(&self) -> bool {
        self.store.id().is_none()
    }

    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        let (header, _) = self.newest_with_access().await?;
        Ok(header)
    }

    async fn newest_with_access(&self) -> Result<(EntryHeader, Option<u64>), DriverError> {
        let missing = || DriverError::Failed(format!("etcd has no store with the prefix {}", self.prefix));
        let header = self.read_newest().await?.ok_or_else(missing)?;
        let access_digest = EntryHeader::access_digest_in(&header);
        Ok((EntryHeader::decode_for(&self.partition, &header)?, access_digest))
    }

    async fn append(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        let appended = self.add_entry(id, entry, after).await;
        if appended == Err(DriverError::Full) {
            self.reserve.release();
        }
        appended
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        self.read_entries(|count| self.read_page(from, count)).await
    }

    async fn read_after(&self, last: EntryId) -> Result<Vec<Vec<u8>>, DriverError> {
        self.read_entries(|count| self.read_page_after(last, count)).await
    }

    async fn trim(&self, low: u64, because: EntryId) {
        let Ok(client) = self.client() else { return };
        let delete = |kind| {
            let key = self.key_prefix_of(kind, 0).into();
            let range_end = self.key_prefix_of(kind, low).into();
            Operation::DeleteRange(DeleteRangeRequest { key, range_end }).into()
        };
        let request = TxnRequest {
            compare: vec![requests::exists(self.key(KeyKind::Entry, because))],
            success: vec![delete(KeyKind::Entry), delete(KeyKind::Part)],
            failure: Vec::new(),
        };

        let maintenance = self.maintenance.clone();
        // Delete in the background, so that the journal writer is not blocked.
        Handle::current().spawn(async move {
            match client.txn(request).await {
                Err(error) if is_permission_denied(&error) => {
                    maintenance.record_permanent_failure(MaintenanceTask::JournalTrim, error);
                }
                result => maintenance.record(MaintenanceTask::JournalTrim, result.map(drop)),
            }
        });
    }
}
