//! Reads a log from some place on, over its rotations. All of it blocks.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::clock::{Clock, millis};
use super::times::Times;
use super::{older, times};

/// The most bytes that are read at once.
const CHUNK: usize = 32 * 1024;

/// What of a log is wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wanted {
    /// Only so many lines, the last ones; 0: all.
    pub(crate) lines: u32,
    /// Only what was written so recently, to the second.
    pub(crate) since: Option<Duration>,
    /// Each line begins with when it was written.
    pub(crate) timestamps: bool,
    /// What comes later too. Else it is over with what is there now, however fast more is written.
    pub(crate) follow: bool,
}

/// Reads a log.
#[derive(Debug)]
pub(crate) struct Reader {
    log: PathBuf,
    /// Who notes when the log grows, if that is not who writes it.
    clock: Option<Arc<Clock>>,
    timestamps: bool,
    /// Those that are still to be read; the first one is being read.
    parts: Vec<Part>,
    /// Where in the first part.
    offset: u64,
    /// Where it is over: in which file, and where in that.
    end: Option<(u64, u64)>,
    in_line: bool,
}

/// One of the files that a log is in.
#[derive(Debug)]
struct Part {
    file: File,
    inode: u64,
    times: Option<Times>,
}

impl Part {
    /// `None`: there is none.
    fn open(log: &Path, times: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(log) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let inode = file.metadata()?.ino();
        Ok(Some(Self { file, inode, times: Times::open(times)? }))
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.size())
    }

    /// Where what is left of it begins: the disk may have got the beginning back.
    fn begin(&self) -> io::Result<u64> {
        // Before: what is written meanwhile is no hole.
        let size = self.size()?;
        match seek(&self.file, SeekFrom::Data(0)) {
            Ok(begin) => Ok(begin),
            Err(Errno::NXIO) => Ok(size),
            Err(error) => Err(error.into()),
        }
    }
}

impl Reader {
    /// Opens a log at the first place of what is wanted. `None`: there is no log.
    pub(crate) fn open(log: &Path, clock: Option<Arc<Clock>>, wanted: Wanted) -> io::Result<Option<Self>> {
        if let Some(clock) = &clock {
            match clock.look(log) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                looked => looked?,
            };
        }
        let parts = parts(log)?;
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
        };
        let mut start = (0, 0);
        if wanted.lines > 0 {
            start = reader.start_of_tail(wanted.lines)?;
        }
        if let Some(ago) = wanted.since {
            start = start.max(reader.start_of_recent(ago)?);
        }
        // Now, or what was written since would be missing from the end of a tail.
        if let Some(newest) = reader.parts.last().filter(|_| !wanted.follow) {
            reader.end = Some((newest.inode, newest.size()?));
        }
        reader.parts.drain(..start.0);
        reader.offset = start.1;
        Ok(Some(reader))
    }

    /// The next bytes; none: there are no more by now.
    pub(crate) fn read(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let is_newest = self.parts.len() == 1;
            let last =
                self.end.filter(|(inode, _)| self.parts.first().is_some_and(|part| part.inode == *inode));
            let last = last.map_or(u64::MAX, |(_, end)| end);
            if self.offset >= last {
                return Ok(Vec::new());
            }
            // No further than the clock has looked, or what is read would have no time.
            let end = match &self.clock {
                Some(clock) if is_newest && self.timestamps => match clock.look(&self.log) {
                    // It was removed with its sandbox. What is open here can still be read.
                    Err(error) if error.kind() == ErrorKind::NotFound => u64::MAX,
                    looked => looked?,
                },
                _ => u64::MAX,
            };
            let end = end.min(last);
            let Some(part) = self.parts.first_mut() else { return Ok(Vec::new()) };
            let mut bytes = vec![0; CHUNK.min(end.saturating_sub(self.offset) as usize)];
            let read = part.file.read_at(&mut bytes, self.offset)?;
            // Afterwards: what has gone meanwhile was read as zeros.
            let begin = part.begin()?;
            if begin > self.offset {
                self.offset = begin;
                continue;
            }
            if read > 0 {
                bytes.truncate(read);
                let begin = self.offset;
                self.offset += read as u64;
                return if self.timestamps { self.stamp(&bytes, begin) } else { Ok(bytes) };
            }
            // The workload has emptied it: `> /dev/stderr` does, where that is the log.
            if self.parts[0].size()? < self.offset {
                // When the old text was written says nothing of the new one.
                self.parts[0].times = None;
                (self.offset, self.in_line) = (0, false);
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

    /// Looks whether the log has been rotated since the newest part was opened.
    fn find_newer(&mut self) -> io::Result<bool> {
        let known = self.parts[0].inode;
        match std::fs::metadata(&self.log) {
            Ok(metadata) if metadata.ino() == known => return Ok(false),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            looked => looked?,
        };
        // If it was rotated twice, what is older by now is new too.
        let newer: Vec<_> = parts(&self.log)?.into_iter().filter(|part| part.inode != known).collect();
        let found = !newer.is_empty();
        self.parts.extend(newer);
        Ok(found)
    }

    /// Where the last `lines` lines begin: which part, and where in it. A line break at the very end closes the last line and
    /// begins none.
    fn start_of_tail(&self, lines: u32) -> io::Result<(usize, u64)> {
        let (mut found, mut is_end) = (0, true);
        let mut chunk = vec![0; CHUNK];
        for (index, part) in self.parts.iter().enumerate().rev() {
            let (first, mut end) = (part.begin()?, part.size()?);
            while end > first {
                let begin = end.saturating_sub(CHUNK as u64).max(first);
                let bytes = &mut chunk[..(end - begin) as usize];
                part.file.read_exact_at(bytes, begin)?;
                for (at, byte) in bytes.iter().enumerate().rev() {
                    if *byte == b'\n' && !is_end {
                        found += 1;
                        if found == lines {
                            return Ok((index, begin + at as u64 + 1));
                        }
                    }
                    is_end = false;
                }
                end = begin;
            }
        }
        Ok((0, 0))
    }

    /// Where that begins which was written since then.
    fn start_of_recent(&self, ago: Duration) -> io::Result<(usize, u64)> {
        let since = SystemTime::now().checked_sub(ago).map_or(0, millis);
        let mut end = (0, 0);
        for (index, part) in self.parts.iter().enumerate() {
            end = (index, part.size()?);
            let found = match &part.times {
                Some(times) => times.since(since)?,
                // Nobody knows, but for the last of it.
                None => (millis(part.file.metadata()?.modified()?) >= since).then_some(0),
            };
            if let Some(offset) = found {
                return Ok((index, offset));
            }
        }
        Ok(end)
    }

    /// Puts before each line when it was written.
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
        let found = part.times.as_mut().map(|times| times.of(offset)).transpose()?.flatten();
        let Some(millis) = found else { return Ok("-                    ".to_owned()) };
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
        Ok(format!("{} ", humantime::format_rfc3339_seconds(time)))
    }
}

