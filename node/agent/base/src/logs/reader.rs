//! Reads a log across its rotations. All of it blocks.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::clock::{Clock, millis};
use super::part::Part;
use super::position::{Place, Position};
use super::times;
use super::times::Times;

/// The most bytes that are read at once.
const CHUNK_BYTES: usize = 32 * 1024;

/// Selects the output to read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Only this many of the last lines. 0 selects all.
    pub lines: u32,
    /// Only output of at most this age, accurate to one second.
    pub since: Option<Duration>,
    /// Prefix each line with the time at which it was written.
    pub timestamps: bool,
    /// Include later output. Otherwise the reader stops at the log's current end.
    pub follow: bool,
    /// Continue where another reader stopped. This overrides `lines`, `since` and `follow`.
    pub from: Option<Position>,
}

/// Where reading begins. A later start compares as greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Start {
    /// An index into [`Reader::parts`].
    part: usize,
    offset: u64,
}

/// Reads a log.
#[derive(Debug)]
pub struct Reader {
    log: PathBuf,
    /// Records timestamps, if the log's writer does not.
    clock: Option<Arc<Clock>>,
    timestamps: bool,
    /// The files that remain to be read, starting with the current one. Never empty.
    parts: Vec<Part>,
    /// The offset in the first part.
    offset: u64,
    /// Where the output ends, unless the log is followed.
    end: Option<Place>,
    in_line: bool,
    /// Whether output was skipped since the last call of [`Self::take_gap`].
    gap: bool,
}

