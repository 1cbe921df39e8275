//! The PostgreSQL store: a journal in a table that several servers can share. One server is active and the others are
//! standbys.
//!
//! Each statement runs in its own transaction. The connections run on the journal writer's runtime, so a client
//! disconnect never cancels a statement.

mod connection;
mod durability;
mod errors;
mod status_table;
mod tables;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ticketlock_core::sharding::ShardCount;
use ticketlock_postgres::{Connection, warn_about_second_table};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{SimpleQueryMessage, Statement};

use crate::store::journal::{
    Database, DriverError, EntryHeader, EntryId, ForkCheck, JournalContent, JournalDriver, JournalStore, Journals,
    StoreIdentity, first_entry,
};
use crate::store::maintenance::{Maintenance, MaintenanceTask};
use crate::store::roster::Roster;
use crate::store::{Logins, Role, SharedCredentials, Store as _};
use crate::sync::{AsyncMutex, AtomicBool, Handle, Mutex, Ordering, watch};
use crate::system::clock::Clock;
use crate::system::random::IdSource;
use connection::{DatabaseUrl, has_warning, table_name};
use durability::DurabilityCheck;
use errors::{creation_error, driver_error, read_error, timed_out};
use tables::Tables;

/// How many leading bytes of an entry are fetched to decode its header.
const HEADER_BYTES_MAX: i32 = 1024;
/// The maximum number of entries fetched per query. Most entries of a mostly idle server are heartbeats, and a large
/// store retains hundreds of thousands of them.
const READ_COUNT: i64 = 4096;
/// A query fetches no more entries once their total size has reached this. Sending a page counts toward the
/// administrator's `statement_timeout`, so a larger one can fail forever on a slow link. A smaller one slows down
/// takeovers, because each query scans [`READ_COUNT`] rows.
const READ_BYTES: i64 = 1024 * 1024;
/// The advisory lock key that serializes table creation, because concurrent `create table if not exists` statements can
/// fail. Each append also tries to take a shared lock on this key paired with the table's OID, so that a new writer can
/// wait for an append in progress before it tries its own.
const ADVISORY_LOCK: i64 = 7_310_580;
/// The connect timeout at startup. A hosted database may have to wake up first.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// The connect timeout after startup. It is short because the address may point to a different machine after a database
/// failover.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The timeout for reading the header of the newest entry.
const HEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the server checks the database's replication status, and whether the journal has forked.
const DURABILITY_INTERVAL: Duration = Duration::from_secs(2);
/// How often a standby checks that it has write access.
const WRITE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for reading [`READ_COUNT`] entries.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Opens the journal in a PostgreSQL database, or creates it there. `address` is the address at which clients reach
/// this server. A caller that retries passes the same `credentials` to each attempt, so that they are loaded only once.
pub async fn open(
    url: &str,
    credentials: SharedCredentials,
    address: String,
    shards: ShardCount,
    clock: Clock,
    ids: &IdSource,
) -> Result<(JournalStore, Logins), DriverError> {
    let database = Database(Tables::new(url, credentials)?);
    let Database(tables) = &database;
    let new_driver = || tables.driver(tables.partition());
    let driver = new_driver()?;
    let partition = database.partition_for_server(ids).await?;

    let first = first_entry(StoreIdentity::new(shards, ids), &[]);
    tables.create(tables.partition(), &first).await?;

    let mut observer = new_driver()?;
    observer.maintenance = driver.maintenance();
    let properties = ("postgres", observer.durability().await?);
    let has_transaction_pooler = Arc::clone(&observer.has_transaction_pooler);
    let observer = Arc::new(AsyncMutex::new(observer));
    let roster = Roster::new(&address, Arc::clone(&observer), clock);
    let mut store = JournalStore::start_shared(partition, driver, properties, address, shards, clock, ids).await?;
    store.has_transaction_pooler = has_transaction_pooler;
    store.set_roster(roster);
    let durability = Arc::downgrade(&store.durability);
    Handle::current().spawn(PostgresDriver::monitor(observer, durability, store.fork_check(), clock));
    if let Some(role) = store.info().role() {
        let obstacle = Arc::downgrade(&store.write_obstacle);
        Handle::current().spawn(new_driver()?.monitor_write_access(obstacle, role, clock));
    }

    let check = new_driver()?.database.into_credential_check();
    let logins = store.logins(check, new_driver()?.database.into_login_probe());
    Ok((store, logins))
}

