//! The SQLite database of a file store, with one row for each journal entry.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, params};

use super::background::BackgroundSync;
use super::directory::{Directory, is_out_of_space, private_file};
use super::log_sync::{LOG, Log, SyncThread};
use crate::store::journal::{DriverError, EntryHeader, EntryId, JournalDriver, UnsyncedMarker};
use crate::store::maintenance::{Maintenance, MaintenanceTask};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};

pub(super) const DATABASE: &str = "journal.db";
/// The temporary file name of a database that is still being created.
const NEW_DATABASE: &str = "journal.db.new";
/// The row number of the background fsync marker, which sorts after all entries.
const MARKER_ROW: i64 = i64::MAX;
/// The approximate total size of the entries that one `read` call returns. A larger entry is still returned whole.
const READ_BYTES: usize = 4 * 1024 * 1024;
/// The size of the write-ahead log (WAL) that triggers a checkpoint. A checkpoint blocks the writer for three fsyncs,
/// so it must be rare enough to stay out of the 99th percentile. Bound: the amount of data that has not been fsynced.
const LOG_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Each multiple of this size triggers a checkpoint unless it [may wait](FileDriver::may_postpone_checkpoint). It is
/// smaller than the reserve, so that a store whose disk has filled up gets to reuse its WAL.
const SMALL_LOG_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The free disk space that a larger WAL requires.
const AMPLE_FREE_BYTES: u64 = 8 * LOG_BYTES_MAX;
/// SQLite truncates a larger WAL to this size when it starts reusing the file. The rest is kept because overwriting a
/// file is faster than extending it.
const KEPT_LOG_BYTES_MAX: u64 = LOG_BYTES_MAX + SMALL_LOG_BYTES_MAX;
/// The size of a new database. It suffices for a busy journal with few live records.
const INITIAL_BYTES: i64 = 2 * 1024 * 1024;
/// The step in which the WAL file is extended ahead of SQLite.
const GROWTH_BYTES: u64 = 256 * 1024;
/// A background fsync starts each time this much has been written, which leaves little data for the fsyncs that
/// requests have to wait for.
const EARLY_SYNC_BYTES: u64 = 2 * 1024 * 1024;
/// The estimated overhead of each entry in the WAL, which consists of whole pages.
const PAGE_BYTES: u64 = 8 * 1024;
/// The chunk size for rewriting the WAL. It is a multiple of the page size of the kernel's page cache.
const REWRITE_BYTES: usize = 256 * 1024;

/// A journal driver that stores entries in a local SQLite database.
pub(super) struct FileDriver {
    connection: Mutex<Connection>,
    /// The WAL, which the driver fsyncs itself. SQLite would also flush the file's metadata, unless it is compiled with
    /// a flag that neither `cargo install --git` nor an embedding application sets.
    log: Arc<Log>,
    /// `None` unless background fsync is enabled.
    sync_thread: Option<SyncThread>,
    directory: Arc<Directory>,
    /// Entries below this number are deleted in the next append's transaction, which saves an fsync.
    trim_below: AtomicU64,
    has_reserve: AtomicBool,
    /// The estimated number of bytes written to the WAL since the last checkpoint.
    log_bytes: AtomicU64,
    /// Tested once, because the free space does not reflect user and group quotas.
    is_large_log_within_quota: OnceLock<bool>,
    background: Mutex<BackgroundSync>,
    maintenance: Maintenance,
}

impl FileDriver {
    /// Opens the database, and creates it with `first_entry` if it does not exist.
    pub(super) fn open(directory: Directory, first_entry: impl FnOnce() -> Vec<u8>) -> Result<Self, DriverError> {
        let progress = directory.progress().map_err(failed)?;
        let path = directory.path().join(DATABASE);
        if !path.try_exists().map_err(failed)? {
            if progress > 0 {
                return Err(DriverError::Damaged(format!(
                    "{DATABASE} is missing, although {progress} journal entries were written"
                )));
            }
            create(&directory, &first_entry()).map_err(failed)?;
        }

        let connection = open_connection(&path).map_err(|error| driver_error(&error))?;
        let newest = newest_entry(&connection)?.id.number;
        if newest < progress {
            let problem = format!("{DATABASE} ends at journal entry {newest}, although entry {progress} was written");
            return Err(DriverError::Damaged(problem));
        }

        // Order: the query above has made SQLite create the WAL file, which it keeps until the connection is closed.
        let log = private_file().create(false).open(directory.path().join(LOG));
        let directory = Arc::new(directory);
        let driver = Self {
            connection: Mutex::new(connection),
            log: Arc::new(Log::new(log.map_err(failed)?, Arc::clone(&directory))),
            sync_thread: None,
            directory,
            trim_below: AtomicU64::new(0),
            has_reserve: AtomicBool::new(true),
            log_bytes: AtomicU64::new(0),
            is_large_log_within_quota: OnceLock::new(),
            background: Mutex::default(),
            maintenance: Maintenance::default(),
        };

        // `progress` only advances after a successful fsync, so later entries may not be on disk yet.
        if newest > progress {
            driver.make_log_durable().inspect_err(|_| driver.keep_log(true))?;
        }
        Ok(driver)
    }

