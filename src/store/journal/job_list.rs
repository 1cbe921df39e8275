//! The journal record that stores when monitoring began for each monitored job. It does not belong to a shard.

use prost::Message;

use super::messages::{WireJobList, WireJobListChange};
use super::record_format::{NO_END, Unreadable};
use crate::store::settings::ListingTimes;

#[derive(Debug, Default)]
pub(super) struct JobList {
    pub(super) times: ListingTimes,
    /// The number of the journal entry that contains the latest version of the list.
    pub(super) entry: u64,
    /// The encoded size of the latest version.
    pub(super) bytes: u64,
}

impl JobList {
    /// Decodes the list from a change in entry `number`. Returns `None` if the change contains no list.
    pub(super) fn decode(number: u64, change: &[u8]) -> Result<Option<Self>, Unreadable> {
        let wire = WireJobListChange::decode_length_delimited(change).map_err(Unreadable::new)?;
        Ok(wire.list.map(|list| Self {
            times: list.times,
            entry: number,
            bytes: change.len() as u64,
        }))
    }

    /// Replaces the list with the jobs in the server's configuration. Jobs that are already listed keep their times.
    /// Returns true if the list changed.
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

    /// Appends the encoded list to `changes`, which belong to entry `number`.
    pub(super) fn write(&mut self, number: u64, changes: &mut Vec<u8>) {
        let wire = WireJobListChange {
            delete_end: Some(NO_END),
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