/// Returns whether the journal that `url` names exists.
pub async fn exists(url: &str, credentials: &SharedCredentials) -> Result<bool, DriverError> {
    let driver = PostgresDriver::of(url, credentials, None)?;
    let connection = driver.database.connect(START_TIMEOUT).await?;
    let query = "select to_regclass($1) is not null";
    let table = [(&driver.table as _, Type::TEXT)];
    let rows = tokio::time::timeout(START_TIMEOUT, connection.client.query_typed(query, &table)).await;
    let rows = rows.map_err(|_| timed_out())?.map_err(|error| driver_error(&error))?;
    Ok(rows.iter().any(|row| row.get(0)))
}

/// Returns the journals at `url`, for restores and for the partition assignment.
pub fn database(url: &str) -> Result<Database<impl Journals + use<>>, DriverError> {
    Ok(Database(Tables::new(url, SharedCredentials::default())?))
}

/// Reads a consistent snapshot of the store in a database. A server may be using the store at the same time.
pub async fn inspect(url: &str) -> Result<JournalContent, DriverError> {
    let driver = PostgresDriver::new(url)?;
    let connection = driver.database.connect(START_TIMEOUT).await?;
    let snapshot = connection
        .client
        .batch_execute("begin isolation level repeatable read read only");
    snapshot.await.map_err(|error| driver_error(&error))?;
    // Route all following reads through this connection, so that they see the same snapshot.
    driver.reads.lock().push_back(Arc::new(connection));
    JournalContent::read(&driver).await
}

/// Stores the journal in a table.
pub struct PostgresDriver {
    database: DatabaseUrl,
    table: String,
    /// True if this is the journal that the URL names, rather than another journal in the same database.
    is_named_by_url: bool,
    /// The connection for appends, with its prepared statement. It is reused only after a success, because a statement
    /// may still be running after an error.
    writes: Mutex<Option<(Connection, Statement)>>,
    /// The idle connections for reads, durability checks and trims. Reads and checks put theirs back only after a success,
    /// for the same reason as `writes`. A standby has a second one once a poll has overlapped with reading a page. It
    /// uses them in turn, so that neither fails unnoticed.
    reads: Mutex<VecDeque<Arc<Connection>>>,
    /// Set when an append starts and cleared when its insert succeeds, so it stays set if the append fails or the
    /// caller stops waiting. The next append or header read then drops the `reads` connections.
    is_append_unresolved: AtomicBool,
    durability: DurabilityCheck,
    /// Set by the durability check and never cleared, because an idle pool keeps using the same backend.
    has_transaction_pooler: Arc<AtomicBool>,
    maintenance: Maintenance,
}

impl PostgresDriver {
    /// Creates a driver for the database at this URL. Connections are opened on demand.
    pub fn new(url: &str) -> Result<Self, DriverError> {
        Self::of(url, &SharedCredentials::default(), None)
    }

    /// Creates a driver. If `partition` is set, it overrides the partition in the URL.
    fn of(url: &str, credentials: &SharedCredentials, partition: Option<&str>) -> Result<Self, DriverError> {
        let mut database = DatabaseUrl::parse(url, credentials)?;
        let is_named_by_url = partition.is_none_or(|partition| partition == database.partition);
        if let Some(partition) = partition {
            partition.clone_into(&mut database.partition);
        }
        Ok(Self {
            table: table_name(&database.prefix, &database.partition),
            is_named_by_url,
            database,
            writes: Mutex::default(),
            reads: Mutex::default(),
            is_append_unresolved: AtomicBool::new(false),
            durability: DurabilityCheck::default(),
            has_transaction_pooler: Arc::default(),
            maintenance: Maintenance::default(),
        })
    }

