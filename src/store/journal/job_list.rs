//! The record that says since when each job is monitored. It belongs to no shard, and earlier releases skip it.

use std::collections::BTreeMap;

use prost::Message;

use super::messages::{WireJobList, WireJobListChange};
use super::record_format::Unreadable;

/// For the key of each monitored job, the time at which it was listed, in seconds since 1970.
pub(super) type ListingTimes = BTreeMap<String, u64>;

#[derive(Default)]
pub(super) struct JobList {
    pub(super) times: ListingTimes,
    /// The number of the entry with the latest version.
    pub(super) entry: u64,
    /// The size of that version.
    pub(super) bytes: u64,
}

impl JobList {
    /// Takes the list from an encoded change of the entry with this number, if that change has one.
    pub(super) fn load(&mut self, number: u64, change: &[u8]) -> Result<(), Unreadable> {
        let wire = WireJobListChange::decode_length_delimited(change).map_err(Unreadable::new)?;
        if let Some(list) = wire.list {
            self.times = list.times;
            self.entry = number;
            self.bytes = change.len() as u64;
        }
        Ok(())
    }

    /// Takes the keys of a server's settings. Known keys keep their times. Returns true if the list has changed.
    pub(super) fn update(&mut self, configured: &ListingTimes) -> bool {
        if self.times.keys().eq(configured.keys()) {
            return false;
        }

        self.times.retain(|key, _| configured.contains_key(key));
        for (key, time) in configured {
            self.times.entry(key.clone()).or_insert(*time);
        }
        true
    }

    /// Adds the list to the changes of the entry with this number.
    pub(super) fn write(&mut self, number: u64, changes: &mut Vec<u8>) {
        let wire = WireJobListChange {
            delete_end: Some(0),
            list: Some(WireJobList {
                times: self.times.clone(),
            }),
        };
        let change = wire.encode_length_delimited_to_vec();
        changes.extend_from_slice(&change);
        self.entry = number;
        self.bytes = change.len() as u64;
    }
}
