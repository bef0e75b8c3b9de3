//! The frames of HTTP/2 (RFC 9113).

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::pipe::{PipeError, Reader, Writer};

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The protocol's default. The proxy lets no peer raise it.
pub(super) const MAX_PAYLOAD_BYTES: usize = 16 * 1024;
pub(super) const BAD_FRAME: &str = "an HTTP/2 frame is not valid";
const HEADER_BYTES: usize = 9;
/// Stream ids and window increments have a reserved first bit.
pub(super) const LOW_31_BITS: u32 = u32::MAX >> 1;

pub(super) mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
    pub const PRIORITY_UPDATE: u8 = 16;
}

pub(super) mod flag {
    pub const ACK: u8 = 0x1;
    pub const END_STREAM: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

pub(super) mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const ENABLE_CONNECT_PROTOCOL: u16 = 8;
}

pub(super) mod code {
    pub const NO_ERROR: u32 = 0;
    pub const PROTOCOL_ERROR: u32 = 1;
    pub const REFUSED_STREAM: u32 = 7;
}

/// An HTTP/2 frame. It has no `Debug`, because it may hold secrets.
pub(super) struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Frame {
    /// A frame without flags whose payload is 32-bit numbers.
    pub(super) fn from_words(kind: u8, stream: u32, words: &[u32]) -> Self {
        Self { kind, flags: 0, stream, payload: words.iter().flat_map(|word| word.to_be_bytes()).collect() }
    }

    /// A HEADERS frame, and as many CONTINUATION frames as its payload needs.
    pub(super) fn from_header_block(stream: u32, flags: u8, payload: &[u8]) -> Vec<Self> {
        let mut parts = payload.chunks(MAX_PAYLOAD_BYTES).map(<[u8]>::to_vec);
        let mut frames =
            vec![Self { kind: kind::HEADERS, flags, stream, payload: parts.next().unwrap_or_default() }];
        frames.extend(parts.map(|payload| Self { kind: kind::CONTINUATION, flags: 0, stream, payload }));
        if let Some(last) = frames.last_mut() {
            last.flags |= flag::END_HEADERS;
        }
        frames
    }

    pub(super) async fn read(reader: &mut Reader) -> Result<Self, PipeError> {
        let mut header = [0; HEADER_BYTES];
        read_exact(reader, &mut header).await?;
        let [_, _, _, kind, flags, stream @ ..] = header;
        let length = payload_length(header);
        if length > MAX_PAYLOAD_BYTES {
            return Err(PipeError::Invalid(BAD_FRAME));
        }
        let mut payload = vec![0; length];
        read_exact(reader, &mut payload).await?;
        Ok(Self { kind, flags, stream: u32::from_be_bytes(stream) & LOW_31_BITS, payload })
    }

    /// Whether [`Self::read`] would return without waiting.
    pub(super) fn is_buffered(reader: &Reader) -> bool {
        reader
            .buffer()
            .split_first_chunk()
            .is_some_and(|(header, rest)| rest.len() >= payload_length(*header))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let length = (self.payload.len() as u32).to_be_bytes();
        [&length[1..], &[self.kind, self.flags], &self.stream.to_be_bytes(), &self.payload].concat()
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Whether the next frame must be a CONTINUATION.
    pub(super) fn is_continued(&self) -> bool {
        matches!(self.kind, kind::HEADERS | kind::CONTINUATION) && !self.has(flag::END_HEADERS)
    }

    /// A server that assumes the right length would read the excess as another frame.
    pub(super) fn has_valid_length(&self) -> bool {
        let length = self.payload.len();
        match self.kind {
            kind::RST_STREAM | kind::WINDOW_UPDATE => length == 4,
            kind::PRIORITY => length == 5,
            kind::PING => length == 8,
            kind::SETTINGS if self.has(flag::ACK) => length == 0,
            kind::SETTINGS => length.is_multiple_of(6),
            kind::GOAWAY => length >= 8,
            kind::PRIORITY_UPDATE => length >= 4,
            _ => true,
        }
    }

    pub(super) fn first_word(&self) -> Result<u32, &'static str> {
        self.payload.first_chunk().copied().map(u32::from_be_bytes).ok_or(BAD_FRAME)
    }

    /// The payload of DATA or HEADERS without its padding.
    pub(super) fn content(&self) -> Result<&[u8], &'static str> {
        if !self.has(flag::PADDED) {
            return Ok(&self.payload);
        }
        let (padding, rest) = self.payload.split_first().ok_or(BAD_FRAME)?;
        Ok(&rest[..rest.len().checked_sub(usize::from(*padding)).ok_or(BAD_FRAME)?])
    }

    /// The last value of a setting in SETTINGS.
    pub(super) fn setting(&self, id: u16) -> Option<u32> {
        let entry =
            self.payload.as_chunks::<6>().0.iter().rfind(|entry| entry.starts_with(&id.to_be_bytes()))?;
        entry.last_chunk().copied().map(u32::from_be_bytes)
    }

    /// Lowers a setting to `max`.
    pub(super) fn limit_setting(&mut self, id: u16, max: usize) {
        for [high, low, value @ ..] in self.payload.as_chunks_mut::<6>().0 {
            if u16::from_be_bytes([*high, *low]) == id {
                *value = u32::from_be_bytes(*value).min(max as u32).to_be_bytes();
            }
        }
    }

    /// Adds a setting unless it is there.
    pub(super) fn default_setting(&mut self, id: u16, value: usize) {
        if self.setting(id).is_none() {
            self.payload.extend(id.to_be_bytes().into_iter().chain((value as u32).to_be_bytes()));
        }
    }
}

fn payload_length([high, middle, low, ..]: [u8; HEADER_BYTES]) -> usize {
    u32::from_be_bytes([0, high, middle, low]) as usize
}

pub(super) async fn read_exact(reader: &mut Reader, to: &mut [u8]) -> Result<(), PipeError> {
    match reader.read_exact(to).await {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(PipeError::Closed),
        Err(error) => Err(PipeError::Read(error)),
    }
}

pub(super) async fn write(writer: &mut Writer, frames: &[Frame], flushes: bool) -> Result<(), PipeError> {
    for frame in frames {
        writer.write_all(&frame.encode()).await.map_err(PipeError::Write)?;
    }
    if flushes { writer.flush().await.map_err(PipeError::Write) } else { Ok(()) }
}
