//! Encodes a file with holes in version 1.0 of the PAX format: a list of its parts, and then their data.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// Keeps the list below the 1 MiB that readers accept. Later holes are stored as zeros.
const MAX_PARTS: usize = 40_000;
const BLOCK_BYTES: usize = 512;

/// Reads as the content of the file's entry.
pub(super) struct Sparse<'a> {
    file: &'a File,
    list: Cursor<Vec<u8>>,
    parts: VecDeque<Range<u64>>,
    pub(super) entry_bytes: u64,
    pub(super) hole_bytes: u64,
}

impl<'a> Sparse<'a> {
    /// `None`: the file has no holes.
    pub(super) fn scan(file: &'a File, size: u64) -> io::Result<Option<Self>> {
        let mut parts = VecDeque::new();
        let mut end = 0;
        while end < size {
            let start = match seek(file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => break,
                start => start?.min(size),
            };
            end = if parts.len() < MAX_PARTS { seek(file, SeekFrom::Hole(start))?.min(size) } else { size };
            parts.push_back(start..end);
        }
        seek(file, SeekFrom::Start(0))?;
        let data: u64 = parts.iter().map(|part| part.end - part.start).sum();
        if data == size {
            return Ok(None);
        }
        // GNU tar takes the file's size from the last part.
        parts.push_back(size..size);
        let mut list = format!("{}\n", parts.len()).into_bytes();
        for part in &parts {
            list.extend(format!("{}\n{}\n", part.start, part.end - part.start).bytes());
        }
        list.resize(list.len().next_multiple_of(BLOCK_BYTES), 0);
        let entry_bytes = list.len() as u64 + data;
        Ok(Some(Self { file, list: Cursor::new(list), parts, entry_bytes, hole_bytes: size - data }))
    }
}

impl Read for Sparse<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let listed = self.list.read(buffer)?;
        let Some(part) = self.parts.front_mut().filter(|_| listed == 0) else { return Ok(listed) };
        let wanted = (part.end - part.start).min(buffer.len() as u64) as usize;
        let count = self.file.read_at(&mut buffer[..wanted], part.start)?;
        part.start += count as u64;
        if part.is_empty() {
            self.parts.pop_front();
        }
        Ok(count)
    }
}
