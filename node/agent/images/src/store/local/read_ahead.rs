//! Reads on another thread, so that a layer is decompressed, hashed and written at the same time.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::Scope;

/// The allocator is slow to reuse larger buffers that another thread has freed.
const CHUNK_BYTES: usize = 64 * 1024;
/// The most chunks that wait for the reader.
const MAX_QUEUED_CHUNKS: usize = 64;

/// The thread ends at the end of the input, or one chunk after this is dropped.
pub(super) struct ReadAhead {
    chunks: Receiver<io::Result<Vec<u8>>>,
    current: Cursor<Vec<u8>>,
}

impl ReadAhead {
    pub(super) fn new<'a>(threads: &'a Scope<'a, '_>, mut input: impl Read + Send + 'a) -> io::Result<Self> {
        let (sender, chunks) = sync_channel(MAX_QUEUED_CHUNKS);
        std::thread::Builder::new().spawn_scoped(threads, move || {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                let read = input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
                let is_last = !matches!(read, Ok(CHUNK_BYTES));
                if sender.send(read.map(|_| chunk)).is_err() || is_last {
                    return;
                }
            }
        })?;
        Ok(Self { chunks, current: Cursor::default() })
    }
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64
            && let Ok(chunk) = self.chunks.recv()
        {
            self.current = Cursor::new(chunk?);
        }
        self.current.read(buffer)
    }
}