    /// Prepares the driver for use by a server. Determines whether the previous server may have lost entries, and
    /// enables background fsync if `unsynced_lease_max` is set.
    pub(super) fn for_server(mut self, unsynced_lease_max: Option<Duration>) -> Result<Self, DriverError> {
        let marker = read_marker(&self.connection.lock())?;
        let database = self.directory.path().join(DATABASE);
        *self.background.lock() = BackgroundSync::new(&database, unsynced_lease_max, marker, self.newest_entry()?.id);
        if unsynced_lease_max.is_some() {
            self.sync_thread = Some(SyncThread::start(&self.log).map_err(failed)?);
        }

        // After a crash, SQLite keeps appending to the previous server's WAL, so count its size too.
        let log_bytes = self.log.file.metadata().map_err(failed)?.len();
        self.log_bytes.store(log_bytes, Ordering::Relaxed);
        if log_bytes >= SMALL_LOG_BYTES_MAX {
            self.checkpoint()?;
        }
        Ok(self)
    }

    /// Returns true if the WAL may keep growing. That requires ample space, and a checkpoint that needs none: if the
    /// disk filled up before the database had grown, the WAL could never be reused.
    fn may_postpone_checkpoint(&self) -> bool {
        let is_within_quota = || self.directory.can_allocate(2 * LOG_BYTES_MAX);
        self.has_reserve()
            && self.free_bytes().is_some_and(|free| free >= AMPLE_FREE_BYTES)
            && self.database_has_room()
            && *self.is_large_log_within_quota.get_or_init(is_within_quota)
    }

    /// Returns true if a checkpoint would not extend the database file.
    fn database_has_room(&self) -> bool {
        let query = "select page_count * page_size from pragma_page_count, pragma_page_size";
        let needed = self.connection.lock().query_row(query, [], |row| row.get::<_, i64>(0));
        match (needed, std::fs::metadata(self.directory.path().join(DATABASE))) {
            (Ok(needed), Ok(file)) => needed.cast_unsigned() <= file.len(),
            _ => false,
        }
    }

    /// Rewrites and fsyncs the WAL, to ensure that everything SQLite has read from it is on disk.
    ///
    /// After a failed fsync, Linux keeps the data in the page cache, but no later fsync persists it unless it is
    /// written again. A power loss would then leave a gap in the WAL, and SQLite would ignore all entries after the
    /// gap. A checkpoint is no substitute, because the database cannot grow on a full disk.
    fn make_log_durable(&self) -> Result<(), DriverError> {
        let mut rewritten = rewrite(&self.log.file);
        // Copy-on-write file systems need free space even to overwrite data.
        if rewritten.as_ref().is_err_and(is_out_of_space) && self.directory.free_reserve().map_err(failed)? {
            rewritten = rewrite(&self.log.file);
        }
        rewritten.map_err(|error| DriverError::Failed(format!("failed to rewrite {LOG}: {error}")))?;
        self.sync_log()
    }

    fn sync_log(&self) -> Result<(), DriverError> {
        let result = self.log.sync();
        self.distrust_failed_log();
        result.map_err(DriverError::Failed)
    }

    fn distrust_failed_log(&self) {
        if self.log.has_failed() {
            // Disable the checkpoint on close. It would copy WAL pages that may have been lost into the database,
            // without verifying them.
            self.keep_log(true);
            self.background.lock().remove_witness();
        }
    }

    pub(super) fn newest_entry(&self) -> Result<EntryHeader, DriverError> {
        newest_entry(&self.connection.lock())
    }

    /// Runs a write statement. If the disk is full, transfers the reserved space to the WAL and retries once.
    fn write(&self, statement: impl Fn() -> rusqlite::Result<()>) -> Result<(), DriverError> {
        let run = || statement().map_err(|error| driver_error(&error));
        let result = run();
        if result == Err(DriverError::Full) {
            self.set_has_reserve(false);
            if self.directory.give_reserve_to(LOG).map_err(failed)? {
                return run();
            }
        }
        result
    }

