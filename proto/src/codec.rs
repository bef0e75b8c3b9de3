//! Protobuf for tonic, for messages that are many and small.
//!
//! `tonic_prost`'s codec takes 8 KiB for each direction of each call, and moves each byte through two layers of buffers. This one
//! begins small, and lets prost work on plain slices. On the wire they are the same.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{Buf as _, BufMut as _};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// What a call's buffers begin with, bytes: a usual sandbox fits. They grow as they must.
const FIRST_BYTES: usize = 512;
/// Messages of a stream that are there are sent together, up to so many bytes: tonic's default.
const TOGETHER_BYTES: usize = 32 * 1024;

/// Writes `W` and reads `R`.
pub(crate) struct Protobuf<W, R>(PhantomData<fn(W) -> R>);

impl<W, R> Default for Protobuf<W, R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<W: Message + 'static, R: Message + Default + 'static> Codec for Protobuf<W, R> {
    type Encode = W;
    type Decode = R;
    type Encoder = Protobuf<W, ()>;
    type Decoder = Protobuf<(), R>;

    fn encoder(&mut self) -> Self::Encoder {
        Protobuf::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        Protobuf::default()
    }
}

impl<W: Message> Encoder for Protobuf<W, ()> {
    type Item = W;
    type Error = Status;

    fn encode(&mut self, message: W, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message.encode_to_vec());
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BYTES, TOGETHER_BYTES)
    }
}

impl<R: Message + Default> Decoder for Protobuf<(), R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        // It is in one piece already: nothing is copied.
        let encoded = buffer.copy_to_bytes(buffer.remaining());
        // INTERNAL is what gRPC's table of status codes has for a message that does not parse.
        R::decode(&encoded[..]).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BYTES, TOGETHER_BYTES)
    }
}
