//! Writes Protocol Buffers fields directly into a buffer, for the few messages that each lock needs.
//!
//! With `prost`, each text is first copied into a message, and the length of a message is computed again at each level of nesting.

use bytes::{Buf, BufMut};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, encode_varint, skip_field};

/// Appends fields by their tags. Zeros and empty texts are left out, unless a field is optional.
#[derive(Debug, Default)]
pub struct Fields(pub Vec<u8>);

impl Fields {
    /// Appends an unsigned number or a truth value.
    #[inline]
    pub fn number(&mut self, tag: u64, value: impl Into<u64>) -> &mut Self {
        self.optional(tag, Some(value.into()).filter(|value| *value != 0))
    }

    /// Appends a signed number or the value of an enum.
    #[inline]
    pub fn signed(&mut self, tag: u64, value: impl Into<i64>) -> &mut Self {
        self.number(tag, value.into().cast_unsigned())
    }

    /// Appends a number that differs from a missing one if it is zero.
    #[inline]
    pub fn optional(&mut self, tag: u64, value: Option<impl Into<u64>>) -> &mut Self {
        let Some(value) = value else { return self };
        self.varint(tag << 3).varint(value.into())
    }

    /// Appends a field of the type `string`.
    #[inline]
    pub fn text(&mut self, tag: u64, text: &str) -> &mut Self {
        self.bytes(tag, Some(text.as_bytes()).filter(|text| !text.is_empty()))
    }

    /// Appends bytes, even if there are none.
    #[inline]
    pub fn bytes(&mut self, tag: u64, bytes: Option<&[u8]>) -> &mut Self {
        let Some(bytes) = bytes else { return self };
        self.varint(tag << 3 | 2).varint(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
        self
    }

    /// Appends a field of the type `google.protobuf.Duration`.
    #[inline]
    pub fn duration(&mut self, tag: u64, duration: Option<prost_types::Duration>) -> &mut Self {
        let Some(duration) = duration else { return self };
        self.message(tag, |nested| {
            nested.signed(1, duration.seconds).signed(2, duration.nanos)
        })
    }

    /// Appends a nested message with these fields.
    #[inline]
    pub fn message(&mut self, tag: u64, fields: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        self.varint(tag << 3 | 2).with_length(fields)
    }

    /// Appends the fields that are set in a message of the same type.
    #[inline]
    pub fn merge(&mut self, message: &impl prost::Message) -> &mut Self {
        message.encode_raw(&mut self.0);
        self
    }

    /// Appends fields with their length in front of them.
    #[inline]
    pub fn with_length(&mut self, fields: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        let start = self.0.len();
        // Most lengths need one byte.
        self.0.push(0);
        let length = fields(self).0.len() - start - 1;
        match self.0.get_mut(start) {
            Some(byte) if length < 0x80 => *byte = length as u8,
            _ => self.insert_long_length(start, length),
        }
        self
    }

    /// Replaces the single byte that was reserved at `start` by a length that needs several bytes.
    fn insert_long_length(&mut self, start: usize, length: usize) {
        let mut position = start;
        let mut rest = length;
        while rest >= 0x80 {
            self.0.insert(position, rest as u8 | 0x80);
            position += 1;
            rest >>= 7;
        }
        // The reserved byte has moved behind the inserted ones.
        if let Some(last) = self.0.get_mut(position) {
            *last = rest as u8;
        }
    }

    #[inline]
    fn varint(&mut self, value: u64) -> &mut Self {
        match value {
            0..0x80 => self.0.push(value as u8),
            _ => self.long_varint(value),
        }
        self
    }

    /// Appends a varint of several bytes. It moves each group of seven bits into its own byte without a loop, because each grant has
    /// three long numbers.
    #[inline(never)]
    fn long_varint(&mut self, value: u64) {
        if value >> 56 != 0 {
            return encode_varint(value, &mut self.0);
        }
        // Spread the 56 bits to two groups of 28, then to four of 14, and then to eight of 7.
        let halves = (value & 0x0fff_ffff) | (value >> 28) << 32;
        let quarters = (halves & 0x0000_3fff_0000_3fff) | (halves & 0x0fff_c000_0fff_c000) << 2;
        let bytes = (quarters & 0x007f_007f_007f_007f) | (quarters & 0x3f80_3f80_3f80_3f80) << 1;
        // All bytes before the last one that is not zero get the continuation bit.
        let last = bytes.ilog2() / 8;
        let continued = 0x8080_8080_8080_8080 & ((1 << (8 * last)) - 1);
        let end = self.0.len() + last as usize + 1;
        self.0.extend_from_slice(&(bytes | continued).to_le_bytes());
        self.0.truncate(end);
    }
}

/// Lets a gRPC call send the fields as its message.
impl prost::Message for Fields {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        buffer.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        self.0.len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: numbers of each length have the bytes that `prost` writes.
    #[test]
    fn numbers_of_each_length_are_encoded_as_by_prost() {
        for bits in 0..64 {
            for value in [1 << bits, u64::MAX >> bits, 0x9e37_79b9_7f4a_7c15 >> bits] {
                let mut expected = vec![1];
                encode_varint(value, &mut expected);
                assert_eq!(Fields(vec![1]).varint(value).0, expected, "{value:x}");
            }
        }
    }

    /// Goal: a length of one to four bytes stands between the earlier fields and its own.
    #[test]
    fn lengths_are_encoded_as_by_prost() {
        for length in [0, 0x7f, 0x80, 0x3fff, 0x4000, 0x20_0000] {
            let content = vec![7; length];
            let mut expected = vec![1];
            encode_varint(length as u64, &mut expected);
            expected.extend(&content);

            let mut fields = Fields(vec![1]);
            fields.with_length(|nested| nested.merge(&Fields(content)));
            assert!(fields.0 == expected, "{length:x}");
        }
    }
}
