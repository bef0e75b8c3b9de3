//! Writes a container's output to a size-limited log, and keeps one rotated file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use sandkeeper_agent_base::logs::{Entry, RESOLUTION, older, times};
use sandkeeper_system::unix_time;

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 * 1024;

/// Copies all of `output` to the log, and rotates it to [`older`] at `limit` bytes. A write error loses output, but
/// never blocks the container.
pub(crate) fn copy(mut output: impl Read, log: &Path, limit: u64) {
    let mut file = None;
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut has_reported_error = false;
    loop {
        let read = match output.read(&mut chunk) {
            Ok(0) => return,
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => {
                let _ = writeln!(io::stderr(), "cannot read the container's output: {error}");
                return;
            }
        };
        let appended = append(&mut file, log, limit, &chunk[..read]);
        // A full disk fails every write, and one line about that is enough.
        if !has_reported_error && let Err(error) = appended {
            has_reported_error = true;
            let _ = writeln!(io::stderr(), "discarding output: cannot write {}: {error}", log.display());
        }
    }
}

/// A log that is being written, with its index.
struct OpenLog {
    log: File,
    length: u64,
    /// The index: lines that map times to offsets in the log, at most one for each [`RESOLUTION`].
    times: File,
    /// The time of the last line of the index, in Unix milliseconds.
    last_entry_millis: u64,
}

impl OpenLog {
    fn new(log: &Path) -> io::Result<Self> {
        let open = |path: &Path| OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        let file = open(log)?;
        let times = open(&times(log))?;
        Ok(Self { length: file.metadata()?.len(), log: file, times, last_entry_millis: 0 })
    }

    fn write(&mut self, content: &[u8]) -> io::Result<()> {
        let now = unix_time::now().as_millis() as u64;
        if now.abs_diff(self.last_entry_millis) >= RESOLUTION {
            // One write, so that a reader never sees a partial line.
            self.times.write_all(Entry { millis: now, offset: self.length }.line().as_bytes())?;
            self.last_entry_millis = now;
        }
        self.log.write_all(content)?;
        self.length += content.len() as u64;
        Ok(())
    }
}

/// Appends to the current file, and first rotates a full one. `open` is `None` until a file is opened.
fn append(open: &mut Option<OpenLog>, log: &Path, limit: u64, content: &[u8]) -> io::Result<()> {
    if open.as_ref().is_some_and(|open| open.length >= limit) {
        *open = None;
        for file in [times(log), log.to_owned()] {
            fs::rename(&file, older(&file))?;
        }
    }
    let open = match open {
        Some(open) => open,
        None => open.insert(OpenLog::new(log)?),
    };
    open.write(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_is_rotated_without_losing_output() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("a.log");
        let lines: Vec<String> = (0..30_000).map(|line| format!("{line}\n")).collect();
        copy(lines.concat().as_bytes(), &log, 100_000);
        let new = fs::read_to_string(&log).unwrap();
        let old = fs::read_to_string(older(&log)).unwrap();
        assert!(old.len() as u64 >= 100_000 && old.len() < 100_000 + CHUNK_BYTES, "{}", old.len());
        assert!(lines.concat().ends_with(&format!("{old}{new}")));
        let times = fs::read_to_string(times(&log)).unwrap();
        let (time, offset) = times.lines().next().unwrap().split_once(' ').unwrap();
        assert!(time.len() == 15 && offset.parse() == Ok(0), "{times}");
        assert!(sandkeeper_agent_base::logs::files(&log).iter().all(|file| file.exists()));
        // A new guard continues the same log.
        copy(&b"more\n"[..], &log, 100_000);
        assert_eq!(fs::read_to_string(&log).unwrap(), format!("{new}more\n"));
    }

    #[test]
    fn an_unwritable_log_does_not_block_the_writer() {
        let output = vec![7; 3 * CHUNK_BYTES];
        let mut output = &output[..];
        copy(&mut output, Path::new("/proc/none/log"), 1);
        assert!(output.is_empty());
    }
}
