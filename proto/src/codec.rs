//! A protobuf codec for tonic, tuned for many small messages.
//!
//! `tonic_prost`'s codec allocates 8 KiB for each direction of each call and moves every byte through two layers
//! of buffers. This codec starts with small buffers and lets prost work on plain slices. The wire format is the same.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{Buf as _, BufMut as _};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The initial buffer size of a call. A typical sandbox fits, and buffers grow as needed.
const FIRST_BYTES: usize = 512;
/// Ready messages of a stream are sent together, up to this many bytes. This is tonic's default.
const TOGETHER_BYTES: usize = 32 * 1024;

/// Encodes `W` and decodes `R`.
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
        // The buffer is already contiguous, so this does not copy.
        let encoded = buffer.copy_to_bytes(buffer.remaining());
        // gRPC specifies INTERNAL for a message that cannot be parsed.
        R::decode(&encoded[..]).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(FIRST_BYTES, TOGETHER_BYTES)
    }
}
