use std::fs::{self, OpenOptions};
use std::io::Write;

use super::*;
use crate::logs::older;
use crate::logs::times::{Entry, append};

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
fn a_tail_spans_rotated_files() {
    let long = format!("{}\n{}\n", "a".repeat(3 * CHUNK_BYTES), "b".repeat(2 * CHUNK_BYTES));
    for (content, lines, wanted) in [
        ("one\ntwo\nthree\n", 2, "two\nthree\n"),
        ("one\ntwo\nthree", 2, "two\nthree"),
        ("one\n", 5, "one\n"),
        ("", 1, ""),
        (long.as_str(), 1, &long[3 * CHUNK_BYTES + 1..]),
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
fn recent_output_is_selected_and_timestamped() {
    let log = Log::new("old\nolder\nnew\n");
    let now = millis(SystemTime::now());
    let note =
        |ago: u64, offset| append(&times(&log.path()), Entry { millis: now - ago * 1_000, offset }).unwrap();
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
fn a_log_without_timestamps_is_dated_while_it_is_read() {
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

impl Log {
    /// Drops `reader` and opens another one at its position, as after a restart.
    fn resume(&self, reader: Reader, timestamps: bool) -> Reader {
        let position = reader.position().unwrap();
        drop(reader);
        let wanted = Wanted { lines: 1, timestamps, from: Some(position), ..Wanted::default() };
        self.open(wanted)
    }
}

const FOLLOW: Wanted = Wanted { lines: 0, since: None, timestamps: false, follow: true, from: None };

#[test]
fn a_reader_resumes_across_a_rotation() {
    let log = Log::new("one\n");
    let mut reader = log.open(FOLLOW);
    assert_eq!(all(&mut reader), "one\n");
    log.write("two\n");
    log.rotate();
    log.write("three\n");
    let mut reader = log.resume(reader, false);
    assert_eq!(all(&mut reader), "two\nthree\n");
    assert!(!reader.take_gap());
}

#[test]
fn a_resumed_reader_keeps_its_end_and_stamps_a_line_once() {
    let log = Log::new("one\ntw");
    let until_now = log.open(Wanted::default());
    let mut stamped = log.open(Wanted { timestamps: true, ..FOLLOW });
    assert!(all(&mut stamped).ends_with(" tw"));
    log.write("o\n");
    assert_eq!(all(&mut log.resume(until_now, false)), "one\ntw");
    assert_eq!(all(&mut log.resume(stamped, true)), "o\n");
}

#[test]
fn a_position_that_was_rotated_away_is_a_gap() {
    let log = Log::new("one\n");
    let (until_now, mut reader) = (log.open(Wanted::default()), log.open(FOLLOW));
    assert_eq!(all(&mut reader), "one\n");
    let positions = [until_now, reader].map(|reader| reader.position().unwrap());
    // No reader holds the first file, so the last one may get its inode.
    for text in ["two\n", "three\n"] {
        log.rotate();
        log.write(text);
    }
    for (position, rest) in positions.into_iter().zip(["", "two\nthree\n"]) {
        let mut reader = log.open(Wanted { from: Some(position), ..FOLLOW });
        assert_eq!((all(&mut reader).as_str(), reader.take_gap()), (rest, true));
    }
}

#[test]
fn a_slow_reader_reports_a_gap_only_if_it_missed_a_file() {
    for (texts, rest, gap) in [(&["b", "c"][..], "abc", false), (&["b", "c", "d"], "acd", true)] {
        let log = Log::new("a");
        let mut reader = log.open(FOLLOW);
        for text in texts {
            log.rotate();
            // A real log takes longer to fill than one tick of the file system's clock.
            std::thread::sleep(Duration::from_millis(20));
            log.write(text);
        }
        assert_eq!((all(&mut reader).as_str(), reader.take_gap()), (rest, gap));
    }
}

#[test]
fn output_that_was_trimmed_or_overwritten_is_a_gap() {
    use rustix::fs::{FallocateFlags, fallocate};
    let log = Log::new("one\n");
    let mut reader = log.open(FOLLOW);
    assert_eq!(all(&mut reader), "one\n");
    let from = Some(reader.position().unwrap());
    fs::write(log.path(), "overwritten\n").unwrap();
    let mut reader = log.open(Wanted { from, ..FOLLOW });
    assert_eq!((all(&mut reader).as_str(), reader.take_gap()), ("overwritten\n", true));

    let trimmed = 1 << 20;
    log.write(&"x".repeat(trimmed - "overwritten\n".len()));
    log.write("kept\n");
    let file = OpenOptions::new().write(true).open(log.path()).unwrap();
    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, trimmed as u64).unwrap();
    let mut reader = log.resume(reader, false);
    assert_eq!((all(&mut reader).as_str(), reader.take_gap()), ("kept\n", true));
    let mut reader = log.resume(reader, false);
    assert_eq!((all(&mut reader).as_str(), reader.take_gap()), ("", false));
    let mut fresh = log.open(FOLLOW);
    assert_eq!((all(&mut fresh).as_str(), fresh.take_gap()), ("kept\n", false));
}