    /// Writes or removes the background fsync marker if it is out of date. The caller must fsync the WAL.
    fn update_marker(&self) -> Result<(), DriverError> {
        let (stored, wanted) = self.background.lock().markers();
        if stored != wanted {
            self.write(|| write_marker(&self.connection.lock(), wanted))?;
            self.background.lock().set_stored_marker(wanted);
        }
        Ok(())
    }

    /// Appends an entry, and fsyncs it if `needs_sync` is set. A WAL that has reached its size limit is always fsynced,
    /// and then checkpointed.
    fn add_entry(&self, id: EntryId, entry: &[u8], needs_sync: bool) -> Result<(), DriverError> {
        self.write(|| self.insert(id.number, entry))?;
        self.log.set_written(id.number);

        let added = entry.len() as u64 + PAGE_BYTES;
        let log_bytes = self.log_bytes.fetch_add(added, Ordering::Relaxed) + added;
        let is_at_multiple_of = |step: u64| log_bytes / step > (log_bytes - added) / step;
        let is_log_large =
            log_bytes >= LOG_BYTES_MAX || (is_at_multiple_of(SMALL_LOG_BYTES_MAX) && !self.may_postpone_checkpoint());
        if needs_sync && !is_log_large && is_at_multiple_of(GROWTH_BYTES) {
            self.log.extend_to(log_bytes + GROWTH_BYTES).map_err(failed)?;
        }

        if needs_sync || is_log_large || self.log.has_failed() {
            self.sync_log()?;
        } else if is_at_multiple_of(EARLY_SYNC_BYTES)
            && let Some(thread) = &self.sync_thread
        {
            thread.request_sync();
        }

        self.background.lock().record(id).map_err(failed)?;
        if is_log_large { self.checkpoint() } else { Ok(()) }
    }

    /// Checkpoints the WAL into the database. SQLite's automatic checkpoints are disabled because they ignore errors.
    fn checkpoint(&self) -> Result<(), DriverError> {
        self.log_bytes.store(0, Ordering::Relaxed);
        let connection = self.connection.lock();
        match connection.query_row("pragma wal_checkpoint(passive)", [], |_| Ok(())) {
            // A full disk is not an error here: the WAL keeps growing until there is space again.
            Err(error) if !is_full(&error) => Err(driver_error(&error)),
            _ => Ok(()),
        }
    }

    /// Records whether space is reserved. Without a reserve, the WAL is kept at shutdown, because the next server would
    /// have no space to create a new one.
    fn set_has_reserve(&self, has_reserve: bool) {
        self.has_reserve.store(has_reserve, Ordering::Relaxed);
        self.keep_log(!has_reserve);
    }

