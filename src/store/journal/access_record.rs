//! The journal record that stores invitations and removals. It does not belong to a shard, and each change replaces it
//! as a whole.

use prost::Message;

use super::messages::{WireAccess, WireAccessChange};
use super::record_format::{NO_END, Unreadable};
use crate::store::settings::StoredAccess;

#[derive(Debug, Default)]
pub(super) struct AccessRecord {
    pub(super) value: StoredAccess,
    /// The number of the journal entry that contains the latest version.
    pub(super) entry: u64,
    /// The encoded size of the latest version.
    pub(super) bytes: u64,
}

impl AccessRecord {
    /// Decodes the record from a change in entry `number`. Returns `None` if the change contains something else.
    pub(super) fn decode(number: u64, change: &[u8]) -> Result<Option<Self>, Unreadable> {
        let wire = WireAccessChange::decode_length_delimited(change).map_err(Unreadable::new)?;
        Ok(wire.access.map(|access| Self {
            value: StoredAccess {
                version: access.version,
                content: access.content.into(),
                is_exported: access.is_exported,
            },
            entry: number,
            bytes: change.len() as u64,
        }))
    }

    /// Returns the change that stores `value`, which is empty if nothing was ever stored.
    pub(super) fn encode(value: &StoredAccess) -> Vec<u8> {
        if value.version == 0 {
            return Vec::new();
        }
        let wire = WireAccessChange {
            delete_end: Some(NO_END),
            access: Some(WireAccess {
                version: value.version,
                content: value.content.to_string(),
                is_exported: value.is_exported,
            }),
        };
        wire.encode_length_delimited_to_vec()
    }

    /// Appends the encoded record to `changes`, which belong to entry `number`.
    pub(super) fn write(&mut self, number: u64, changes: &mut Vec<u8>) {
        let change = Self::encode(&self.value);
        changes.extend_from_slice(&change);
        self.entry = number;
        self.bytes = change.len() as u64;
    }
}
