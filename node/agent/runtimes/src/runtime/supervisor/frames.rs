//! Reads the frames of a supervisor, or of the shim of tasks.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use sandkeeper_supervisor::frame::{self, HEADER_BYTES};
use tokio::io::AsyncReadExt;

use super::Reader;

/// How much to read beyond the current frame.
const READ_AHEAD: usize = 8 * 1024;

/// A stream of frames. It buffers at most about one frame.
pub struct Frames {
    reader: Reader,
    buffer: BytesMut,
}

impl Frames {
    pub fn new(reader: Reader) -> Self {
        Self { reader, buffer: BytesMut::new() }
    }

    /// Returns the next frame's message, or an error if it is too large. `None`: the connection has closed, perhaps in
    /// the middle of a frame. Cancel safe.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let length = self.buffer.first_chunk().copied().map(frame::length).transpose()?;
            let missing = (HEADER_BYTES + length.unwrap_or(0)).saturating_sub(self.buffer.len());
            if let Some(length) = length
                && missing == 0
            {
                self.buffer.advance(HEADER_BYTES);
                return Ok(Some(self.buffer.split_to(length).freeze()));
            }
            if self.buffer.capacity() - self.buffer.len() < missing.max(READ_AHEAD / 8) {
                // A frame keeps its allocation alive, so it must not get the rest of a much larger one.
                let mut fresh = BytesMut::with_capacity(self.buffer.len() + missing + READ_AHEAD);
                fresh.extend_from_slice(&self.buffer);
                self.buffer = fresh;
            }
            // A peer that exits with unread input resets the connection.
            if let Ok(0) | Err(_) = self.reader.read_buf(&mut self.buffer).await {
                return Ok(None);
            }
        }
    }
}
