//! Copies the end of a log with its timestamps. Everything here blocks.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use super::times::{Entry, Times};
use super::{older, times};
use crate::files::{self, Durability};

/// The first line of a copy that lacks the start.
const OMITTED: &[u8] = b"[sandkeeper: earlier output is not kept]\n";

/// The open files of a log, the newest first. They stay readable when the log is deleted.
#[derive(Debug)]
pub struct Tail(Vec<(File, Option<Times>)>);

impl Tail {
    /// `None`: there is no log.
    pub fn open(log: &Path) -> io::Result<Option<Self>> {
        let mut parts = Vec::new();
        for (data, stamps) in [(log.to_owned(), times(log)), (older(log), older(&times(log)))] {
            match File::open(data) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => parts.push((opened?, Times::open(&stamps)?)),
            }
        }
        Ok((!parts.is_empty()).then_some(Self(parts)))
    }

    /// Replaces the log `target` by the last `bytes` of this one. An empty log leaves no file. `edit` gets them
    /// first, after up to `margin` earlier bytes.
    pub fn copy_to(
        self,
        target: &Path,
        bytes: u64,
        margin: u64,
        edit: impl FnOnce(&mut [u8]),
    ) -> io::Result<()> {
        let mut data = Vec::new();
        let mut entries = Vec::<Entry>::new();
        let mut is_cut = false;
        // The newest file comes first, so each part goes in front of what has been read.
        for (file, stamps) in self.0 {
            let found = file.metadata()?;
            let length = found.len().min(bytes + margin - data.len() as u64);
            let start = found.len() - length;
            let mut part = vec![0; length as usize];
            file.read_exact_at(&mut part, start)?;
            is_cut |= start > 0;
            let mut own = stamps.map(|stamps| stamps.starting_at(start)).transpose()?.unwrap_or_default();
            if own.is_empty() {
                // Without timestamps, only the time of the last write is known.
                own.push(Entry { millis: found.mtime() as u64 * 1000, offset: 0 });
            }
            own.retain(|entry| entry.offset < length);
            own.extend(entries.into_iter().map(|entry| Entry { offset: entry.offset + length, ..entry }));
            data = [part, data].concat();
            entries = own;
        }
        edit(&mut data);
        // The margin has served the edit. Of the entries before the cut, only the last still dates any output.
        let excess = (data.len() as u64).saturating_sub(bytes);
        data.drain(..excess as usize);
        entries.drain(..entries.iter().rposition(|entry| entry.offset <= excess).unwrap_or(0));
        for entry in &mut entries {
            entry.offset = entry.offset.saturating_sub(excess);
        }
        if is_cut || excess > 0 {
            data = [OMITTED, &data].concat();
            for entry in entries.iter_mut().skip(1) {
                entry.offset += OMITTED.len() as u64;
            }
        }
        let stamps: String = entries.into_iter().map(Entry::line).collect();
        for (path, content) in [(&*times(target), stamps.as_bytes()), (target, &data)] {
            if data.is_empty() {
                files::remove(path)
            } else {
                files::replace(path, content, Durability::UntilReboot)
            }
            .map_err(|fault| fault.source)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_end_spans_a_rotation_and_keeps_its_times() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        let target = dir.path().join("b.log");
        let lines = |entries: &[(u64, u64)]| -> String {
            entries.iter().map(|&(millis, offset)| Entry { millis, offset }.line()).collect()
        };
        fs::write(older(&log), "one\ntwo\n").unwrap();
        fs::write(older(&times(&log)), lines(&[(1000, 0), (2000, 4)])).unwrap();
        fs::write(&log, "three\n").unwrap();
        fs::write(times(&log), lines(&[(3000, 0)])).unwrap();
        let tail = Tail::open(&log).unwrap().unwrap();
        fs::remove_file(&log).unwrap();
        tail.copy_to(&target, 9, 3, |bytes| assert_eq!(bytes, b"e\ntwo\nthree\n")).unwrap();
        assert_eq!(fs::read(&target).unwrap(), [OMITTED, b"wo\nthree\n"].concat());
        assert_eq!(
            fs::read_to_string(times(&target)).unwrap(),
            lines(&[(2000, 0), (3000, OMITTED.len() as u64 + 3)])
        );
    }
}
