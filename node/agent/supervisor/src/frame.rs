//! The frames of the supervisor's protocol: a big-endian `u32` length, then a protobuf message of that length.
//!
//! These functions do no I/O, so blocking and asynchronous code can share them.

use std::io::{self, ErrorKind};

use bytes::buf::Chain;
use bytes::{Buf as _, Bytes};
use prost::Message;
use sandkeeper_proto::bulk::Bulk;

/// The size of a frame's header.
pub const HEADER_BYTES: usize = 4;
/// The largest message in a frame. Any message that a control node accepts fits.
pub const MAX_MESSAGE_BYTES: usize = sandkeeper_proto::MAX_MESSAGE_BYTES;
/// The most output that the supervisor puts into one frame.
pub const MAX_DATA_BYTES: usize = 256 * 1024;

/// Appends `message` to `buffer` as one frame. The receiver rejects it if it exceeds [`MAX_MESSAGE_BYTES`].
pub fn encode(message: &impl Message, buffer: &mut Vec<u8>) {
    let length = message.encoded_len();
    buffer.reserve(HEADER_BYTES + length);
    buffer.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // Encoding fails only for lack of capacity, and a vector grows.
    let _ = message.encode(buffer);
}

/// A frame in two parts. The second is the data of a large message, and otherwise empty.
pub type Split = Chain<Bytes, Bytes>;

/// Like [`encode`], but shares large data instead of copying it. Send the result with vectored writes.
pub fn split(mut message: impl Bulk) -> Split {
    let tail = message.take_tail().unwrap_or_default();
    let length = message.encoded_len();
    let mut head = Vec::with_capacity(HEADER_BYTES + length + tail.keys.len());
    head.extend(u32::try_from(length + tail.encoded_len()).unwrap_or(u32::MAX).to_be_bytes());
    // Encoding fails only for lack of capacity, and a vector grows.
    let _ = message.encode(&mut head);
    head.extend(tail.keys);
    Bytes::from(head).chain(tail.data)
}

/// Returns the length of the message that follows `header`, or an error if it exceeds [`MAX_MESSAGE_BYTES`].
pub fn length(header: [u8; HEADER_BYTES]) -> io::Result<usize> {
    let length = u32::from_be_bytes(header) as usize;
    if length > MAX_MESSAGE_BYTES {
        let reason = format!("a frame of {length} bytes exceeds the limit of {MAX_MESSAGE_BYTES}");
        return Err(io::Error::new(ErrorKind::InvalidData, reason));
    }
    Ok(length)
}

/// Decodes the message of a frame. Its data fields share `body` instead of copying it.
pub fn decode<M: Message + Default>(body: Bytes) -> io::Result<M> {
    M::decode(body).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

/// Reads one frame from a blocking reader. Returns `None` if the stream ends before the frame's first byte.
pub fn read<M: Message + Default>(reader: &mut impl io::Read) -> io::Result<Option<M>> {
    Decoder::default().read(reader)?.map(decode).transpose()
}

/// Reads frames piece by piece. It never reads past the end of a frame, so another process can take over the stream.
#[derive(Default)]
pub(crate) struct Decoder {
    header: [u8; HEADER_BYTES],
    body: Vec<u8>,
    /// How many bytes of the header and the body have arrived.
    filled: usize,
}

impl Decoder {
    /// Returns the next frame's message, or `None` at the end of the stream. After `WouldBlock`, call it again.
    pub(crate) fn read(&mut self, reader: &mut impl io::Read) -> io::Result<Option<Bytes>> {
        loop {
            let missing = match self.filled.checked_sub(HEADER_BYTES) {
                None => &mut self.header[self.filled..],
                Some(filled) => &mut self.body[filled..],
            };
            if missing.is_empty() {
                return Ok(Some(std::mem::take(self).body.into()));
            }
            match reader.read(missing) {
                Ok(0) if self.filled == 0 => return Ok(None),
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.filled += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            if self.filled == HEADER_BYTES {
                self.body = vec![0; length(self.header)?];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;

    use super::*;

    fn sample() -> (v1::ExecTask, Vec<u8>) {
        let command = v1::ExecCommand { command: vec!["ls".into(), "-l".into()], ..Default::default() };
        let task = v1::ExecTask::from(v1::exec_task::Task::Command(command));
        let mut bytes = Vec::new();
        encode(&task, &mut bytes);
        (task, bytes)
    }

    #[test]
    fn frames_round_trip_and_damage_is_an_error() {
        let (task, bytes) = sample();
        let stream = [&bytes[..], &[0; HEADER_BYTES][..]].concat();
        let mut reader = &stream[..];
        assert_eq!(read(&mut reader).unwrap(), Some(task));
        assert_eq!(read(&mut reader).unwrap(), Some(v1::ExecTask::default()));
        assert_eq!(read::<v1::ExecTask>(&mut reader).unwrap(), None);

        let error = |mut bytes: &[u8]| read::<v1::ExecTask>(&mut bytes).unwrap_err().kind();
        assert_eq!(error(&bytes[..2]), ErrorKind::UnexpectedEof);
        assert_eq!(error(&bytes[..bytes.len() - 1]), ErrorKind::UnexpectedEof);
        assert_eq!(error(&(MAX_MESSAGE_BYTES as u32 + 1).to_be_bytes()), ErrorKind::InvalidData);
    }

    #[test]
    fn fuzz_guest_frames() {
        let mut output = Vec::new();
        encode(&crate::message::output(v1::exec_output::Output::Stdout("text".into())), &mut output);
        test_fuzz::fuzz!("guest frames", vec![sample().1, output], |bytes: &[u8]| {
            let task = read::<v1::ExecTask>(&mut &*bytes).is_ok();
            let input = read::<v1::ExecInput>(&mut &*bytes).is_ok();
            read::<v1::TunnelUp>(&mut &*bytes).is_ok() || task || input
        });
    }
}
