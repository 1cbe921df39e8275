//! Reads a redb database of version 0.1, and encodes its content as one journal entry.
//!
//! Both formats use the same Protobuf messages for records, except that redb keeps a record's ticket number or lock key
//! in the table's key. So each record is copied as it is, with that value appended as one more field.

use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use prost::encoding::{bytes, encode_varint, string, uint32, uint64};
use redb::backends::InMemoryBackend;
use redb::{ReadTransaction, ReadableDatabase as _, ReadableTable as _, StorageBackend as _, TableDefinition};
use ticketlock::internals::store::journal::{StoreIdentity, first_entry, restored_entry};
use ticketlock::internals::system::random::IdSource;
use ticketlock_core::sharding::{ShardCount, fnv1a32};

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const IDENTITY: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("identity");
/// Each shard's epoch, counter high-water mark, and initial counter value (`base`).
const SHARDS: TableDefinition<'_, u32, (u64, u64, u64)> = TableDefinition::new("shards");
const TICKETS: TableDefinition<'_, (u32, u64), &[u8]> = TableDefinition::new("tickets");
const ENDS: TableDefinition<'_, (u32, u64), &[u8]> = TableDefinition::new("ends");
const OUTCOMES: TableDefinition<'_, (u32, &str), &[u8]> = TableDefinition::new("outcomes");

// Protobuf field numbers in journal format 1.
const CHANGE_SHARD: u32 = 1;
const CHANGE_MARK: u32 = 2;
const CHANGE_TICKET: u32 = 3;
const CHANGE_END: u32 = 5;
const CHANGE_OUTCOME: u32 = 7;
const TICKET_NUMBER: u32 = 6;
const END_NUMBER: u32 = 8;
const OUTCOME_KEY: u32 = 3;

pub struct OldStore {
    /// The first entry of the new journal, which is also a backup.
    pub entry: Vec<u8>,
    pub tickets: usize,
    pub shards: u32,
    last_commit: u64,
}

impl OldStore {
    /// Reads and checks a database, and leaves the file unchanged.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name = path.display();
        let content = std::fs::read(path).with_context(|| format!("cannot read {name}"))?;
        ensure!(
            content.starts_with(b"redb"),
            "{name} was not written by version 0.1; stores and backups from later versions do not need to be \
             converted"
        );
        let read = std::panic::catch_unwind(|| {
            // Open an in-memory copy, because redb would modify the file when it repairs a killed server's database.
            let copy = InMemoryBackend::new();
            copy.set_len(content.len() as u64)?;
            copy.write(0, &content)?;
            let mut database = redb::Builder::new().create_with_backend(copy)?;
            database.check_integrity()?;
            Self::from_tables(&database.begin_read()?)
        });
        read.unwrap_or_else(|_| Err(anyhow!("the database pages are inconsistent")))
            .with_context(|| format!("{name} is corrupt; nothing was changed. Convert an intact backup instead"))
    }

    fn from_tables(tables: &ReadTransaction) -> anyhow::Result<Self> {
        let meta = tables.open_table(META)?;
        let number = |name| anyhow::Ok(meta.get(name)?.with_context(|| format!("`{name}` is missing"))?.value());
        ensure!(number("format")? == 1, "unknown store format");
        let shards = ShardCount::new(number("shards")?.try_into()?).context("invalid shard count")?;
        let identity = tables.open_table(IDENTITY)?;
        let store_id = identity.get(0)?.context("the store ID is missing")?;
        let store_id = store_id.value().try_into()?;
        let mut changes = Vec::new();
        let mut base = u64::MAX;
        let mut tickets = 0;
        let shard_rows = tables.open_table(SHARDS)?;
        for shard in 0..shards.get() {
            let row = shard_rows.get(shard)?;
            let (_, mark, start) = row.context("a shard is missing from the store")?.value();
            base = base.min(start);
            add_change(&mut changes, shard, |change| uint64::encode(CHANGE_MARK, &mark, change));
        }
        for (table, kind, field) in [(TICKETS, CHANGE_TICKET, TICKET_NUMBER), (ENDS, CHANGE_END, END_NUMBER)] {
            for row in tables.open_table(table)?.iter()? {
                let (name, record) = row?;
                let (shard, number) = name.value();
                let mut record = record.value().to_vec();
                uint64::encode(field, &number, &mut record);
                add_change(&mut changes, shard, |change| bytes::encode(kind, &record, change));
                if kind == CHANGE_TICKET {
                    tickets += 1;
                }
            }
        }
        for row in tables.open_table(OUTCOMES)?.iter()? {
            let (name, record) = row?;
            let (shard, key) = name.value();
            let mut record = record.value().to_vec();
            string::encode(OUTCOME_KEY, &key.to_owned(), &mut record);
            add_change(&mut changes, shard, |change| {
                bytes::encode(CHANGE_OUTCOME, &record, change)
            });
        }
        let entry = first_entry(StoreIdentity { store_id, shards, base }, &changes);
        // Proves that the server can decode each record.
        restored_entry(&entry, &IdSource::system())?;
        Ok(Self {
            entry,
            tickets,
            shards: shards.get(),
            last_commit: number("commit")?,
        })
    }

    /// Detects a lost commit by comparing with the `progress` file, as version 0.1 did. If the last commit is damaged,
    /// redb silently falls back to the previous one.
    pub fn check_progress(&self, path: &Path) -> anyhow::Result<()> {
        if let Some((number, checksum)) = std::fs::read(path)?.split_first_chunk()
            && checksum == fnv1a32(number).to_le_bytes()
        {
            let confirmed = u64::from_le_bytes(*number);
            let last = self.last_commit;
            ensure!(
                confirmed <= last,
                "the store is corrupt: commit {confirmed} was acknowledged, but the last commit found is {last}. \
                 Convert a backup instead, or delete {} to accept the data loss",
                path.display()
            );
        }
        Ok(())
    }
}

/// Appends one change of a shard, with its length in front of it. `encode_kind` writes the field that describes the change.
fn add_change(changes: &mut Vec<u8>, shard: u32, encode_kind: impl FnOnce(&mut Vec<u8>)) {
    let mut change = Vec::new();
    uint32::encode(CHANGE_SHARD, &shard, &mut change);
    encode_kind(&mut change);
    encode_varint(change.len() as u64, changes);
    changes.extend(change);
}
