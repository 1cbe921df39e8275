//! Decodes journal entries into the parts that [`LiveRecords`](super::live_records::LiveRecords) applies.
//!
//! Invariant: decoding does not depend on earlier entries, and detects every error in a journal. It can therefore run
//! ahead on another thread without changing which error is reported.

use std::time::Duration;

use ticketlock_core::record::Change;

use super::access_record::AccessRecord;
use super::driver::DriverError;
use super::entry::{EntryHeader, EntryId, WriterState, verify_checksum};
use super::job_list::JobList;
use super::key_record::KeyRecord;
use super::record_format::{StartTimes, Unreadable, decode_change};

/// A decoded part of an entry. Each entry yields a `Start`, then its changes in order, and then an `End`.
pub(super) enum EntryPart {
    Start {
        number: u64,
        unix_seconds: u64,
        active_time: Duration,
        state: WriterState,
        has_changes: bool,
    },
    Change {
        shard: u32,
        change: Change,
        times: StartTimes,
        /// The encoded size of the change.
        bytes: usize,
    },
    Jobs(JobList),
    Access(AccessRecord),
    Keys(KeyRecord),
    End {
        /// The encoded size of the whole entry.
        bytes: usize,
    },
}

/// Passes the parts of all entries in `page` to `emit`, up to the first error. The entries must be numbered
/// consecutively, starting at `first`. Returns the ID of the last one.
pub(super) fn decode_page(
    first: u64,
    page: &[Vec<u8>],
    mut emit: impl FnMut(EntryPart),
) -> Result<EntryId, DriverError> {
    let mut last = EntryId::default();
    for (number, entry) in (first..).zip(page) {
        last = decode_entry(entry, &mut emit).map_err(|error| error.in_entry(number))?;
        let found = last.number;
        if found != number {
            return Err(DriverError::Damaged(format!(
                "journal entry {number} is missing; the next one is {found}"
            )));
        }
    }
    Ok(last)
}

/// Passes the parts of `entry` to `emit`, up to the first error. Returns the entry's ID.
pub(super) fn decode_entry(entry: &[u8], mut emit: impl FnMut(EntryPart)) -> Result<EntryId, Unreadable> {
    let (header, state, mut changes) = EntryHeader::decode_with_state(verify_checksum(entry)?)?;
    let number = header.id.number;
    emit(EntryPart::Start {
        number,
        unix_seconds: header.unix_seconds,
        active_time: header.active_time,
        state,
        has_changes: !changes.is_empty(),
    });

    while !changes.is_empty() {
        let before = changes;
        let decoded = decode_change(&mut changes)?;
        let (encoded, _) = before.split_at(before.len() - changes.len());
        if let Some((shard, change, times)) = decoded {
            emit(EntryPart::Change {
                shard,
                change,
                times,
                bytes: encoded.len(),
            });
        } else if let Some(jobs) = JobList::decode(number, encoded)? {
            emit(EntryPart::Jobs(jobs));
        } else if let Some(access) = AccessRecord::decode(number, encoded)? {
            emit(EntryPart::Access(access));
        } else if let Some(keys) = KeyRecord::decode(number, encoded)? {
            emit(EntryPart::Keys(keys));
        }
    }

    emit(EntryPart::End { bytes: entry.len() });
    Ok(header.id)
}
