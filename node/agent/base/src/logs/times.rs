//! A log's timestamps. Entries have a fixed size of 32 bytes, so a lookup need not read them all.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The size of an entry: two 15-digit numbers, a space and a newline.
const SIZE: u64 = 32;
/// The precision of an entry's time, in milliseconds.
pub const RESOLUTION: u64 = 1_000;

/// The output from `offset` on was written at `millis`, or up to [`RESOLUTION`] later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Unix milliseconds, by this machine's clock.
    pub millis: u64,
    /// A byte offset in the log.
    pub offset: u64,
}

impl Entry {
    /// The entry as it is stored.
    pub fn line(self) -> String {
        format!("{:015} {:015}\n", self.millis, self.offset)
    }

    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let bad = || io::Error::new(ErrorKind::InvalidData, "invalid log timestamp file");
        let text = std::str::from_utf8(bytes).map_err(|_| bad())?;
        let (millis, offset) = text.trim_end().split_once(' ').ok_or_else(bad)?;
        Ok(Self { millis: millis.parse().map_err(|_| bad())?, offset: offset.parse().map_err(|_| bad())? })
    }
}

/// Appends an entry to the file at `path`. The caller must be the only writer.
pub(crate) fn append(path: &Path, entry: Entry) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    let length = file.metadata()?.size();
    if length % SIZE != 0 {
        // A power cut or a full disk has left a partial last entry.
        file.set_len(length - length % SIZE)?;
    }
    file.write_all(entry.line().as_bytes())
}

/// The timestamps of one log file.
#[derive(Debug)]
pub(crate) struct Times {
    file: File,
    /// The index of the entry that the last lookup found.
    at: u64,
}

impl Times {
    /// Opens the file. `None` if it is missing.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        match File::open(path) {
            Ok(file) => Ok(Some(Self { file, at: 0 })),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn count(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.size() / SIZE)
    }

    fn entry(&self, index: u64) -> io::Result<Entry> {
        let mut bytes = [0; SIZE as usize];
        self.file.read_exact_at(&mut bytes, index * SIZE)?;
        Entry::parse(&bytes)
    }

    /// The entries for the output from `start` on, with offsets from there.
    pub(crate) fn starting_at(&self, start: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for index in (0..self.count()?).rev() {
            let Entry { millis, offset } = self.entry(index)?;
            entries.push(Entry { millis, offset: offset.saturating_sub(start) });
            if offset <= start {
                break;
            }
        }
        entries.reverse();
        Ok(entries)
    }

    /// The newest entry.
    pub(crate) fn last(&self) -> io::Result<Option<Entry>> {
        self.count()?.checked_sub(1).map(|last| self.entry(last)).transpose()
    }

    /// The offset of the first output written at `millis` or later. `None`: there is none.
    pub(crate) fn since(&self, millis: u64) -> io::Result<Option<u64>> {
        let mut low = 0;
        let count = self.count()?;
        let mut high = count;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.entry(middle)?.millis + RESOLUTION <= millis {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        if low == count { Ok(None) } else { Ok(Some(self.entry(low)?.offset)) }
    }

    /// When the output at `offset` was written. Fast for increasing offsets.
    pub(crate) fn millis_at(&mut self, offset: u64) -> io::Result<Option<u64>> {
        let count = self.count()?;
        if count == 0 || self.entry(self.at)?.offset > offset {
            return Ok(None);
        }
        // Exponential search from the previous position.
        let mut step = 1;
        while step > 0 {
            let next = self.at + step;
            if next < count && self.entry(next)?.offset <= offset {
                self.at = next;
                step *= 2;
            } else {
                step /= 2;
            }
        }
        Ok(Some(self.entry(self.at)?.millis))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(entries: &[(u64, u64)]) -> (tempfile::TempDir, Times) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.times");
        assert!(Times::open(&path).unwrap().is_none());
        for (millis, offset) in entries {
            append(&path, Entry { millis: *millis, offset: *offset }).unwrap();
        }
        let times = Times::open(&path).unwrap().unwrap();
        (dir, times)
    }

    #[test]
    fn times_and_offsets_map_to_each_other() {
        let entries: Vec<_> = (0..1_000).map(|index| (index * 5_000, index * 10)).collect();
        let (_dir, mut times) = times(&entries);
        for (millis, offset) in
            [(0, Some(0)), (999, Some(0)), (1_000, Some(10)), (5_000, Some(10)), (5_999, Some(10))]
        {
            assert_eq!(times.since(millis).unwrap(), offset, "{millis}");
        }
        assert_eq!(times.since(999 * 5_000).unwrap(), Some(9_990));
        assert_eq!(times.since(1_000 * 5_000).unwrap(), None);
        for offset in [0, 9, 10, 11, 500, 7_777, 9_999, 20_000] {
            assert_eq!(times.millis_at(offset).unwrap(), Some((offset / 10).min(999) * 5_000), "{offset}");
        }
        assert_eq!(times.last().unwrap().unwrap().offset, 9_990);
    }

    #[test]
    fn a_torn_entry_does_not_corrupt_others() {
        let (dir, times) = times(&[(1_000, 0)]);
        let path = dir.path().join("a.times");
        OpenOptions::new().append(true).open(&path).unwrap().write_all(b"00000").unwrap();
        append(&path, Entry { millis: 9_000, offset: 70 }).unwrap();
        assert_eq!(times.last().unwrap(), Some(Entry { millis: 9_000, offset: 70 }));
        assert_eq!(times.count().unwrap(), 2);
    }
}
