//! Reads the journal from etcd in responses of about 1 MiB.
//!
//! A response must arrive within the member timeout, so a larger one can fail forever on a slow link. etcd limits a
//! response only by its number of keys, so the driver derives that number from the size of the previous page.

use ticketlock_etcd::{Client, KeyValue};

use super::requests::driver_error;
use super::{EtcdDriver, KeyKind, PART_BYTES_MAX};
use crate::store::journal::{DriverError, EntryId};

/// The maximum number of entries in a page.
const PAGE_COUNT_MAX: i64 = 16;

impl EtcdDriver {
    /// Returns the entries of the page that `read_page` fetches, given the number of entries to ask for.
    pub(super) async fn read_entries<F>(&self, read_page: impl Fn(i64) -> F) -> Result<Vec<Vec<u8>>, DriverError>
    where
        F: Future<Output = Result<Vec<KeyValue>, DriverError>>,
    {
        let mut count = *self.page_count.lock();
        let mut page = read_page(count).await;
        if count > 1 && matches!(page, Err(DriverError::Unknown(_))) {
            // These entries may be much larger than the previous ones.
            count = 1;
            *self.page_count.lock() = count;
            page = read_page(count).await;
        }

        let mut entries = Vec::new();
        for KeyValue { key, value, .. } in page? {
            // A large entry has an empty value, and is stored in parts.
            if value.is_empty() {
                entries.push(self.read_parts(&key).await?);
            } else {
                entries.push(value);
            }
        }

        let largest = entries.iter().map(Vec::len).max().unwrap_or(0);
        let fitting = i64::try_from(PART_BYTES_MAX / largest.max(1)).unwrap_or(i64::MAX);
        *self.page_count.lock() = fitting.clamp(1, PAGE_COUNT_MAX.min(2 * count));
        Ok(entries)
    }

    /// Returns up to `count` entries, starting at entry number `from`.
    ///
    /// A standby reads thousands of pages, and each linearizable read would involve the leader. Committed entries never
    /// change, so any member that has them can serve them from local state.
    pub(super) async fn read_page(&self, from: u64, count: i64) -> Result<Vec<KeyValue>, DriverError> {
        // etcd visits every key in a range, whatever the limit, so end the range with the page.
        let page_keys = self.first_key_of(from)..self.first_key_of(from.saturating_add_signed(count));

        let revision = self.appended.lock().revision;
        let read = |member: Client| {
            let keys = page_keys.clone();
            async move { member.local_range(keys, count, revision).await }
        };
        let local = self.client()?.hedged(read).await;
        let mut page = local.map_err(|error| driver_error(&error))?.unwrap_or_default();
        if page.is_empty() {
            // The member may be lagging.
            page = self.range(page_keys.start, page_keys.end, count).await?;
        }
        if page.is_empty() {
            // The entries may have been trimmed, so find the next ones.
            let end = self.first_key_of(u64::MAX);
            page = self.range(self.first_key_of(from), end, count).await?;
        }
        Ok(page)
    }

    /// Returns up to `count` entries after `last`, or none if that entry is missing.
    ///
    /// The range includes `last`. A transaction could check for it without fetching it, but a full cluster rejects even
    /// read-only transactions.
    pub(super) async fn read_page_after(&self, last: EntryId, count: i64) -> Result<Vec<KeyValue>, DriverError> {
        let last_key = self.key(KeyKind::Entry, last);
        let end = self.first_key_of(last.number.saturating_add_signed(count + 1));
        let mut found = self.range(last_key.clone(), end, count + 1).await?.into_iter();
        match found.next() {
            Some(first) if first.key == last_key => Ok(found.collect()),
            _ => Ok(Vec::new()),
        }
    }

    /// Reassembles a large entry from its parts, with one request for each.
    async fn read_parts(&self, entry_key: &[u8]) -> Result<Vec<u8>, DriverError> {
        let entry_keys = self.keys(KeyKind::Entry);
        let part_keys = self.keys(KeyKind::Part);
        let id = entry_key.strip_prefix(entry_keys.as_bytes()).unwrap_or_default();
        let start = [part_keys.as_bytes(), id].concat();
        let mut next = [&start, &b"/"[..]].concat();
        // `0` is the character after `/`.
        let end = [&start, &b"0"[..]].concat();

        let mut entry = Vec::new();
        while let Some(part) = self.range(next, end.clone(), 1).await?.pop() {
            next = [&part.key, &b"\0"[..]].concat();
            entry.extend(part.value);
        }
        Ok(entry)
    }

    /// Returns the lowest key that an entry with this number can have.
    fn first_key_of(&self, number: u64) -> Vec<u8> {
        self.key_prefix_of(KeyKind::Entry, number).into_bytes()
    }
}
