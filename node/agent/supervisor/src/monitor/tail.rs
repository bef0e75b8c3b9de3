//! The most recent output of a process.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use crate::frame;

/// How much output is kept.
pub(super) const MAX_BYTES: usize = 1024 * 1024;
/// How many chunks are kept. The limit is reached only if a process alternates between stdout and stderr in small
/// pieces.
const MAX_CHUNKS: usize = 8192;
/// Consecutive writes to one stream are merged up to this size. Output is dropped in whole chunks.
const MERGED_BYTES: usize = 16 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub(super) fn output(self, data: Bytes) -> Output {
        match self {
            Self::Stdout => Output::Stdout(data),
            Self::Stderr => Output::Stderr(data),
        }
    }
}

/// Consecutive output of one stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Piece<'a> {
    pub(super) stream: Stream,
    pub(super) data: &'a [u8],
}

struct Chunk {
    offset: u64,
    stream: Stream,
    data: Vec<u8>,
}

/// Offsets count the bytes of both streams since the process started.
#[derive(Default)]
pub(super) struct Tail {
    chunks: VecDeque<Chunk>,
    end: u64,
}

impl Tail {
    /// The offset of the oldest byte that is kept.
    pub(super) fn start(&self) -> u64 {
        self.chunks.front().map_or(self.end, |chunk| chunk.offset)
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Whether another push of any size keeps the output from `offset` on.
    pub(super) fn has_capacity_after(&self, offset: u64) -> bool {
        let first = self.index(offset);
        let kept = self.chunks.get(first).map_or(0, |chunk| self.end - chunk.offset);
        kept as usize + frame::MAX_DATA_BYTES <= MAX_BYTES && self.chunks.len() - first < MAX_CHUNKS
    }

    /// Appends at most [`frame::MAX_DATA_BYTES`], and drops the oldest output beyond the limits.
    pub(super) fn push(&mut self, stream: Stream, data: &[u8]) {
        match self.chunks.back_mut() {
            Some(last) if last.stream == stream && last.data.len() + data.len() <= MERGED_BYTES => {
                last.data.extend_from_slice(data);
            }
            _ => self.chunks.push_back(Chunk { offset: self.end, stream, data: data.to_vec() }),
        }
        self.end += data.len() as u64;
        while self.end - self.start() > MAX_BYTES as u64 || self.chunks.len() > MAX_CHUNKS {
            self.chunks.pop_front();
        }
    }

    /// The output from `offset` to the end of its chunk.
    pub(super) fn read(&self, offset: u64) -> Option<Piece<'_>> {
        let chunk = self.chunks.get(self.index(offset))?;
        let start = offset.checked_sub(chunk.offset)? as usize;
        Some(Piece { stream: chunk.stream, data: &chunk.data[start..] })
    }

    /// The index of the first chunk that ends after `offset`.
    fn index(&self, offset: u64) -> usize {
        self.chunks.partition_point(|chunk| chunk.offset + chunk.data.len() as u64 <= offset)
    }

    /// Writes the output as frames to a file in memory, which can outlive this process.
    pub(super) fn save(&self) -> io::Result<File> {
        let mut file = File::from(memfd_create("output", MemfdFlags::CLOEXEC)?);
        let mut bytes = Vec::new();
        for chunk in &self.chunks {
            let output = chunk.stream.output(Bytes::copy_from_slice(&chunk.data));
            frame::encode(&v1::ExecOutput { output: Some(output) }, &mut bytes);
        }
        io::Write::write_all(&mut file, &bytes)?;
        Ok(file)
    }

    /// Restores output that ended at `end`. Without a file, none of it is kept.
    pub(super) fn load(file: Option<&File>, end: u64) -> io::Result<Self> {
        let mut bytes = Vec::new();
        if let Some(file) = file {
            bytes.resize(file.metadata()?.len() as usize, 0);
            // Other processes share the file's position.
            file.read_exact_at(&mut bytes, 0)?;
        }
        let mut tail = Self::default();
        let mut rest = &bytes[..];
        while let Some(v1::ExecOutput { output }) = frame::read(&mut rest)? {
            match output {
                Some(Output::Stdout(data)) => tail.push(Stream::Stdout, &data),
                Some(Output::Stderr(data)) => tail.push(Stream::Stderr, &data),
                _ => {}
            }
        }
        for chunk in &mut tail.chunks {
            chunk.offset += end.saturating_sub(tail.end);
        }
        tail.end = tail.end.max(end);
        Ok(tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_is_bounded_and_keeps_output_that_fits() {
        for size in [1, 1000, frame::MAX_DATA_BYTES] {
            let mut tail = Tail::default();
            let data = vec![7; size];
            let mut streams = [Stream::Stdout, Stream::Stderr].into_iter().cycle();
            while tail.has_capacity_after(0) {
                tail.push(streams.next().unwrap(), &data);
            }
            assert_eq!(tail.start(), 0);
            while tail.start() == 0 {
                tail.push(streams.next().unwrap(), &data);
            }
            assert!(tail.end() - tail.start() <= MAX_BYTES as u64 && tail.chunks.len() <= MAX_CHUNKS);
            assert_eq!((tail.read(0), tail.read(tail.end())), (None, None));

            let loaded = Tail::load(Some(&tail.save().unwrap()), tail.end()).unwrap();
            assert_eq!((loaded.start(), loaded.end()), (tail.start(), tail.end()));
            assert_eq!(loaded.read(tail.end() - 1), tail.read(tail.end() - 1));
        }
    }
}