impl Reader {
    /// Opens a log at the first wanted byte. Returns `None` if there is no log.
    pub fn open(log: &Path, clock: Option<Arc<Clock>>, wanted: Wanted) -> io::Result<Option<Self>> {
        if let Some(clock) = &clock {
            match clock.check(log) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                checked => checked?,
            };
        }
        let parts = Part::open_all(log)?;
        if parts.is_empty() {
            return Ok(None);
        }
        let mut reader = Self {
            log: log.to_owned(),
            end: None,
            clock,
            timestamps: wanted.timestamps,
            parts,
            offset: 0,
            in_line: false,
            gap: false,
        };
        match wanted.from {
            Some(position) => reader.resume(position)?,
            None => reader.start(wanted)?,
        }
        Ok(Some(reader))
    }

    fn start(&mut self, wanted: Wanted) -> io::Result<()> {
        let mut start = Start { part: 0, offset: self.parts[0].begin()? };
        if wanted.lines > 0 {
            start = start.max(self.start_of_tail(wanted.lines)?);
        }
        if let Some(ago) = wanted.since {
            start = start.max(self.start_of_recent(ago)?);
        }
        // Find the end last, or a tail would lack the lines that were written meanwhile.
        if let Some(newest) = self.parts.last().filter(|_| !wanted.follow) {
            self.end = Some(Place { file: newest.id, offset: newest.size()? });
        }
        self.parts.drain(..start.part);
        self.offset = start.offset;
        Ok(())
    }

    fn resume(&mut self, position: Position) -> io::Result<()> {
        let Position { next, checksum, in_line, end } = position;
        self.in_line = in_line;
        self.end = end;
        let index = |place: Place| self.parts.iter().position(|part| part.id == place.file);
        if let Some(end) = end.filter(|end| index(*end).is_none()) {
            // Only output from after the end is left.
            self.gap = next != end;
            self.end = Some(Place { file: self.parts[0].id, offset: 0 });
        } else if let Some(index) = index(next) {
            self.parts.drain(..index);
            if self.parts[0].is_unchanged(next.offset, checksum)? {
                self.offset = next.offset;
            } else {
                self.gap = true;
            }
        } else {
            self.gap = true;
        }
        Ok(())
    }

    /// The position after the bytes that were read so far.
    pub fn position(&self) -> io::Result<Position> {
        let part = &self.parts[0];
        let offset = self.offset;
        let next = Place { file: part.id, offset };
        Ok(Position { next, checksum: part.checksum(offset)?, in_line: self.in_line, end: self.end })
    }

    /// Whether output was skipped since the last call, because it was gone before it could be read.
    pub fn take_gap(&mut self) -> bool {
        std::mem::take(&mut self.gap)
    }

    /// Returns the next bytes, or none if there are no more for now.
    pub fn read(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let is_newest = self.parts.len() == 1;
            let last = self.end.filter(|end| end.file == self.parts[0].id).map_or(u64::MAX, |end| end.offset);
            if self.offset >= last {
                return Ok(Vec::new());
            }
            // Read only as far as the clock has recorded, so that every byte has a timestamp.
            let end = match &self.clock {
                Some(clock) if is_newest && self.timestamps => match clock.check(&self.log) {
                    // The log was removed with its sandbox. The open file is still readable.
                    Err(error) if error.kind() == ErrorKind::NotFound => u64::MAX,
                    checked => checked?,
                },
                _ => u64::MAX,
            };
            let end = end.min(last);
            let Some(part) = self.parts.first_mut() else { return Ok(Vec::new()) };
            let mut bytes = vec![0; CHUNK_BYTES.min(end.saturating_sub(self.offset) as usize)];
            let read = part.file.read_at(&mut bytes, self.offset)?;
            // Check after the read, because bytes that were trimmed meanwhile read as zeros.
            let begin = part.begin()?;
            if begin > self.offset {
                self.offset = begin;
                self.gap = true;
                continue;
            }
            if read > 0 {
                bytes.truncate(read);
                let begin = self.offset;
                self.offset += read as u64;
                return if self.timestamps { self.stamp(&bytes, begin) } else { Ok(bytes) };
            }
            // The workload truncated the log, as `> /dev/stderr` does in the process runtime.
            if self.parts[0].size()? < self.offset {
                // The old timestamps do not apply to the new contents.
                self.parts[0].times = None;
                self.offset = 0;
                self.in_line = false;
                continue;
            }
            if is_newest && !self.find_newer()? {
                return Ok(Vec::new());
            }
            // It may have grown between the last read and its rotation.
            if self.parts[0].size()? > self.offset {
                continue;
            }
            self.parts.remove(0);
            self.offset = 0;
        }
    }

    /// Opens the files that rotations have added. Returns whether there are any.
    fn find_newer(&mut self) -> io::Result<bool> {
        let known = self.parts[0].id;
        match std::fs::metadata(&self.log) {
            Ok(metadata) if metadata.ino() == known.inode => return Ok(false),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            checked => checked?,
        };
        // After two rotations, both files are new.
        let newer: Vec<_> = Part::open_all(&self.log)?.into_iter().filter(|part| part.id != known).collect();
        let Some(next) = newer.first() else { return Ok(false) };
        self.gap |= self.parts[0].is_cut_off_from(next)?;
        self.parts.extend(newer);
        Ok(true)
    }

    /// The part and offset at which the last `lines` lines begin. A trailing newline does not begin a new line.
    fn start_of_tail(&self, lines: u32) -> io::Result<Start> {
        let mut found = 0;
        let mut is_end = true;
        let mut chunk = vec![0; CHUNK_BYTES];
        for (index, part) in self.parts.iter().enumerate().rev() {
            let first = part.begin()?;
            let mut end = part.size()?;
            while end > first {
                let begin = end.saturating_sub(CHUNK_BYTES as u64).max(first);
                let bytes = &mut chunk[..(end - begin) as usize];
                part.file.read_exact_at(bytes, begin)?;
                for (at, byte) in bytes.iter().enumerate().rev() {
                    if *byte == b'\n' && !is_end {
                        found += 1;
                        if found == lines {
                            return Ok(Start { part: index, offset: begin + at as u64 + 1 });
                        }
                    }
                    is_end = false;
                }
                end = begin;
            }
        }
        Ok(Start::default())
    }

    /// The part and offset of the first output that is at most `ago` old.
    fn start_of_recent(&self, ago: Duration) -> io::Result<Start> {
        let since = SystemTime::now().checked_sub(ago).map_or(0, millis);
        let mut end = Start::default();
        for (index, part) in self.parts.iter().enumerate() {
            end = Start { part: index, offset: part.size()? };
            let found = match &part.times {
                Some(times) => times.since(since)?,
                // Without timestamps, only the time of the last write is known.
                None => (millis(part.file.metadata()?.modified()?) >= since).then_some(0),
            };
            if let Some(offset) = found {
                return Ok(Start { part: index, offset });
            }
        }
        Ok(end)
    }

    /// Prefixes each line with the time at which it was written.
    fn stamp(&mut self, bytes: &[u8], begin: u64) -> io::Result<Vec<u8>> {
        let mut stamped = Vec::with_capacity(bytes.len() * 2);
        let mut offset = begin;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.in_line {
                stamped.extend_from_slice(self.time_of(offset)?.as_bytes());
            }
            stamped.extend_from_slice(line);
            offset += line.len() as u64;
            self.in_line = !line.ends_with(b"\n");
        }
        Ok(stamped)
    }

    fn time_of(&mut self, offset: u64) -> io::Result<String> {
        let log = &self.log;
        let Some(part) = self.parts.first_mut() else { return Ok(String::new()) };
        if part.times.is_none() {
            // The first entry is made after the first bytes were written.
            part.times = Times::open(&times(log))?;
        }
        let found = part.times.as_mut().map(|times| times.millis_at(offset)).transpose()?.flatten();
        let Some(millis) = found else { return Ok("-                    ".to_owned()) };
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
        Ok(format!("{} ", humantime::format_rfc3339_seconds(time)))
    }
}

#[cfg(test)]
mod tests;
