//! One file of a log. All of it blocks.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::position::FileId;
use super::times::Times;
use super::{older, times};

/// How many bytes before a position its checksum covers.
const CHECKSUM_BYTES: u64 = 256;

/// An open log file and its timestamps.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) file: File,
    pub(super) id: FileId,
    pub(super) times: Option<Times>,
}

impl Part {
    /// Opens the existing files of a log, oldest first.
    pub(super) fn open_all(log: &Path) -> io::Result<Vec<Self>> {
        let times = times(log);
        loop {
            let newest = Self::open(log, &times)?;
            let before = Self::open(&older(log), &older(&times))?;
            // If the log was rotated between the two calls, both are the same file.
            match (&before, &newest) {
                (Some(before), Some(newest)) if before.id == newest.id => {}
                _ => return Ok(before.into_iter().chain(newest).collect()),
            }
        }
    }

    fn open(log: &Path, times: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(log) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let id = FileId::from_metadata(&file.metadata()?);
        Ok(Some(Self { file, id, times: Times::open(times)? }))
    }

    pub(super) fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.size())
    }

    /// The offset of the first byte that is kept. The start of the file may have been trimmed to a hole.
    pub(super) fn begin(&self) -> io::Result<u64> {
        // Read the size first, so that data written meanwhile is not taken for a hole.
        let size = self.size()?;
        match seek(&self.file, SeekFrom::Data(0)) {
            Ok(begin) => Ok(begin),
            Err(Errno::NXIO) => Ok(size),
            Err(error) => Err(error.into()),
        }
    }

    /// A checksum of the bytes just before `offset`.
    pub(super) fn checksum(&self, offset: u64) -> io::Result<u32> {
        let mut bytes = vec![0; offset.min(CHECKSUM_BYTES) as usize];
        let read = self.file.read_at(&mut bytes, offset.saturating_sub(CHECKSUM_BYTES))?;
        Ok(crc32fast::hash(&bytes[..read]))
    }

    /// Whether the file still has the contents from which `checksum` was computed. Trimmed bytes count as unchanged.
    pub(super) fn is_unchanged(&self, offset: u64, checksum: u32) -> io::Result<bool> {
        Ok(self.size()? >= offset
            && (self.checksum(offset)? == checksum || self.begin()? > offset.saturating_sub(CHECKSUM_BYTES)))
    }

    /// Whether a whole file between this one and `next` was rotated away. The rotation that deletes a file, and so
    /// sets its change time, comes after the last write to its direct successor.
    pub(super) fn is_cut_off_from(&self, next: &Self) -> io::Result<bool> {
        let this = self.file.metadata()?;
        let next = next.file.metadata()?;
        Ok(this.nlink() == 0 && (next.mtime(), next.mtime_nsec()) > (this.ctime(), this.ctime_nsec()))
    }
}
