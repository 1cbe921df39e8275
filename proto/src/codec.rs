//! A codec like that of `tonic-prost`, with three differences:
//!
//! - A message that cannot be decoded fails with `INVALID_ARGUMENT`. The original codec fails with `INTERNAL`, which looks like an
//!   error of the server, although the client may have sent a key that is not UTF-8, for example.
//! - Messages are encoded to and decoded from slices. `prost` works byte by byte, which is several times slower on other buffers.
//! - Each call starts with small buffers instead of two of 8 KiB, because most messages are short, and streams last long.

use std::any::Any;
use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::session_codec::{decode_request, decode_response, encode_response};

fn small_buffers() -> BufferSettings {
    BufferSettings::new(256, 32 * 1024)
}

/// The codec that the generated code uses.
#[derive(Debug, Clone)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = MessageEncoder<T>;
    type Decoder = MessageDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        MessageEncoder(encode_if_session)
    }

    fn decoder(&mut self) -> Self::Decoder {
        MessageDecoder(decode_if_session)
    }
}

/// Encodes a `SessionResponse` in the faster way. Returns `None` for all other types.
fn encode_if_session<T: Any>(message: &mut T) -> Option<Vec<u8>> {
    let message: &mut dyn Any = message;
    message.downcast_mut().map(encode_response)
}

/// Decodes a `SessionRequest` or a `SessionResponse` in the faster way. Returns `None` for all other types, and for invalid bytes.
fn decode_if_session<U: Any>(message: &mut U, bytes: &[u8]) -> Option<()> {
    let message: &mut dyn Any = message;
    if let Some(request) = message.downcast_mut() {
        return decode_request(request, bytes);
    }
    decode_response(message.downcast_mut()?, bytes)
}

/// Encodes messages. It first tries its function, which only knows those of sessions.
#[derive(Debug, Clone)]
pub struct MessageEncoder<T>(fn(&mut T) -> Option<Vec<u8>>);

impl<T: Message> Encoder for MessageEncoder<T> {
    type Item = T;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }

    fn encode(&mut self, mut message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let Self(encode_faster) = self;
        let bytes = encode_faster(&mut message).unwrap_or_else(|| {
            let mut bytes = vec![0; message.encoded_len()];
            message.encode_raw(&mut bytes.as_mut_slice());
            bytes
        });
        buffer.put_slice(&bytes);
        Ok(())
    }
}

/// Decodes messages, and fails with `INVALID_ARGUMENT` if that is not possible. It first tries its function, as the encoder does.
#[derive(Debug, Clone)]
pub struct MessageDecoder<U>(fn(&mut U, &[u8]) -> Option<()>);

impl<U: Message + Default> Decoder for MessageDecoder<U> {
    type Item = U;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let length = buffer.remaining();
        // tonic stores each message in one piece.
        debug_assert_eq!(buffer.chunk().len(), length);
        let mut message = U::default();
        let Self(decode_faster) = self;
        if decode_faster(&mut message, buffer.chunk()).is_none() {
            message = U::decode(buffer.chunk()).map_err(|error| Status::invalid_argument(error.to_string()))?;
        }
        buffer.advance(length);
        Ok(Some(message))
    }
}
