//! Does to a file store what a power loss can do: removes the entries that are not synced, and the witness.
//!
//! The store itself says what it has synced. `tests/python/faults/test_power_loss.py` checks that with a real disk.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;
use ticketlock::internals::store::journal::EntryHeader;

use crate::clock::{now, pause};

const DATABASE: &str = "journal.db";
/// In the witness, the number of the entry follows the id of its writer.
const WRITER_BYTES: usize = 16;
const SEARCH_MAX: Duration = Duration::from_secs(4);
/// Shorter than the time between two syncs, and usually longer than a response takes.
const RESPONSE_MS: u64 = 10;

/// Waits a limited time for a moment in which a power loss would remove something. Each job ends such a moment.
pub fn await_entries(store: &Path) {
    let end = now() + SEARCH_MAX;
    let mut written = None;
    while written <= Some(last_synced(store)) && now() < end {
        written = number_in(&witness(store), WRITER_BYTES);
        pause(RESPONSE_MS);
    }
}

/// Removes them from the store of a killed server, and returns their number.
pub fn remove_entries(store: &Path) -> usize {
    let database = Connection::open(store.join(DATABASE)).expect("a database");
    let oldest = database.query_row("select min(number) from journal", [], |row| row.get::<_, i64>(0));
    let oldest = oldest.expect("an entry").cast_unsigned();

    // An entry that has deleted old ones has to stay, because they cannot be brought back.
    let mut last_kept = last_synced(store).max(oldest);
    while header(&database, last_kept).low < oldest {
        last_kept += 1;
    }

    // The row with the highest possible number is no entry, and was synced before them.
    let statement = "delete from journal where number > ?1 and number < ?2";
    let bounds = (last_kept.cast_signed(), i64::MAX);
    database.execute(statement, bounds).expect("deleted")
}

pub fn remove_witness(store: &Path) {
    // There is none after a clean stop.
    let _ = fs::remove_file(witness(store));
}

fn header(database: &Connection, number: u64) -> EntryHeader {
    let query = "select data from journal where number = ?1";
    let entry = database.query_row(query, [number.cast_signed()], |row| row.get::<_, Vec<u8>>(0));
    let (header, _) = EntryHeader::decode(&entry.expect("an entry")).expect("a header");
    header
}

fn last_synced(store: &Path) -> u64 {
    number_in(&store.join("progress"), 0).expect("the server has synced an entry")
}

fn witness(store: &Path) -> PathBuf {
    let file = fs::metadata(store.join(DATABASE)).expect("a database");
    format!("/dev/shm/ticketlock-{}-{}-{}", file.uid(), file.dev(), file.ino()).into()
}

fn number_in(file: &Path, offset: usize) -> Option<u64> {
    let bytes = fs::read(file).ok()?;
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}