    /// Creates the table with its first entry. Returns false if it exists already.
    pub async fn create(&self, first_entry: &[u8]) -> Result<bool, DriverError> {
        let mut connection = self.database.connect_with_fresh_dns().await?;
        let create = async {
            let transaction = connection.client.transaction().await?;
            // Another server that is starting holds the advisory lock until it commits, which may be slow.
            let wait = format!("set local lock_timeout = {}", START_TIMEOUT.as_millis());
            transaction.batch_execute(&wait).await?;
            transaction
                .execute("select pg_advisory_xact_lock($1)", &[&ADVISORY_LOCK])
                .await?;
            let table = &self.table;
            let existing = transaction.query_one("select to_regclass($1)::text", &[table]).await?;
            if existing.get::<_, Option<&str>>(0).is_some() {
                return Ok(false);
            }

            let create = format!(
                "create table {table} (number bigint primary key, writer bytea not null, data bytea not null); \
                 alter table {table} alter column data set storage external"
            );
            transaction.batch_execute(&create).await?;
            let insert = format!("insert into {table} values (0, $1, $2)");
            let writer = EntryId::default().writer;
            transaction
                .execute(&insert, &[&writer.as_slice(), &first_entry])
                .await?;
            transaction.commit().await?;
            Ok(true)
        };
        let created: Result<bool, tokio_postgres::Error> = create.await;
        warn_about_second_table(&connection.client, &self.table, "writer", "prefix=SCHEMA. in the URL").await;

        match created {
            Ok(is_new) => Ok(is_new),
            Err(error) => Err(creation_error(&connection.client, &self.table, &error).await),
        }
    }

    /// Determines from the database's configuration and replicas which failures a committed entry survives.
    pub async fn durability(&self) -> Result<&'static str, DriverError> {
        let connection = self.reader(START_TIMEOUT).await?;
        self.detect_transaction_pooler(&connection).await;
        let durability = self.durability.run(&connection.client).await;
        if durability.is_err() {
            // A transaction pooler can make every check fail. The connection is about to be closed, so this is the last
            // chance to compare its backends.
            self.detect_transaction_pooler(&connection).await;
        }

