//! Turns the entries of one of two servers into those of a later release, which has added fields. So every take-over is also a rolling
//! upgrade or its rollback.

use prost::encoding::{decode_varint, encode_varint};

/// A field with the number 1000 and the value 1.
const UNKNOWN_FIELD: [u8; 3] = [0xc0, 0x3e, 1];
const CHECKSUM_BYTES: usize = 4;

/// Adds an unknown field to each message of a journal entry: its header and its changes.
pub fn add_unknown_fields(entry: &[u8]) -> Vec<u8> {
    let (mut messages, _) = entry.split_at(entry.len().saturating_sub(CHECKSUM_BYTES));
    let mut extended = Vec::with_capacity(entry.len() * 2);
    while let Ok(length) = decode_varint(&mut messages)
        && let Some((message, rest)) = usize::try_from(length)
            .ok()
            .and_then(|it| messages.split_at_checked(it))
    {
        encode_varint(length + UNKNOWN_FIELD.len() as u64, &mut extended);
        extended.extend_from_slice(message);
        extended.extend_from_slice(&UNKNOWN_FIELD);
        messages = rest;
    }
    let checksum = crc32fast::hash(&extended);
    extended.extend_from_slice(&checksum.to_le_bytes());
    extended
}
