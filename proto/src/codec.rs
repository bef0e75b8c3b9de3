//! A protobuf codec for tonic, tuned for many small messages.
//!
//! `tonic_prost`'s codec allocates 8 KiB for each direction of each call and moves every byte through two layers of
//! buffers. This codec starts with small buffers and lets prost work on plain slices. The wire format is the same.
//!
//! Slices cost one more copy in each direction. Messages that carry byte streams avoid that copy.

use std::any::Any;
use std::marker::PhantomData;

use prost::bytes::{Buf as _, BufMut as _, Bytes};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::v1;

/// The initial buffer size of a call. A typical sandbox fits, and buffers grow as needed.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Ready messages of a stream are sent together, up to this many bytes. This is tonic's default.
const MAX_BATCH_BYTES: usize = 32 * 1024;
/// A smaller message is always copied, because it would keep a much larger buffer alive.
const MIN_SHARED_BYTES: usize = 16 * 1024;

/// Generates the paths without a copy. Only these types have them, because each doubles the type's code.
macro_rules! bulk_messages {
    ($($message:ident),+) => {
        /// Encodes straight into `buffer`. Returns `false` for another type.
        fn encode_bulk(message: &dyn Any, buffer: &mut EncodeBuf<'_>) -> bool {
            $(if let Some(message) = message.downcast_ref::<v1::$message>() {
                buffer.reserve(message.encoded_len());
                return message.encode(buffer).is_ok();
            })+
            false
        }

        /// Decodes so that the message shares its bytes with `encoded`. Returns `None` for another type.
        fn merge_bulk(message: &mut dyn Any, encoded: &Bytes) -> Option<Result<(), DecodeError>> {
            $(if let Some(message) = message.downcast_mut::<v1::$message>() {
                return Some(message.merge(encoded.clone()));
            })+
            None
        }
    };
}

bulk_messages!(
    TunnelUp,
    TunnelDown,
    RunTaskRequest,
    RunTaskResponse,
    ExecSandboxRequest,
    ExecSandboxResponse,
    AttachProcessResponse,
    ForwardPortRequest,
    ForwardPortResponse,
    ReadFileResponse
);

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

impl<W: Message + 'static> Encoder for Protobuf<W, ()> {
    type Item = W;
    type Error = Status;

    fn encode(&mut self, message: W, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        if !encode_bulk(&message, buffer) {
            buffer.put_slice(&message.encode_to_vec());
        }
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, MAX_BATCH_BYTES)
    }
}

impl<R: Message + Default + 'static> Decoder for Protobuf<(), R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        // The buffer is already contiguous, so this does not copy.
        let encoded = buffer.copy_to_bytes(buffer.remaining());
        let mut message = R::default();
        let shared =
            if encoded.len() >= MIN_SHARED_BYTES { merge_bulk(&mut message, &encoded) } else { None };
        let merged = shared.unwrap_or_else(|| message.merge(&encoded[..]));
        // gRPC specifies INTERNAL for a message that cannot be parsed.
        merged.map(|()| Some(message)).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, MAX_BATCH_BYTES)
    }
}

/// A codec for messages that are already encoded.
pub struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, MAX_BATCH_BYTES)
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, MAX_BATCH_BYTES)
    }
}