        let durability = durability.map_err(|error| driver_error(&error))?;
        self.reads.lock().push_back(connection);
        Ok(durability)
    }

    async fn detect_transaction_pooler(&self, connection: &Connection) {
        if connection.has_changed_backend().await {
            self.has_transaction_pooler.store(true, Ordering::Relaxed);
        }
    }

    /// Until the store is dropped, periodically checks for a forked journal, and refreshes the reported durability
    /// because replicas come and go.
    async fn monitor(
        observer: Arc<AsyncMutex<Self>>,
        reported: Weak<Mutex<&'static str>>,
        fork_check: ForkCheck,
        clock: Clock,
    ) {
        while reported.strong_count() > 0 {
            clock.sleep(DURABILITY_INTERVAL).await;
            let driver = observer.lock().await;
            let check = async {
                // Order: look for a fork first, because the durability check keeps failing if the user lacks a privilege.
                if fork_check.is_needed() {
                    driver.report_newest_entry(&fork_check).await?;
                }
                driver.durability().await
            };
            let checked = tokio::time::timeout(START_TIMEOUT, check).await;
            let checked = checked.unwrap_or_else(|_| Err(timed_out()));
            let result = checked.as_ref().map(drop);
            driver.maintenance.record(MaintenanceTask::ReplicationCheck, result);
            let Ok(durability) = checked else { continue };

            let Some(reported) = reported.upgrade() else { return };
            let earlier = std::mem::replace(&mut *reported.lock(), durability);
            if earlier != durability {
                tracing::warn!(durability, "the store's durability changed");
            }
        }
    }

    /// Passes the newest entry's header to `fork_check`. Fails only if it cannot connect. A failed read is ignored and
    /// keeps the connection, so it causes neither a warning nor another login.
    async fn report_newest_entry(&self, fork_check: &ForkCheck) -> Result<(), DriverError> {
        let connection = self.reader(START_TIMEOUT).await?;
        let table = &self.table;
        let query = format!("select substring(data for {HEADER_BYTES_MAX}) from {table} order by number desc limit 1");
        let rows = connection.client.query_typed(&query, &[]).await.unwrap_or_default();
        self.reads.lock().push_back(connection);

        if let Some(row) = rows.first()
            && let Ok(entry) = row.try_get::<_, &[u8]>(0)
            && let Ok((header, _)) = EntryHeader::decode(entry)
        {
            fork_check.report(header);
        }
        Ok(())
    }

    /// Periodically checks that a standby could write, and reports any error, until the store is dropped. The standby's
    /// polling does not test this: its connection stays open after a password change, whereas a takeover needs a new
    /// connection.
    async fn monitor_write_access(
        self,
        reported: Weak<Mutex<Option<String>>>,
        role: watch::Receiver<Role>,
        clock: Clock,
    ) {
        loop {
            clock.sleep(WRITE_CHECK_INTERVAL).await;
            let Some(reported) = reported.upgrade() else { return };

            let is_active = *role.borrow() == Role::Active;
            let checked = if is_active {
                Ok(())
            } else {
                self.check_write_access().await
            };
            *reported.lock() = checked.err().map(|error| error.to_string());
        }
    }

    /// Logs in on a new connection and checks the privileges that an append needs. UPDATE is required for the append's
    /// row lock.
    async fn check_write_access(&self) -> Result<(), DriverError> {
        let connection = self.database.connect(CONNECT_TIMEOUT).await?;
        let table = &self.table;
        let query = "select has_any_column_privilege($1::text, 'insert') \
                     and has_any_column_privilege($1::text, 'update')";
        let row = tokio::time::timeout(HEADER_TIMEOUT, connection.client.query_one(query, &[table])).await;
        let row = row.map_err(|_| timed_out())?;
        let may_write: bool = row.map_err(|error| driver_error(&error))?.get(0);

        if !may_write {
            let problem = format!("the database user needs INSERT and UPDATE privileges on table {table}");
            return Err(DriverError::Failed(problem));
        }
        Ok(())
    }

    /// Returns the first `HEADER_BYTES_MAX` bytes of the newest entry.
    async fn newest_entry(&self) -> Result<Vec<u8>, DriverError> {
        let header = format!("substring(data for {HEADER_BYTES_MAX})");
        let newest = format!("{} where number >= $1 order by number desc limit 1", self.table);
        let mut rows = self.query(&header, &newest, 0, HEADER_TIMEOUT).await?;
        let empty = || DriverError::Damaged(format!("journal table {} is empty", self.table));
        let entry = rows.pop().ok_or_else(empty)?;
        if self.is_named_by_url {
            self.database.store.learn(&entry);
        }
        Ok(entry)
    }

    /// Returns the first entries that meet `condition`, whose parameter `$1` is `number`.
    async fn read_page(&self, condition: &str, number: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        // `octet_length` does not fetch the data of a large entry.
        let page = format!(
            "(select number, data, sum(octet_length(data)) over (order by number) - octet_length(data) as bytes_before \
             from {} where {condition} order by number limit {READ_COUNT}) as page \
             where bytes_before < {READ_BYTES} order by number",
            self.table
        );
        self.query("data", &page, number, READ_TIMEOUT).await
    }

    /// Takes an idle read connection, or opens a new one. The caller must put it back in `reads` after a success.
    async fn reader(&self, timeout: Duration) -> Result<Arc<Connection>, DriverError> {
        let open = self.reads.lock().pop_front();
        if let Some(connection) = open
            && connection.is_usable()
        {
            return Ok(connection);
        }
        self.reads.lock().clear();
        let mut connection = self.database.connect(timeout).await?;
        connection.messages.close();
        Ok(Arc::new(connection))
    }

    /// Selects `column` from `source`, which is the SQL that follows `from`. Its parameter `$1` is the entry number
    /// `from`.
    async fn query(
        &self,
        column: &str,
        source: &str,
        from: u64,
        timeout: Duration,
    ) -> Result<Vec<Vec<u8>>, DriverError> {
        let connection = self.reader(CONNECT_TIMEOUT).await?;
        let result = self.query_on(&connection, column, source, from, timeout).await;
        match result {
            Ok(_) => self.reads.lock().push_back(connection),
            // Another connection probably has the same problem.
            Err(_) => self.reads.lock().clear(),
        }
        result
    }

    async fn query_on(
        &self,
        connection: &Connection,
        column: &str,
        source: &str,
        from: u64,
        timeout: Duration,
    ) -> Result<Vec<Vec<u8>>, DriverError> {
        let unknown = |problem| DriverError::Unknown(format!("PostgreSQL at {}: {problem}", connection.host));

        let query = format!(
            "select {column}, pg_is_in_recovery() or current_setting('default_transaction_read_only')::bool \
             from {source}"
        );
        let from = i64::try_from(from).unwrap_or(i64::MAX);
        let rows = tokio::time::timeout(timeout, connection.client.query(&query, &[&from])).await;
        let rows = rows.map_err(|_| unknown("the query timed out"))?;
        let entries = rows.and_then(|rows| {
            let entries: Result<Vec<Vec<u8>>, _> = rows.iter().map(|row| row.try_get(0)).collect();
            Ok((entries?, rows.iter().any(|row| row.get(1))))
        });
        let (entries, is_read_only) = match entries {
            Ok(read) => read,
            Err(error) => return Err(read_error(&connection.client, &self.table, &error).await),
        };

        // A former primary can keep its connections open, and would return stale entries forever.
        if is_read_only {
            return Err(unknown("database does not allow writes"));
        }
        Ok(entries)
    }

    /// Opens a connection and prepares the statement that appends an entry after its predecessor.
    async fn writer(&self) -> Result<(Connection, Statement), DriverError> {
        let connection = self.database.connect(CONNECT_TIMEOUT).await?;
        let table = &self.table;

        // An insert that fails on a duplicate key still writes to the WAL, and flushing that write would double the
        // latency of the winning server's next commit. So a new writer first waits for any append in progress, and
        // inserts nothing if it has lost the race. Safety depends only on the primary key and the row lock, so the
        // writer proceeds if the wait times out: the other append may hang for much longer.
        let appending = format!("{ADVISORY_LOCK}, '{table}'::regclass::oid::int");
        let wait = format!("select pg_advisory_xact_lock({appending})");
        if let Err(error) = connection.client.batch_execute(&wait).await
            && error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE)
        {
            return Err(driver_error(&error));
        }

        // The row lock prevents the predecessor from being deleted concurrently, so an entry number is never reused.
        let insert = format!(
            "insert into {table} (number, writer, data) select $1::bigint, $2::bytea, $3::bytea from {table} \
             where number = $1::bigint - 1 and writer = $4::bytea \
             and not exists (select from {table} where number = $1::bigint) \
             and pg_try_advisory_xact_lock_shared({appending}) is not null for key share"
        );
        let statement = connection.client.prepare(&insert).await;
        Ok((connection, statement.map_err(|error| driver_error(&error))?))
    }
}

