//! The framing of Connect streams: each message follows a flag byte and its length in four big-endian bytes.

use bytes::{Buf, Bytes, BytesMut};
use sandkeeper_client::Reason;
use serde::Serialize;

use crate::error::ApiError;
use crate::request::extract::MAX_BODY_BYTES;

const HEADER_BYTES: usize = 5;
/// The flag of the last message of a response.
const END_OF_STREAM: u8 = 2;

pub(super) fn message(message: &impl Serialize) -> Bytes {
    encode(0, message)
}

pub(super) fn end_of_stream(message: &impl Serialize) -> Bytes {
    encode(END_OF_STREAM, message)
}

fn encode(flags: u8, message: &impl Serialize) -> Bytes {
    let mut frame = vec![flags, 0, 0, 0, 0];
    serde_json::to_writer(&mut frame, message).expect("messages have only text keys");
    let length = (frame.len() - HEADER_BYTES) as u32;
    frame[1..HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
    frame.into()
}

/// Splits a request into its messages.
#[derive(Default)]
pub(super) struct Decoder(BytesMut);

impl Decoder {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The next message, once all of it has arrived.
    pub(super) fn next_message(&mut self) -> Result<Option<Bytes>, ApiError> {
        let Some(&[flags, length @ ..]) = self.0.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        if flags != 0 {
            return Err(ApiError::invalid(
                "body",
                "must consist of enveloped, uncompressed Connect messages",
            ));
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_BODY_BYTES {
            let message = format!("a message of {length} bytes exceeds the limit of {MAX_BODY_BYTES} bytes");
            return Err(ApiError::new(Reason::RequestTooLarge, message));
        }
        if self.0.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        self.0.advance(HEADER_BYTES);
        Ok(Some(self.0.split_to(length).freeze()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages of `bytes` if they arrive in pieces of `size`, and the status of the error that ends them.
    fn decode(bytes: &[u8], size: usize) -> (Vec<Bytes>, Option<u16>) {
        let mut decoder = Decoder::default();
        let mut messages = Vec::new();
        for piece in bytes.chunks(size) {
            decoder.push(piece);
            while let Some(next) = decoder.next_message().transpose() {
                match next {
                    Ok(message) => messages.push(message),
                    Err(error) => return (messages, Some(error.status.as_u16())),
                }
            }
        }
        (messages, None)
    }

    fn sample() -> Vec<u8> {
        [message(&"one"), Bytes::from_static(&[0; HEADER_BYTES]), message(&[2])].concat()
    }

    #[test]
    fn messages_are_split_and_checked_before_they_are_buffered() {
        for size in 1..30 {
            assert_eq!(decode(&sample(), size), (["\"one\"", "", "[2]"].map(Bytes::from).into(), None));
        }
        assert_eq!(decode(b"\x01\0\0\0\x02", 1).1, Some(400));
        assert_eq!(decode(b"\0\0\x20\0\0", 1).1, None);
        assert_eq!(decode(b"\0\0\x20\0\x01", 1).1, Some(413));
    }

    #[test]
    fn fuzz_connect_messages() {
        test_fuzz::fuzz!("connect messages", vec![sample()], |bytes: &[u8]| {
            let whole = decode(bytes, usize::MAX);
            assert_eq!(decode(bytes, 3), whole);
            whole.1.is_none()
        });
    }
}