    /// Sets whether the WAL is kept when the connection closes. By default, SQLite checkpoints and removes it.
    fn keep_log(&self, is_kept: bool) {
        let connection = self.connection.lock();
        if let Err(error) = connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, is_kept) {
            tracing::debug!(%error, "failed to configure SQLite's checkpoint on close; the write-ahead log may be \
                 removed at shutdown");
        }
    }

    /// Inserts an entry, and performs the deletion that `trim` has requested, if any. The caller must fsync the WAL.
    fn insert(&self, number: u64, entry: &[u8]) -> rusqlite::Result<()> {
        let mut connection = self.connection.lock();
        let number = sql_integer(number)?;
        let trim_below = sql_integer(self.trim_below.load(Ordering::Relaxed))?;
        let insert = "insert into journal (number, data) values (?1, ?2)";
        if trim_below == 0 {
            connection.prepare_cached(insert)?.execute(params![number, entry])?;
            return Ok(());
        }
        let transaction = connection.transaction()?;
        transaction.prepare_cached(insert)?.execute(params![number, entry])?;
        transaction
            .prepare_cached("delete from journal where number < ?1")?
            .execute([trim_below])?;
        transaction.commit()?;
        self.trim_below.store(0, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for FileDriver {
    fn drop(&mut self) {
        // Order: wait for the last background fsync first, because its result determines whether closing the connection
        // may run a checkpoint.
        if let Some(thread) = self.sync_thread.take() {
            thread.stop();
            self.distrust_failed_log();
        }
    }
}

impl JournalDriver for FileDriver {
    async fn newest(&self) -> Result<EntryHeader, DriverError> {
        let mut newest = self.newest_entry()?;
        newest.active_time = newest.active_time.max(self.directory.active_time().map_err(failed)?);
        Ok(newest)
    }

    fn set_active_time(&self, active_time: Duration) {
        if let Err(error) = self.directory.set_active_time(active_time) {
            tracing::debug!(%error, "failed to persist the server's active time");
        }

        // Each heartbeat calls this method, so an idle server notices too. A deleted file cannot come back, so the
        // warning is never cleared.
        if self.log.is_deleted() {
            let problem = format!("{} was deleted", self.directory.path().join(LOG).display());
            self.maintenance.record(MaintenanceTask::StoreFiles, Err(problem));
        }
    }

    fn maintenance(&self) -> Maintenance {
        self.maintenance.clone()
    }

    /// Ignores `_after`: only one process can use the directory, so the newest entry is always the expected one.
    async fn append(&self, id: EntryId, entry: &[u8], _after: EntryId) -> Result<(), DriverError> {
        self.update_marker()?;
        self.add_entry(id, entry, true)
    }

    fn unsynced_lease_max(&self) -> Option<Duration> {
        self.background.lock().unsynced_lease_max
    }

    async fn append_unsynced(&self, id: EntryId, entry: &[u8], _after: EntryId) -> Result<(), DriverError> {
        self.add_entry(id, entry, false)
    }

    fn sync_in_background(&self) -> bool {
        self.sync_thread.as_ref().is_some_and(SyncThread::on_heartbeat)
    }

    fn lost_lease_max(&self) -> Option<Duration> {
        self.background.lock().lost_lease_max
    }

    fn end_doubt(&self) {
        self.background.lock().lost_lease_max = None;
    }

    fn finish(&self) {
        self.background.lock().unsynced_lease_max = None;
        let (stored, wanted) = self.background.lock().markers();
        if stored == wanted {
            return;
        }
        match self.update_marker().and_then(|()| self.sync_log()) {
            Ok(()) => self.background.lock().remove_witness(),
            Err(error) => {
                tracing::warn!(%error, "failed to record a clean shutdown in the store; grants may be paused after \
                     the next start")
            }
        }
    }

    async fn read(&self, from: u64) -> Result<Vec<Vec<u8>>, DriverError> {
        let connection = self.connection.lock();
        let read = || -> rusqlite::Result<_> {
            let mut statement = connection
                .prepare_cached("select data from journal where number >= ?1 and number < ?2 order by number")?;
            let mut rows = statement.query([sql_integer(from)?, MARKER_ROW])?;
            let mut entries = Vec::new();
            let mut bytes = 0;
            while bytes < READ_BYTES
                && let Some(row) = rows.next()?
            {
                let entry: Vec<u8> = row.get(0)?;
                bytes += entry.len();
                entries.push(entry);
            }
            Ok(entries)
        };
        read().map_err(|error| driver_error(&error))
    }

    async fn trim(&self, low: u64, _because: EntryId) {
        self.trim_below.store(low, Ordering::Relaxed);
    }

    fn reserve_space(&self) -> bool {
        let is_reserved = self.directory.reserve().is_ok();
        self.set_has_reserve(is_reserved);
        is_reserved
    }

    fn has_reserve(&self) -> bool {
        self.has_reserve.load(Ordering::Relaxed)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.directory.free_bytes().ok()
    }
}

/// Creates the database under a temporary name, so that it never exists without its first entry.
fn create(directory: &Directory, first_entry: &[u8]) -> io::Result<()> {
    let path = directory.path().join(NEW_DATABASE);
    // Remove any WAL left over from an earlier database, which SQLite would apply to the new one.
    let log_of_earlier_database = directory.path().join(LOG);
    for outdated in [&path, &log_of_earlier_database] {
        match std::fs::remove_file(outdated) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    directory.sync()?;

    // Create the file with private permissions. SQLite gives its other files, such as the WAL, the same permissions.
    private_file().open(&path)?;
    let fill = || -> rusqlite::Result<()> {
        let connection = Connection::open(&path)?;
        connection.execute_batch(
            "pragma synchronous = extra; pragma fullfsync = on; \
             create table journal (number integer primary key, data blob not null)",
        )?;
        let number = sql_integer(EntryHeader::decode(first_entry).map_or(0, |(header, _)| header.id.number))?;
        // Leave free pages behind, so that the database does not have to grow.
        connection.execute("insert into journal values (?1, zeroblob(?2))", [number, INITIAL_BYTES])?;
        connection.execute("replace into journal values (?1, ?2)", params![number, first_entry])?;
        Ok(())
    };
    fill().map_err(io::Error::other)?;

    std::fs::rename(&path, directory.path().join(DATABASE))?;
    directory.sync()
}

fn open_connection(path: &std::path::Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open(path)?;
    // The directory lock already ensures a single process, so exclusive locking mode is safe, and saves file locks and
    // shared memory on each entry. With `synchronous = normal`, SQLite only fsyncs the start of a WAL and each
    // checkpoint; `append` fsyncs the entries. Without `fullfsync`, macOS leaves the data in the drive's write cache.
    connection.execute_batch(
        "pragma locking_mode = exclusive; pragma journal_mode = wal; pragma synchronous = normal; \
         pragma fullfsync = on; pragma wal_autocheckpoint = 0",
    )?;
    connection.pragma_update(None, "journal_size_limit", sql_integer(KEPT_LOG_BYTES_MAX)?)?;
    Ok(connection)
}

/// Converts a statement's parameter to SQLite's signed integer. Not every supported rusqlite version binds a `u64`.
fn sql_integer(value: u64) -> rusqlite::Result<i64> {
    i64::try_from(value).map_err(|error| rusqlite::Error::ToSqlConversionFailure(Box::new(error)))
}

fn newest_entry(connection: &Connection) -> Result<EntryHeader, DriverError> {
    let query = "select data from journal where number < ?1 order by number desc limit 1";
    let newest = connection
        .query_row(query, [MARKER_ROW], |row| row.get::<_, Vec<u8>>(0))
        .optional()
        .map_err(|error| driver_error(&error))?
        .ok_or_else(|| DriverError::Damaged("the journal is empty".to_owned()))?;
    let (header, _) = EntryHeader::decode(&newest)?;
    Ok(header)
}

fn read_marker(connection: &Connection) -> Result<Option<Duration>, DriverError> {
    let query = "select data from journal where number = ?1";
    let found = connection.query_row(query, [MARKER_ROW], |row| row.get::<_, Vec<u8>>(0));
    match found.optional().map_err(|error| driver_error(&error))? {
        Some(marker) => Ok(Some(UnsyncedMarker::read(&marker)?)),
        None => Ok(None),
    }
}

fn write_marker(connection: &Connection, lease_max: Option<Duration>) -> rusqlite::Result<()> {
    match lease_max.map(UnsyncedMarker::write) {
        Some(marker) => connection.execute("replace into journal values (?1, ?2)", params![MARKER_ROW, marker])?,
        None => connection.execute("delete from journal where number = ?1", [MARKER_ROW])?,
    };
    Ok(())
}

/// Overwrites a file with its own contents, so that the next fsync persists all of it.
fn rewrite(file: &File) -> io::Result<()> {
    let mut piece = Vec::new();
    let mut offset = 0;
    loop {
        piece.resize(REWRITE_BYTES, 0);
        let length = file.read_at(&mut piece, offset)?;
        if length == 0 {
            return Ok(());
        }
        piece.truncate(length);
        file.write_all_at(&piece, offset)?;
        offset += length as u64;
        // A copy-on-write file system frees the old blocks only then, and may have no more space than the reserve.
        if offset.is_multiple_of(SMALL_LOG_BYTES_MAX) {
            file.sync_data()?;
        }
    }
}

/// Returns true if a statement failed because the disk is full or a quota was exceeded.
///
/// Order: call this immediately after the failed statement. SQLite reports an exceeded quota as a generic write error,
/// so only `errno` identifies it.
fn is_full(error: &rusqlite::Error) -> bool {
    let is_quota = io::Error::last_os_error().kind() == io::ErrorKind::QuotaExceeded;
    let Some(error) = error.sqlite_error() else {
        return false;
    };
    // The field is an `i32` before rusqlite 0.44, and a `NonZero<i32>` from then on.
    let extended_code = i32::from(error.extended_code);
    error.code == ErrorCode::DiskFull || (is_quota && extended_code == rusqlite::ffi::SQLITE_IOERR_WRITE)
}

fn driver_error(error: &rusqlite::Error) -> DriverError {
    if is_full(error) {
        return DriverError::Full;
    }
    match error.sqlite_error_code() {
        // `Unknown` means that the table is missing, and `None` that a value has the wrong type.
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::Unknown) | None => {
            DriverError::Damaged(error.to_string())
        }
        _ => match error.sqlite_error() {
            Some(sqlite_error) => DriverError::Failed(sqlite_error.to_string()),
            None => DriverError::Failed(error.to_string()),
        },
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: io::Error) -> DriverError {
    DriverError::Failed(error.to_string())
}
