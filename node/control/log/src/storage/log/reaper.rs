//! Deletes the files of databases that are no longer part of the log, off the writer's path.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::databases::Removed;
use super::stats::Counters;

/// The bytes freed at a time. A concurrent fdatasync takes 5 to 10 ms with this size, against 30 to 120 ms when a large
/// file is deleted at once. Smaller pieces would affect more appends.
const PIECE_BYTES: u64 = 16 << 20;
/// The deletion rate. The reaper pauses after each piece and database, so that fewer than 1% of appends are affected.
/// RocksDB's `SstFileManager` does the same.
const BYTES_PER_SECOND: f64 = 100e6;
/// The reaper does not pause while more databases than this are queued, because their space may be needed. Space is
/// thus freed within about two seconds.
const BACKLOG: usize = 16;

/// The running thread, and its queue.
pub(super) struct ReaperThread {
    pub removals: Sender<Removed>,
    pub thread: JoinHandle<()>,
}

/// Starts the thread, which drains its queue and exits once the sender is dropped. The queue is bounded by the number
/// of databases on disk, and the writer never waits for it.
pub(super) fn start(counters: Arc<Counters>) -> io::Result<ReaperThread> {
    let (sender, removals) = channel();
    let reaper = Reaper { removals, waiting: VecDeque::new(), counters };
    let thread = thread::Builder::new().name("log-reaper".to_owned()).spawn(move || reaper.run())?;
    Ok(ReaperThread { removals: sender, thread })
}

struct Reaper {
    removals: Receiver<Removed>,
    /// Databases that were queued during another deletion.
    waiting: VecDeque<Removed>,
    counters: Arc<Counters>,
}

impl Reaper {
    fn run(mut self) {
        while let Some(removed) = self.waiting.pop_front().or_else(|| self.removals.recv().ok()) {
            let dir = removed.dir;
            // A reader that still has the database keeps its files alive, deleted or not.
            let is_read = removed.database.is_some_and(|database| Arc::into_inner(database).is_none());
            // Deletion may succeed even if truncation fails.
            let left = if is_read { 0 } else { self.shorten(&dir).unwrap_or(0) };
            match fs::remove_dir_all(&dir) {
                Ok(()) => self.counters.removed(),
                // It is no longer part of the log, so this only wastes space. The next start retries.
                Err(error) => {
                    tracing::error!(path = %dir.display(), %error, "cannot delete a purged log database");
                }
            }
            self.pause_after(left);
        }
    }

    /// Truncates the files in a directory piece by piece. Returns the total size of their last pieces.
    fn shorten(&mut self, dir: &Path) -> io::Result<u64> {
        let mut left = 0;
        for item in fs::read_dir(dir)? {
            let path = item?.path();
            let found = fs::metadata(&path)?;
            // A hard-linked copy must not be truncated.
            if !found.is_file() || found.nlink() > 1 {
                continue;
            }
            let file = File::options().write(true).open(&path)?;
            let mut length = found.len();
            while length > PIECE_BYTES && !self.poll_closing() {
                length -= PIECE_BYTES;
                file.set_len(length)?;
                self.pause_after(PIECE_BYTES);
            }
            left += length;
        }
        Ok(left)
    }

    fn pause_after(&mut self, bytes: u64) {
        if !self.poll_closing() && self.waiting.len() <= BACKLOG {
            thread::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
        }
    }

    /// Moves queued databases to `waiting`, and returns whether the store is closing.
    /// It then waits for this thread, and there are no more appends.
    fn poll_closing(&mut self) -> bool {
        loop {
            match self.removals.try_recv() {
                Ok(removed) => self.waiting.push_back(removed),
                Err(error) => return error == TryRecvError::Disconnected,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use test_wait::blocking::eventually_every;

    use super::*;

    #[test]
    fn a_backlog_is_deleted_without_pauses() {
        let (sender, removals) = channel();
        let (done, ended) = channel();
        for _ in 0..=BACKLOG {
            assert!(sender.send(Removed { dir: "removed".into(), database: None }).is_ok());
        }
        thread::spawn(move || {
            Reaper { removals, waiting: VecDeque::new(), counters: Arc::default() }.pause_after(u64::MAX);
            done.send(())
        });
        ended.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn deleting_small_databases_is_rate_limited() {
        let root = tempfile::tempdir().unwrap();
        let bytes = PIECE_BYTES / 2;
        let dirs = ["a", "b", "c"].map(|name| root.path().join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
            File::create(dir.join("db")).unwrap().set_len(bytes).unwrap();
        }
        let ReaperThread { removals: reaper, thread } = start(Arc::default()).unwrap();
        let began = Instant::now();
        for dir in dirs.clone() {
            assert!(reaper.send(Removed { dir, database: None }).is_ok());
        }
        eventually_every(Duration::from_millis(1), "they are deleted", || {
            !dirs.iter().any(|dir| dir.exists())
        });
        assert!(began.elapsed().as_secs_f64() >= 2.0 * bytes as f64 / BYTES_PER_SECOND);
        drop(reaper);
        thread.join().unwrap();
    }
}
