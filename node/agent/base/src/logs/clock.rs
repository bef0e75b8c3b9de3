//! Timestamps and trims the logs that workloads write directly.

use std::collections::HashMap;
use std::fs::{Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use sandkeeper_system::unix_time;

use super::change::Change;
use super::times;
use super::times::{Entry, RESOLUTION, Times, append};
use crate::files::{self, FileFault};

/// The minimum retained size of a log, in bytes. It may reach twice this. A workload keeps its log open, so it cannot
/// be rotated like a container's. Its beginning is deallocated instead.
const KEPT_BYTES: u64 = 16 << 20;
/// The unit of trimming, in bytes. It exceeds any block size, because a partly freed block leaves zeros.
const TRIM_STEP_BYTES: u64 = 1 << 20;
/// The unit of block counts in metadata, in bytes.
const BLOCK_BYTES: u64 = 512;

/// Tracks the size of each log at its last check.
#[derive(Debug, Default)]
pub struct Clock {
    known: Mutex<HashMap<PathBuf, LastCheck>>,
    /// The logs that the next round checks for the first time.
    added: Mutex<Vec<PathBuf>>,
}

#[derive(Debug, Default)]
struct LastCheck {
    /// Until this happens, the log needs no check.
    change: Option<Change>,
    millis: u64,
    size: u64,
}

impl Clock {
    /// Checks a log and returns its size. New bytes are dated by the previous check. Blocks.
    ///
    /// # Errors
    /// If the log or its times can't be read or written.
    pub fn check(&self, log: &Path) -> io::Result<u64> {
        let mut known = self.known();
        let metadata = std::fs::metadata(log)?;
        let now = millis(SystemTime::now());
        let size = metadata.size();
        let before = match known.get(log) {
            Some(seen) => Some(Entry { millis: seen.millis, offset: seen.size }),
            None => first_entry(log, &metadata)?,
        };
        if let Some(entry) = before.filter(|entry| entry.offset < size) {
            append(&times(log), entry)?;
        }
        let seen = known.entry(log.to_owned()).or_default();
        seen.millis = now;
        seen.size = size;
        Ok(size)
    }

    /// Tracks a log until it is removed.
    pub fn add(&self, log: PathBuf) {
        self.added.lock().push(log);
    }

    /// Checks and trims the logs that may have changed. Blocks.
    pub fn check_changed(&self) {
        for log in self.take_due() {
            let change = Change::watch(&log);
            match self.check(&log).and_then(|_| trim(&log)) {
                Ok(()) => {
                    self.known().entry(log).and_modify(|seen| seen.change = change);
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    self.known().remove(&log);
                }
                // The log itself is unchanged.
                Err(error) => {
                    tracing::warn!(log = %log.display(), %error, "cannot timestamp or truncate a log");
                    if !self.known().contains_key(&log) {
                        self.add(log);
                    }
                }
            }
        }
    }

    /// The logs that may have changed. The others count as checked now.
    fn take_due(&self) -> Vec<PathBuf> {
        let mut due = std::mem::take(&mut *self.added.lock());
        let now = millis(SystemTime::now());
        for (log, seen) in &mut *self.known() {
            if seen.change.as_ref().is_none_or(Change::has_happened) {
                due.push(log.clone());
            } else {
                seen.millis = now;
            }
        }
        due
    }

    /// Removes all files of a log, and stops tracking it.
    pub fn remove(&self, log: &Path) -> Result<(), FileFault> {
        let mut known = self.known();
        known.remove(log);
        super::files(log).iter().try_for_each(|file| files::remove(file))
    }

    fn known(&self) -> MutexGuard<'_, HashMap<PathBuf, LastCheck>> {
        self.known.lock()
    }
}

/// How many bytes at the start of a log may be trimmed.
fn trimmable_bytes(log: &Metadata) -> u64 {
    if log.blocks() * BLOCK_BYTES > 2 * KEPT_BYTES {
        log.size().saturating_sub(KEPT_BYTES) / TRIM_STEP_BYTES * TRIM_STEP_BYTES
    } else {
        0
    }
}

