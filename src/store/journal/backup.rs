//! Reads a backup, and turns it into the first entry of a new journal.

use std::time::Duration;

use ticketlock_core::record::Change;

use super::counters::{after_restore, number_at};
use super::decode::decode_entry;
use super::encode::encode_change;
use super::entry::{EntryHeader, EntryId, WriterState, check_entry, origin_of};
use super::live_records::LiveRecords;
use super::partition::AssignmentVersion;
use super::record_format::{StartTimes, Unreadable};
use super::rollback::UNKNOWN_LEASES_PAUSE;
use crate::store::settings::StoredAccess;
use crate::system::clock::unix_time;
use crate::system::random::IdSource;

/// A parsed and validated backup.
pub struct Backup<'a> {
    /// The partition that was backed up, or an empty string for an unpartitioned store. `None` if the backup does not
    /// record its partition.
    pub partition: Option<String>,
    /// The restored store only issues fencing tokens greater than this number. The caller may raise it.
    pub tokens_above: u64,
    /// How far the backup's timestamp is ahead of this host's clock, or zero if it is in the past.
    pub clock_lead: Duration,
    /// How long the restored store pauses grants, because the backup lacks the locks that were granted after it.
    pub pause: Duration,
    pub access: StoredAccess,
    pub(super) assignment: Option<AssignmentVersion>,
    header: EntryHeader,
    changes: &'a [u8],
}

impl<'a> Backup<'a> {
    pub fn read(backup: &'a [u8]) -> Result<Self, Unreadable> {
        let (header, changes) = check_entry(backup)?;
        let mut records = LiveRecords::new(&header);
        decode_entry(backup, |part| records.load(part))?;

        let mut partition = None;
        let mut assignment = None;
        if let Some(origin) = origin_of(backup)? {
            partition = Some(origin.partition);
            if let Some(entry) = origin.assignment {
                assignment = Some(AssignmentVersion::decode(&entry)?);
            }
        }

        let of_earlier_owners = assignment.as_ref().map_or(0, |version| version.assignment.last_token);
        let highest = records.highest_mark().max(of_earlier_owners);
        let now = unix_time();
        Ok(Self {
            partition,
            tokens_above: after_restore(highest, header.unix_seconds, number_at(now)),
            clock_lead: Duration::from_secs(header.unix_seconds).saturating_sub(now),
            pause: records
                .pause_left(&header)
                .unwrap_or_default()
                .max(UNKNOWN_LEASES_PAUSE),
            access: records.access.value,
            assignment,
            header,
            changes,
        })
    }

    /// Raises `tokens_above` as if the backup contained `token`.
    pub(super) fn start_after(&mut self, token: u64) {
        let start = after_restore(token, self.header.unix_seconds, number_at(unix_time()));
        self.tokens_above = self.tokens_above.max(start);
    }

    #[must_use]
    pub fn shards(&self) -> u32 {
        self.header.store.shards.get()
    }

    /// Returns true if the backup covers only part of the keyspace, because other partitions owned some keys.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        let Some(version) = &self.assignment else { return false };
        let mut owners = version.assignment.prefixes.values();
        owners.any(|owner| Some(&owner.partition) != self.partition.as_ref())
    }

    /// Returns the first entry of the restored journal. The store gets a new ID, because its history diverges from the
    /// original's at this point.
    #[must_use]
    pub fn first_entry(&self, ids: &IdSource) -> Vec<u8> {
        let mut header = self.header.clone();
        header.id = EntryId::default();
        header.low = 0;
        header.is_shutdown = true;
        header.store.store_id = ids.draw_id();
        // Reset the timestamp, so that the first takeover does not add the backup's age to the counters a second time.
        header.unix_seconds = unix_time().as_secs();
        let mut changes = self.changes.to_vec();
        let mark = Change::Mark(self.tokens_above);
        for shard in 0..self.shards() {
            encode_change(shard, &mark, StartTimes::default(), &mut changes);
        }

        let state = WriterState {
            access_digest: None,
            pause_end: (!self.pause.is_zero()).then_some(header.active_time + self.pause),
            is_restore_pause: true,
        };
        let mut entry = Vec::new();
        header.encode_with("", state, &changes, &mut entry);
        entry
    }
}
