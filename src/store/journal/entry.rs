//! The encoding of journal entries: a header, the changes of all shards, and a checksum.

use std::time::Duration;

use prost::Message;
use ticketlock_core::record::ActivePeriod;
use ticketlock_core::sharding::ShardCount;

use crate::system::clock::unix_seconds;
use crate::system::random::IdSource;

use super::record_format::{Unreadable, period_from_wire, period_to_wire};

/// The format version of new entries. Formats 1 to 3 are subsets of it: 2 adds partitions, 3 freezes and pools, and 4
/// holders with several members of a pool.
///
/// A server rejects a higher format, so increase this only if a server that ignores the new data would grant locks that
/// it must not. Adding an optional field does not require it. The next free number is 6.
const FORMAT: u32 = 4;
/// The format of an [`UnsyncedMarker`]. Never used for entries.
const MARKER_FORMAT: u32 = 5;
/// The size of the checksum at the end of an entry.
const CHECKSUM_BYTES: usize = 4;

/// The sentinel value of [`WriterState::pause_end`] which records that no ticket is in doubt after a rollback any more.
pub(super) const DOUBT_ENDED: Duration = Duration::ZERO;

/// A random ID that a server generates each time it takes over a journal.
pub type WriterId = [u8; 16];

/// Identifies an entry. Two entries can have the same number only if the database has lost one of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    pub number: u64,
    pub writer: WriterId,
}

impl EntryId {
    /// Returns the writer's ID as 32 hexadecimal digits.
    pub(in crate::store) fn writer_hex(self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.writer))
    }
}

/// Properties of a store that never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
    /// A random ID assigned when the store was created.
    pub store_id: [u8; 16],
    pub shards: ShardCount,
    /// The initial value of every shard's ticket and token counter. All issued numbers are greater.
    pub base: u64,
}

impl StoreIdentity {
    /// Returns the identity of a new store.
    #[must_use]
    pub fn new(shards: ShardCount, ids: &IdSource) -> Self {
        Self {
            store_id: ids.draw_id(),
            shards,
            base: unix_seconds() << 20,
        }
    }
}

/// The header of a journal entry. Other servers read it to find out which server is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    pub id: EntryId,
    /// The number of the oldest entry that is needed to load the journal.
    pub low: u64,
    pub store: StoreIdentity,
    /// The address at which clients reach the server that wrote this entry.
    pub address: String,
    /// True if the writer shut down after this entry.
    pub is_shutdown: bool,
    /// The total time for which any server has been active since the store was created.
    pub active_time: Duration,
    /// The periods in which a server was active, oldest first. The last is the writer's own, and earlier ones may have
    /// been merged.
    pub periods: Vec<ActivePeriod>,
    /// The Unix time in seconds, used for the history.
    pub unix_seconds: u64,
    /// How long the writer of a shared journal had been without a client.
    pub unserved_for: Duration,
}

/// Optional header fields, which are only set in some entries of a shared or restored journal.
#[derive(Clone, Copy, Default)]
pub(super) struct WriterState {
    /// The digest of the writer's access file.
    pub(super) access_digest: Option<u64>,
    /// The active time at which the grant pause after a rollback or restore ends, or [`DOUBT_ENDED`]. The latest entry
    /// that sets this field wins.
    pub(super) pause_end: Option<Duration>,
    /// True if a restore is the only reason for `pause_end`. Unlike a rollback, it puts no ticket in doubt.
    pub(super) is_restore_pause: bool,
}

#[derive(Clone, PartialEq, Message)]
struct WireHeader {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(bytes = "vec", tag = "3")]
    writer: Vec<u8>,
    #[prost(uint64, tag = "4")]
    low: u64,
    #[prost(bytes = "vec", tag = "5")]
    store_id: Vec<u8>,
    #[prost(uint32, tag = "6")]
    shards: u32,
    #[prost(uint64, tag = "7")]
    base: u64,
    #[prost(string, tag = "8")]
    address: String,
    #[prost(bool, tag = "9")]
    is_shutdown: bool,
    /// The active time in milliseconds.
    #[prost(uint64, tag = "10")]
    active_time: u64,
    #[prost(uint64, repeated, tag = "11")]
    periods: Vec<u64>,
    #[prost(uint64, tag = "12")]
    unix_seconds: u64,
    #[prost(string, tag = "13")]
    partition: String,
    /// Only set in backups, which name their partition here instead of in `partition`.
    #[prost(message, optional, tag = "14")]
    origin: Option<BackupOrigin>,
    /// The digest of the writer's access file. Only set in some entries of a shared journal. Tag 15 is reserved for
    /// [`UnsyncedMarker`].
    #[prost(fixed64, optional, tag = "16")]
    access_digest: Option<u64>,
    /// [`WriterState::pause_end`] in milliseconds.
    #[prost(uint64, optional, tag = "17")]
    pause_end: Option<u64>,
    #[prost(bool, tag = "18")]
    is_restore_pause: bool,
    /// [`EntryHeader::unserved_for`] in milliseconds.
    #[prost(uint64, tag = "19")]
    unserved_for: u64,
}