/// Deallocates the beginning of an oversized log. The remaining bytes keep their offsets.
fn trim(log: &Path) -> io::Result<()> {
    if trimmable_bytes(&std::fs::metadata(log)?) == 0 {
        return Ok(());
    }
    let file = OpenOptions::new().write(true).open(log)?;
    // The file may have been replaced meanwhile.
    let bytes = trimmable_bytes(&file.metadata()?);
    if bytes == 0 {
        return Ok(());
    }
    match fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, bytes) {
        Err(Errno::OPNOTSUPP) => {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                tracing::warn!(
                    "logs will grow without limit: their file system does not support hole punching"
                )
            });
            Ok(())
        }
        done => Ok(done?),
    }
}

/// The entry for a log that this agent has not checked yet: it is new, or grew while no agent ran. Such growth, and the
/// last output before it, gets the log's modification time.
fn first_entry(log: &Path, metadata: &Metadata) -> io::Result<Option<Entry>> {
    let last = Times::open(&times(log))?.map(|times| times.last()).transpose()?.flatten();
    let changed = millis(metadata.modified()?);
    Ok(match last {
        Some(last) if changed <= last.millis + 2 * RESOLUTION => None,
        Some(last) => Some(Entry { millis: changed, ..last }),
        None => {
            let began = metadata.created().map_or(changed, millis);
            Some(Entry { millis: began, offset: 0 })
        }
    })
}

pub(super) fn millis(time: SystemTime) -> u64 {
    u64::try_from(unix_time::since_epoch(time).as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use test_wait::blocking::eventually;

    use super::super::reader::{Reader, Wanted};
    use super::*;

    #[test]
    fn growth_is_dated_by_the_previous_check() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        let mut file = std::fs::File::create(&log).unwrap();
        let clock = Clock::default();
        assert_eq!(clock.check(&log).unwrap(), 0);
        assert!(Times::open(&times(&log)).unwrap().is_none(), "nothing has been written");
        let before = clock.known()[&log].millis;
        file.write_all(b"first\n").unwrap();
        assert_eq!(clock.check(&log).unwrap(), 6);
        clock.check(&log).unwrap();
        let mut found = Times::open(&times(&log)).unwrap().unwrap();
        assert_eq!(found.last().unwrap(), Some(Entry { millis: before, offset: 0 }));
        assert_eq!(found.millis_at(5).unwrap(), Some(before));

        // The log grows while no agent runs.
        file.write_all(b"second\n").unwrap();
        let later = SystemTime::now() + std::time::Duration::from_secs(60);
        file.set_modified(later).unwrap();
        assert_eq!(Clock::default().check(&log).unwrap(), 13);
        assert_eq!(found.last().unwrap(), Some(Entry { millis: millis(later), offset: 0 }));
        file.write_all(b"last\n").unwrap();
        clock.check_changed();
        assert_eq!(found.last().unwrap().unwrap().offset, 6, "it was looked at once more");
        assert!(clock.take_due().is_empty(), "a quiet log is not checked");
        file.write_all(b"again\n").unwrap();
        eventually("the write is noticed", || !clock.take_due().is_empty());
        clock.remove(&log).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_long_log_is_trimmed_and_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        let line = format!("{}\n", "x".repeat(1023));
        let lines = 40 << 10;
        std::fs::write(&log, line.repeat(lines) + "end\n").unwrap();
        let clock = Clock::default();
        clock.add(log.clone());
        clock.check_changed();
        let metadata = std::fs::metadata(&log).unwrap();
        assert_eq!(metadata.size(), (lines * line.len() + 4) as u64);
        assert!(metadata.blocks() * BLOCK_BYTES < KEPT_BYTES + (1 << 20), "{} blocks", metadata.blocks());
        let mut reader = Reader::open(&log, None, Wanted::default()).unwrap().unwrap();
        let mut read = 0;
        loop {
            let bytes = reader.read().unwrap();
            if bytes.is_empty() {
                break;
            }
            assert!(!bytes.contains(&0), "what is gone is not read as zeros");
            read += bytes.len() as u64;
        }
        assert_eq!(read, KEPT_BYTES + 4);
        let tail = Wanted { lines: u32::MAX, ..Wanted::default() };
        assert_eq!(Reader::open(&log, None, tail).unwrap().unwrap().read().unwrap()[0], b'x');
    }
}
