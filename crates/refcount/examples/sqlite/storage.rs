//! An example of a custom storage: reference counts in a SQLite database that several processes can share.
//!
//! Compare-and-set is one `UPDATE` whose `WHERE` clause contains the expected record. All node ids of a record are
//! stored in one text, each with its length as a prefix, so that no character needs escaping.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension as _, params};
use ticketlock_refcount::{RefCountStorage, ReferenceCount, StorageError};

/// The maximum time that a statement waits while another process writes.
const BUSY: Duration = Duration::from_secs(10);

/// Stores reference counts in one database file.
#[derive(Debug)]
pub struct SqliteStorage {
    /// The mutex allows one statement at a time.
    connection: Mutex<Connection>,
}

impl SqliteStorage {
    /// Opens the database. Creates the file and the table if they do not exist.
    ///
    /// # Errors
    /// [`StorageError::Failed`] if SQLite cannot open the file.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let open = || {
            let connection = Connection::open(path)?;
            connection.busy_timeout(BUSY)?;
            // A statement returns only after its change is on the disk.
            connection.pragma_update(None, "synchronous", "FULL")?;
            connection.execute_batch(
                "CREATE TABLE IF NOT EXISTS counts (resource_id TEXT PRIMARY KEY, nodes TEXT NOT NULL) WITHOUT ROWID",
            )?;
            Ok(connection)
        };
        let connection = Mutex::new(open().map_err(failed("opening the database"))?);
        Ok(Self { connection })
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        // Each statement is atomic, so a panic of another thread leaves no partial change.
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RefCountStorage for SqliteStorage {
    fn get_ref_count(&self, resource_id: &str) -> Result<ReferenceCount, StorageError> {
        let sql = "SELECT nodes FROM counts WHERE resource_id = ?1";
        let nodes: Option<String> = self
            .connection()
            .query_row(sql, params![resource_id], |row| row.get(0))
            .optional()
            .map_err(failed("reading a count"))?;
        let Some(nodes) = nodes else {
            return Ok(ReferenceCount::new());
        };
        from_text(&nodes).ok_or_else(|| StorageError::Corrupt {
            place: format!("table counts, resource_id {resource_id:?}"),
            problem: "nodes: expected a list of length-prefixed node IDs".to_owned(),
        })
    }

    fn set_ref_count(
        &self,
        resource_id: &str,
        expected: &ReferenceCount,
        new: &ReferenceCount,
    ) -> Result<(), StorageError> {
        if new.is_empty() {
            return self.delete_ref_count(resource_id, expected);
        }
        let new = to_text(new);
        let changed = if expected.is_empty() {
            let sql = "INSERT INTO counts (resource_id, nodes) VALUES (?1, ?2) ON CONFLICT DO NOTHING";
            self.connection().execute(sql, params![resource_id, new])
        } else {
            let sql = "UPDATE counts SET nodes = ?2 WHERE resource_id = ?1 AND nodes = ?3";
            self.connection()
                .execute(sql, params![resource_id, new, to_text(expected)])
        };
        check_one_row_changed(changed.map_err(failed("writing a count"))?)
    }

    fn delete_ref_count(&self, resource_id: &str, expected: &ReferenceCount) -> Result<(), StorageError> {
        if expected.is_empty() {
            let there = !self.get_ref_count(resource_id)?.is_empty();
            return if there { Err(StorageError::Conflict) } else { Ok(()) };
        }
        let sql = "DELETE FROM counts WHERE resource_id = ?1 AND nodes = ?2";
        let changed = self.connection().execute(sql, params![resource_id, to_text(expected)]);
        check_one_row_changed(changed.map_err(failed("removing a count"))?)
    }

    fn resource_ids(&self) -> Result<Vec<String>, StorageError> {
        let list = || {
            let connection = self.connection();
            let mut query = connection.prepare("SELECT resource_id FROM counts")?;
            let ids = query.query_map([], |row| row.get(0))?;
            ids.collect::<Result<_, _>>()
        };
        list().map_err(failed("listing resources"))
    }
}

/// Returns a conflict if no row matched, because then the record is not equal to the expected one.
fn check_one_row_changed(changed: usize) -> Result<(), StorageError> {
    if changed == 1 {
        Ok(())
    } else {
        Err(StorageError::Conflict)
    }
}

fn failed(what: &str) -> impl Fn(rusqlite::Error) -> StorageError {
    let what = what.to_owned();
    move |error| StorageError::Failed {
        what: what.clone(),
        source: Box::new(error),
    }
}

fn to_text(count: &ReferenceCount) -> String {
    count.nodes().map(|node| format!("{}:{node}", node.len())).collect()
}

fn from_text(mut text: &str) -> Option<ReferenceCount> {
    let mut nodes = Vec::new();
    while !text.is_empty() {
        let (length, rest) = text.split_once(':')?;
        let (node, rest) = rest.split_at_checked(length.parse().ok()?)?;
        nodes.push(node);
        text = rest;
    }
    Some(nodes.into_iter().collect())
}