/// The files of a log that are there, the oldest first.
fn parts(log: &Path) -> io::Result<Vec<Part>> {
    let times = times(log);
    loop {
        let newest = Part::open(log, &times)?;
        let before = Part::open(&older(log), &older(&times))?;
        // If it was rotated between the two, both are the same file.
        match (&before, &newest) {
            (Some(before), Some(newest)) if before.inode == newest.inode => {}
            _ => return Ok(before.into_iter().chain(newest).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};
    use std::io::Write;

    use super::super::times::{Entry, append};
    use super::*;

    struct Log {
        dir: tempfile::TempDir,
    }

    impl Log {
        fn new(content: &str) -> Self {
            let log = Self { dir: tempfile::tempdir().unwrap() };
            fs::write(log.path(), content).unwrap();
            log
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("a.log")
        }

        fn write(&self, text: &str) {
            OpenOptions::new()
                .append(true)
                .create(true)
                .open(self.path())
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap();
        }

        fn rotate(&self) {
            fs::rename(self.path(), older(&self.path())).unwrap();
            if times(&self.path()).exists() {
                fs::rename(times(&self.path()), older(&times(&self.path()))).unwrap();
            }
            fs::write(self.path(), "").unwrap();
        }

        fn open(&self, wanted: Wanted) -> Reader {
            Reader::open(&self.path(), None, wanted).unwrap().unwrap()
        }

        fn read(&self, wanted: Wanted) -> String {
            all(&mut self.open(wanted))
        }
    }

    fn all(reader: &mut Reader) -> String {
        let mut all = Vec::new();
        loop {
            let bytes = reader.read().unwrap();
            if bytes.is_empty() {
                return String::from_utf8(all).unwrap();
            }
            all.extend(bytes);
        }
    }

    fn tail(lines: u32) -> Wanted {
        Wanted { lines, ..Wanted::default() }
    }

    #[test]
    fn a_tail_is_the_last_lines_wherever_they_are() {
        let long = format!("{}\n{}\n", "a".repeat(3 * CHUNK), "b".repeat(2 * CHUNK));
        for (content, lines, wanted) in [
            ("one\ntwo\nthree\n", 2, "two\nthree\n"),
            ("one\ntwo\nthree", 2, "two\nthree"),
            ("one\n", 5, "one\n"),
            ("", 1, ""),
            (long.as_str(), 1, &long[3 * CHUNK + 1..]),
            (long.as_str(), 2, &long),
        ] {
            let log = Log::new(content);
            assert!(log.read(tail(lines)) == wanted, "{lines} lines of {} bytes", content.len());
        }
        let log = Log::new("one\ntwo\nthr");
        log.rotate();
        log.write("ee\nfour\n");
        for (lines, wanted) in
            [(1, "four\n"), (2, "three\nfour\n"), (3, "two\nthree\nfour\n"), (0, "one\ntwo\nthree\nfour\n")]
        {
            assert_eq!(log.read(tail(lines)), wanted, "{lines}");
        }
    }

    #[test]
    fn a_reader_follows_a_log_over_its_rotations() {
        let log = Log::new("one ");
        let mut reader = log.open(Wanted { follow: true, ..Wanted::default() });
        let mut until_now = log.open(Wanted::default());
        assert_eq!(all(&mut reader), "one ");
        log.write("two ");
        log.rotate();
        assert_eq!(all(&mut reader), "two ", "what was added before");
        log.write("three ");
        assert_eq!(all(&mut reader), "three ");
        log.write("four ");
        log.rotate();
        log.write("five ");
        assert_eq!(all(&mut reader), "four five ");
        assert_eq!(all(&mut until_now), "one ", "what came later is not waited for");
        assert!(Reader::open(Path::new("/nonexistent/a.log"), None, tail(0)).unwrap().is_none());
    }

    #[test]
    fn a_log_that_is_emptied_is_read_from_its_new_beginning() {
        let log = Log::new("a long beginning ");
        let mut reader = log.open(Wanted { follow: true, ..Wanted::default() });
        assert_eq!(all(&mut reader), "a long beginning ");
        fs::write(log.path(), "new").unwrap();
        assert_eq!(all(&mut reader), "new");
    }

    #[test]
    fn what_is_recent_is_found_and_lines_have_their_times() {
        let log = Log::new("old\nolder\nnew\n");
        let now = millis(SystemTime::now());
        let note = |ago: u64, offset| {
            append(&times(&log.path()), Entry { millis: now - ago * 1_000, offset }).unwrap()
        };
        note(7_200, 0);
        note(30, 10);
        let since = |seconds| Wanted { since: Some(Duration::from_secs(seconds)), ..Wanted::default() };
        assert_eq!(log.read(since(60)), "new\n");
        assert_eq!(log.read(since(10)), "");
        assert_eq!(log.read(since(10_000)), "old\nolder\nnew\n");
        assert_eq!(log.read(Wanted { lines: 2, ..since(10_000) }), "older\nnew\n");
        assert_eq!(log.read(Wanted { lines: 2, ..since(60) }), "new\n", "the fewer of both");
        let stamped = log.read(Wanted { timestamps: true, ..Wanted::default() });
        let time = |ago: u64| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_millis(now - ago * 1_000);
            humantime::format_rfc3339_seconds(time).to_string()
        };
        let (old, new) = (time(7_200), time(30));
        assert_eq!(stamped, format!("{old} old\n{old} older\n{new} new\n"));
        log.rotate();
        log.write("newest\n");
        note(1, 0);
        assert_eq!(log.read(since(60)), "new\nnewest\n");
        assert_eq!(log.read(since(5)), "newest\n");
    }

    #[test]
    fn a_log_that_nobody_dates_is_dated_while_it_is_read() {
        let log = Log::new("one\n");
        let clock = Arc::new(Clock::default());
        let wanted = Wanted { timestamps: true, follow: true, ..Wanted::default() };
        let mut reader = Reader::open(&log.path(), Some(Arc::clone(&clock)), wanted).unwrap().unwrap();
        assert!(all(&mut reader).ends_with("Z one\n"));
        log.write("two\nthr");
        let said = all(&mut reader);
        let lines: Vec<_> = said.lines().map(|line| line.split_once("Z ").unwrap().1).collect();
        assert_eq!(lines, ["two", "thr"]);
        log.write("ee\n");
        assert_eq!(all(&mut reader), "ee\n", "a line has one time");
        let mut file = OpenOptions::new().append(true).open(log.path()).unwrap();
        file.write_all(b"last\n").unwrap();
        clock.remove(&log.path()).unwrap();
        assert!(all(&mut reader).ends_with("last\n"), "it was removed before it was read");
    }
}
