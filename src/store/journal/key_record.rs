//! The journal record that stores the signing keys of JWT issuers. It does not belong to a shard, and backups omit it,
//! so that a restore cannot bring back a withdrawn key.

use prost::Message;

use super::messages::WireKeysChange;
use super::record_format::{NO_END, Unreadable};

#[derive(Debug, Default)]
pub(super) struct KeyRecord {
    /// Only the `access` module interprets it. Empty if there are no keys.
    pub(super) content: String,
    /// The number of the journal entry that contains the latest version.
    pub(super) entry: u64,
    /// The encoded size of the latest version.
    pub(super) bytes: u64,
}

impl KeyRecord {
    /// Decodes the record from a change in entry `number`. Returns `None` if the change contains something else.
    pub(super) fn decode(number: u64, change: &[u8]) -> Result<Option<Self>, Unreadable> {
        let wire = WireKeysChange::decode_length_delimited(change).map_err(Unreadable::new)?;
        Ok(wire.keys.map(|content| Self {
            content,
            entry: number,
            bytes: change.len() as u64,
        }))
    }

    /// Appends the encoded record to `changes`, which belong to entry `number`.
    pub(super) fn write(&mut self, number: u64, changes: &mut Vec<u8>) {
        let wire = WireKeysChange {
            delete_end: Some(NO_END),
            keys: Some(self.content.clone()),
        };
        let change = wire.encode_length_delimited_to_vec();
        changes.extend_from_slice(&change);
        self.entry = number;
        self.bytes = change.len() as u64;
    }
}
