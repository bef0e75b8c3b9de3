//! Finds the boundaries of gRPC messages in a request body.

use bytes::Bytes;

use crate::rpcs::PREFIX_BYTES;

/// Why a body cannot be split any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FramingError {
    /// A compression flag is neither 0 nor 1.
    Flag,
    /// A message exceeds this many bytes.
    TooLarge(usize),
}

/// Received bytes: complete messages, followed by the start of the next one.
pub(super) struct Messages {
    max_message_bytes: usize,
    buffer: Vec<u8>,
    complete: usize,
}

impl Messages {
    pub(super) fn new(max_message_bytes: usize) -> Self {
        Self { max_message_bytes, buffer: Vec::new(), complete: 0 }
    }

    /// Appends `data`. It is copied, because a small slice would keep a whole read buffer of the connection alive.
    ///
    /// # Errors
    /// If a prefix is invalid or announces an oversized message. The messages before it stay available.
    pub(super) fn push(&mut self, data: &[u8]) -> Result<(), FramingError> {
        self.buffer.extend_from_slice(data);
        while let Some((&[flag, length @ ..], rest)) =
            self.buffer[self.complete..].split_first_chunk::<PREFIX_BYTES>()
        {
            let length = u32::from_be_bytes(length) as usize;
            if flag > 1 {
                return Err(FramingError::Flag);
            }
            if length > self.max_message_bytes {
                return Err(FramingError::TooLarge(self.max_message_bytes));
            }
            if rest.len() < length {
                break;
            }
            self.complete += PREFIX_BYTES + length;
        }
        Ok(())
    }

    /// Checks that the bytes that have not been taken fit one message.
    pub(super) fn check_single(&self) -> Result<(), FramingError> {
        let fits = self.buffer.len() <= PREFIX_BYTES + self.max_message_bytes;
        if fits { Ok(()) } else { Err(FramingError::TooLarge(self.max_message_bytes)) }
    }

    /// All bytes that have not been taken.
    pub(super) fn bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The bytes of complete messages.
    pub(super) fn complete_bytes(&self) -> usize {
        self.complete
    }

    /// Removes the complete messages.
    pub(super) fn take(&mut self) -> Bytes {
        let partial = self.buffer.split_off(std::mem::take(&mut self.complete));
        std::mem::replace(&mut self.buffer, partial).into()
    }

    /// Treats the incomplete message as complete.
    pub(super) fn release_partial(&mut self) {
        self.complete = self.buffer.len();
    }

    /// Frees the incomplete message.
    pub(super) fn discard_partial(&mut self) {
        self.buffer.truncate(self.complete);
        self.buffer.shrink_to_fit();
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A message of `length` bytes with its prefix.
    pub(in super::super) fn message(length: usize) -> Vec<u8> {
        [&[0][..], &(length as u32).to_be_bytes(), &vec![7; length]].concat()
    }

    /// The messages that come out if `bytes` arrive in pieces of `step` bytes, and whether the body is valid.
    fn reassembled(bytes: &[u8], step: usize) -> (Vec<u8>, bool) {
        let mut messages = Messages::new(100);
        let mut taken = Vec::new();
        let valid = bytes.chunks(step).all(|piece| {
            let pushed = messages.push(piece);
            taken.extend(messages.take());
            pushed.is_ok() && messages.check_single().is_ok()
        });
        (taken, valid)
    }

    #[test]
    fn only_complete_messages_come_out() {
        let complete = [message(0), message(100), message(1)].concat();
        for step in [1, 4, 7, 1_000] {
            let with = |rest: &[u8]| reassembled(&[&complete, rest].concat(), step);
            assert_eq!(with(&message(9)[..13]), (complete.clone(), true));
            assert_eq!(with(&message(101)[..PREFIX_BYTES]), (complete.clone(), false));
            assert_eq!(with(&[2, 0, 0, 0, 0]), (complete.clone(), false));
        }
    }

    #[test]
    fn fuzz_grpc_framing() {
        let samples = [[message(0), message(100), message(1)].concat(), message(30)];
        test_fuzz::fuzz!("gRPC framing", samples, |bytes: &[u8]| {
            let (taken, valid) = reassembled(bytes, usize::MAX);
            assert!(bytes.starts_with(&taken));
            for step in [1, 3, 16] {
                assert_eq!(reassembled(bytes, step), (taken.clone(), valid), "in pieces of {step}");
            }
            valid
        });
    }
}