impl JournalDriver for PostgresDriver {
    fn is_shared(&self) -> bool {
        true
    }

    fn maintenance(&self) -> Maintenance {
        self.maintenance.clone()
    }

    fn newest_timeout(&self) -> Duration {
        CONNECT_TIMEOUT + HEADER_TIMEOUT
    }

    fn may_await_lookup(&self) -> bool {
        self.database.store.id().is_none()
    }

    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        let (header, _) = self.newest_with_access().await?;
        Ok(header)
    }

    async fn newest_with_access(&self) -> Result<(EntryHeader, Option<u64>), DriverError> {
        let was_unresolved = self.is_append_unresolved.swap(false, Ordering::Relaxed);
        if was_unresolved {
            // The last append may have failed because the primary changed, so reconnect.
            self.reads.lock().clear();
        }
        let entry = self.newest_entry().await?;
        let header = EntryHeader::decode_for(&self.database.partition, &entry)?;
        Ok((header, EntryHeader::access_digest_in(&entry)))
    }

    async fn append(&self, id: EntryId, entry: &[u8], after: EntryId) -> Result<(), DriverError> {
        let mut open = self.writes.lock().take();
        let was_lost = open.as_ref().is_some_and(|(connection, _)| !connection.is_usable());
        if was_lost {
            open = None;
        }
        let was_unresolved = self.is_append_unresolved.swap(true, Ordering::Relaxed);
        if was_unresolved || was_lost {
            // The primary may have changed, so reconnect for reads too.
            self.reads.lock().clear();
        }
        let (mut connection, statement) = match open {
            Some(open) => open,
            None => {
                // The active server does not poll, so it needs only one connection for reads.
                self.reads.lock().truncate(1);
                self.writer().await?
            }
        };

        let number = i64::try_from(id.number).unwrap_or(i64::MAX);
        let writer = id.writer.as_slice();
        let predecessor = after.writer.as_slice();
        let inserted = connection
            .client
            .execute(&statement, &[&number, &writer, &entry, &predecessor])
            .await;

        match inserted {
            // PostgreSQL reports a cancelled wait for a synchronous replica as a success with a warning.
            Ok(1) if has_warning(&mut connection) => Err(DriverError::Unknown(
                "PostgreSQL acknowledged the commit with a warning, so it may not have been replicated".to_owned(),
            )),
            Ok(1) => {
                self.is_append_unresolved.store(false, Ordering::Relaxed);
                *self.writes.lock() = Some((connection, statement));
                Ok(())
            }
            Err(error) if error.code() != Some(&SqlState::UNIQUE_VIOLATION) => Err(driver_error(&error)),
            // Nothing was inserted. If this is a retry, an earlier attempt may have written the entry. Check on the
            // same connection, because only the host that rejected the insert can tell.
            _ => {
                let query = format!("select writer from {} where number = $1", self.table);
                let row = connection.client.query_opt(&query, &[&number]).await;
                let row = row.map_err(|error| driver_error(&error))?;
                let is_own = row.is_some_and(|row| row.get::<_, &[u8]>(0) == writer);
                if is_own { Ok(()) } else { Err(DriverError::Taken) }
            }
        }
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        self.read_page("number >= $1", from).await
    }

    async fn read_after(&self, last: EntryId) -> Result<Vec<Vec<u8>>, DriverError> {
        let condition = format!("number > $1 and {}", entry_exists(&self.table, last));
        self.read_page(&condition, last.number).await
    }

    async fn trim(&self, low: u64, because: EntryId) {
        let connection = match self.reader(CONNECT_TIMEOUT).await {
            Ok(connection) => connection,
            Err(error) => return self.maintenance.record(MaintenanceTask::JournalTrim, Err(error)),
        };
        self.reads.lock().push_back(Arc::clone(&connection));

        let table = self.table.clone();
        let maintenance = self.maintenance.clone();
        // Delete in the background, so that the writer is not blocked.
        Handle::current().spawn(async move {
            match delete_entries(&connection, &table, low, because).await {
                Err(error @ DriverError::Failed(_)) => {
                    maintenance.record_permanent_failure(MaintenanceTask::JournalTrim, error);
                }
                result => maintenance.record(MaintenanceTask::JournalTrim, result),
            }
        });
    }
}

/// Returns the SQL condition that `table` contains the entry `id`.
fn entry_exists(table: &str, id: EntryId) -> String {
    let number = id.number;
    let writer = id.writer_hex();
    format!("exists (select from {table} where number = {number} and writer = E'\\\\x{writer}')")
}

/// Deletes the entries below `low`, provided that the entry `because` exists.
async fn delete_entries(connection: &Connection, table: &str, low: u64, because: EntryId) -> Result<(), DriverError> {
    // Commit asynchronously: losing a deletion is harmless, whereas a slow commit would make the next read on this
    // connection time out. Both statements are sent in one message, so they run in one transaction. Unlike
    // `set_config`, `set` needs no privilege.
    let exists = entry_exists(table, because);
    let statements =
        format!("set local synchronous_commit = off; delete from {table} where number < {low} and {exists}");
    let results = connection.client.simple_query(&statements).await;

    // Check the row count, because a delete can skip rows without an error, for example under row-level security.
    match results.map_err(|error| driver_error(&error))?.last() {
        Some(SimpleQueryMessage::CommandComplete(0)) => {
            Err(DriverError::Unknown(format!("DELETE removed no rows from {table}")))
        }
        _ => Ok(()),
    }
}