impl WireHeader {
    /// Replaces the contents of `entry` with this header, `changes` and a checksum.
    fn write(&self, changes: &[u8], entry: &mut Vec<u8>) {
        entry.clear();
        // Encoding into a `Vec` cannot fail, because it grows as needed.
        let _ = self.encode_length_delimited(entry);
        entry.extend_from_slice(changes);
        let checksum = crc32fast::hash(entry);
        entry.extend_from_slice(&checksum.to_le_bytes());
    }
}

/// A marker which records that the store may have acknowledged entries before their fsync. It is stored in the place of
/// the newest entry, so a reader that does not know the marker rejects its format.
#[derive(Clone, PartialEq, Message)]
pub(in crate::store) struct UnsyncedMarker {
    #[prost(uint32, tag = "1")]
    format: u32,
    /// The longest lease that may have been acknowledged before its fsync, in milliseconds, rounded up.
    #[prost(uint64, tag = "15")]
    lease_max: u64,
}

impl UnsyncedMarker {
    /// Encodes the marker for a store whose unsynced leases last at most `lease_max`.
    pub(in crate::store) fn write(lease_max: Duration) -> Vec<u8> {
        let mark = Self {
            format: MARKER_FORMAT,
            lease_max: u64::try_from(lease_max.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX),
        };
        mark.encode_length_delimited_to_vec()
    }

    pub(in crate::store) fn read(bytes: &[u8]) -> Result<Duration, Unreadable> {
        let mark = Self::decode_length_delimited(bytes).map_err(Unreadable::new)?;
        if mark.format != MARKER_FORMAT {
            let found = mark.format;
            let problem = format!(
                "a newer version of Ticketlock did not shut down cleanly and left a recovery marker in unsupported \
                 format {found}"
            );
            return Err(Unreadable::newer(problem));
        }
        Ok(Duration::from_millis(mark.lease_max))
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct BackupOrigin {
    /// Empty if the store has no partitions.
    #[prost(string, tag = "1")]
    pub(super) partition: String,
    /// The newest version of the partition assignment, encoded as a journal entry.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(super) assignment: Option<Vec<u8>>,
}

impl EntryHeader {
    /// Returns the header of the first entry of a new journal.
    pub(super) fn first(store: StoreIdentity) -> Self {
        Self {
            id: EntryId::default(),
            low: 0,
            store,
            address: String::new(),
            is_shutdown: true,
            active_time: Duration::ZERO,
            periods: Vec::new(),
            unix_seconds: 0,
            unserved_for: Duration::ZERO,
        }
    }

    pub(in crate::store) fn store_id_in(entry: &[u8]) -> Option<[u8; 16]> {
        let header = WireHeader::decode_length_delimited(entry).ok()?;
        header.store_id.try_into().ok()
    }

    /// Replaces the contents of `entry` with an encoded entry that has no partition and no optional fields.
    pub fn encode(&self, changes: &[u8], entry: &mut Vec<u8>) {
        self.encode_with("", WriterState::default(), changes, entry);
    }

    /// Replaces the contents of `entry` with an encoded entry that has this header, `state` and `changes`. If
    /// `partition` is not empty, only that partition's servers can take over after this entry.
    pub(super) fn encode_with(&self, partition: &str, state: WriterState, changes: &[u8], entry: &mut Vec<u8>) {
        let mut header = self.to_wire(partition);
        header.access_digest = state.access_digest;
        header.pause_end = state.pause_end.map(|end| period_to_wire(ActivePeriod(end)));
        header.is_restore_pause = state.is_restore_pause;
        header.write(changes, entry);
    }

    pub(super) fn encode_backup(&self, origin: BackupOrigin, changes: &[u8]) -> Vec<u8> {
        let mut backup = Vec::new();
        let mut header = self.to_wire("");
        header.origin = Some(origin);
        header.unserved_for = 0;
        header.write(changes, &mut backup);
        backup
    }

    fn to_wire(&self, partition: &str) -> WireHeader {
        WireHeader {
            origin: None,
            access_digest: None,
            pause_end: None,
            is_restore_pause: false,
            format: FORMAT,
            partition: partition.to_owned(),
            number: self.id.number,
            writer: self.id.writer.to_vec(),
            low: self.low,
            store_id: self.store.store_id.to_vec(),
            shards: self.store.shards.get(),
            base: self.store.base,
            address: self.address.clone(),
            is_shutdown: self.is_shutdown,
            active_time: period_to_wire(ActivePeriod(self.active_time)),
            periods: self.periods.iter().copied().map(period_to_wire).collect(),
            unix_seconds: self.unix_seconds,
            unserved_for: u64::try_from(self.unserved_for.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Returns the digest of the writer's access file from an entry's header, if it has one.
    pub(in crate::store) fn access_digest_in(entry: &[u8]) -> Option<u64> {
        WireHeader::decode_length_delimited(entry).ok()?.access_digest
    }

    /// Decodes an entry's header, and returns it with the remaining bytes. `entry` may be truncated after the header.
    pub fn decode(entry: &[u8]) -> Result<(Self, &[u8]), Unreadable> {
        Self::decode_with_partition(entry).map(|(header, _, rest)| (header, rest))
    }

    /// Decodes the newest entry's header, and fails if it names a partition other than the server's own `partition`,
    /// which is empty for an unpartitioned store.
    pub(in crate::store) fn decode_for(partition: &str, entry: &[u8]) -> Result<Self, Unreadable> {
        let (header, found, _) = Self::decode_with_partition(entry)?;
        if found.is_empty() || found == partition {
            return Ok(header);
        }
        Err(Unreadable::newer(format!(
            "the journal belongs to partition {found}; set partition={found} in the store URL, and use the same \
             prefix= for all partitions"
        )))
    }

    /// Like [`decode`](Self::decode), but also returns the name of the partition that wrote the entry, which may be
    /// empty.
    pub(in crate::store) fn decode_with_partition(mut entry: &[u8]) -> Result<(Self, String, &[u8]), Unreadable> {
        let header = WireHeader::decode_length_delimited(&mut entry).map_err(Unreadable::new)?;
        let (decoded, partition) = Self::from_wire(header)?;
        Ok((decoded, partition, entry))
    }

    /// Like [`decode`](Self::decode), but also returns the optional fields.
    pub(super) fn decode_with_state(mut entry: &[u8]) -> Result<(Self, WriterState, &[u8]), Unreadable> {
        let header = WireHeader::decode_length_delimited(&mut entry).map_err(Unreadable::new)?;
        let state = WriterState {
            access_digest: header.access_digest,
            pause_end: header.pause_end.map(Duration::from_millis),
            is_restore_pause: header.is_restore_pause,
        };
        let (decoded, _) = Self::from_wire(header)?;
        Ok((decoded, state, entry))
    }

    /// Validates a header, and returns it with the name of its partition.
    fn from_wire(header: WireHeader) -> Result<(Self, String), Unreadable> {
        let found = header.format;
        if found > FORMAT {
            let problem =
                format!("the data uses format {found}, but this version only supports formats up to {FORMAT}");
            return Err(Unreadable::newer(problem));
        }

        let id = |bytes: Vec<u8>| {
            <[u8; 16]>::try_from(bytes).map_err(|_| Unreadable::new("an ID in a journal entry is not 16 bytes long"))
        };
        let shards = ShardCount::new(header.shards);
        let decoded = Self {
            id: EntryId {
                number: header.number,
                writer: id(header.writer)?,
            },
            low: header.low,
            store: StoreIdentity {
                store_id: id(header.store_id)?,
                shards: shards.ok_or_else(|| Unreadable::new("invalid shard count in a journal entry"))?,
                base: header.base,
            },
            address: header.address,
            is_shutdown: header.is_shutdown,
            active_time: Duration::from_millis(header.active_time),
            periods: header.periods.into_iter().map(period_from_wire).collect(),
            unix_seconds: header.unix_seconds,
            unserved_for: Duration::from_millis(header.unserved_for),
        };
        Ok((decoded, header.partition))
    }
}

/// Returns a copy of a backup which records that grants were paused for another `left`.
pub(crate) fn backup_with_pause(backup: &[u8], left: Duration) -> Result<Vec<u8>, Unreadable> {
    let mut changes = verify_checksum(backup)?;
    let mut header = WireHeader::decode_length_delimited(&mut changes).map_err(Unreadable::new)?;
    header.pause_end = Some(header.active_time.saturating_add(period_to_wire(ActivePeriod(left))));
    let mut copy = Vec::new();
    header.write(changes, &mut copy);
    Ok(copy)
}

/// Returns the store that a backup was taken from, or `None` if the backup does not record it.
pub(super) fn origin_of(backup: &[u8]) -> Result<Option<BackupOrigin>, Unreadable> {
    let header = WireHeader::decode_length_delimited(backup).map_err(Unreadable::new)?;
    Ok(header.origin)
}

/// Verifies the checksum of a complete entry, and returns its header and its encoded changes.
pub(super) fn check_entry(entry: &[u8]) -> Result<(EntryHeader, &[u8]), Unreadable> {
    EntryHeader::decode(verify_checksum(entry)?)
}

/// Verifies the checksum of a complete entry, and returns the entry without it.
pub(super) fn verify_checksum(entry: &[u8]) -> Result<&[u8], Unreadable> {
    let (content, checksum) = entry
        .split_last_chunk::<CHECKSUM_BYTES>()
        .ok_or_else(|| Unreadable::new("truncated journal entry"))?;
    if crc32fast::hash(content) != u32::from_le_bytes(*checksum) {
        return Err(Unreadable::new("checksum mismatch in a journal entry"));
    }
    Ok(content)
}
