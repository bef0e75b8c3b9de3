//! The file with a sandbox's activity. The agent and its shims append to it.
//!
//! Each line is an `ActivityEntry` in base64, so a torn write damages no other. A later line replaces the one with its id.
//! A line without a kind has the exit of a detached process, or marks the end of a generation. A mark with an exit
//! code ends the detached processes too.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::logs;
use sandkeeper_proto::v1::{self, ActivityKind, ActivityStatus};
use sandkeeper_system::unix_time::now_nanos;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// A file is rotated at this size.
const FILE_BYTES: u64 = 1 << 20;
/// The entries that wait for the disk. Further ones are dropped, because a slow disk must not delay commands.
const MAX_QUEUED_ENTRIES: usize = 4096;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of the thread that writes this process's entries.
static WRITES: LazyLock<SyncSender<Box<dyn FnOnce() + Send>>> = LazyLock::new(|| {
    let (queue, writes) = sync_channel::<Box<dyn FnOnce() + Send>>(MAX_QUEUED_ENTRIES);
    let started = std::thread::Builder::new()
        .name("activity".into())
        .spawn(|| writes.into_iter().for_each(|write| write()));
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread, so no activity is recorded");
    }
    queue
});

/// Waits briefly until the queued entries are written.
pub async fn flush() {
    let (written, done) = oneshot::channel::<()>();
    drop(WRITES.try_send(Box::new(|| drop(written))));
    let _ = tokio::time::timeout(FLUSH_TIMEOUT, done).await;
}

/// The path of one sandbox's journal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Journal(pub(super) PathBuf);

impl Journal {
    /// Appends an entry in the background.
    pub(super) fn record(&self, entry: v1::ActivityEntry) {
        let journal = self.clone();
        let write = move || {
            if let Err(error) = journal.append(&entry) {
                tracing::warn!(%error, ?journal, "cannot record activity");
            }
        };
        if WRITES.try_send(Box::new(write)).is_err() {
            tracing::warn!(journal = ?self, "cannot record activity: the disk is too slow");
        }
    }

    /// Blocks.
    pub(super) fn append(&self, entry: &v1::ActivityEntry) -> io::Result<()> {
        let mut file = File::options().append(true).create(true).mode(0o600).open(&self.0)?;
        // A deletion that this does not see will remove the open file.
        if self.deletion_time().is_some_and(|deleted| entry.start_time <= deleted) {
            return Ok(());
        }
        file.write_all(format!("\n{}", STANDARD.encode(entry.encode_to_vec())).as_bytes())?;
        // Another writer may be rotating this file, or may have done so.
        let own = file.metadata()?;
        if own.len() >= FILE_BYTES
            && file.try_lock().is_ok()
            && self.0.metadata().is_ok_and(|now| now.ino() == own.ino())
        {
            fs::rename(&self.0, logs::older(&self.0))?;
        }
        Ok(())
    }

    /// Deletes all entries, also those that are written later for tasks that have begun. Blocks.
    pub(super) fn delete(&self) -> Result<(), FileFault> {
        let mark = || {
            files::replace(&self.deletion_mark(), now_nanos().to_string().as_bytes(), Durability::UntilReboot)
        };
        let remove = || files::remove(&self.0).and_then(|()| files::remove(&logs::older(&self.0)));
        // On a full disk, the removal makes space for the mark.
        mark().or_else(|_| remove().and_then(|()| mark()))?;
        remove()
    }

    /// When the entries were deleted, if that was in the last generation. Blocks.
    pub(super) fn deletion_time(&self) -> Option<i64> {
        fs::read_to_string(self.deletion_mark()).ok()?.parse().ok()
    }

    /// Blocks.
    pub(super) fn begin_generation(&self) -> Result<(), FileFault> {
        files::remove(&self.deletion_mark())
    }

    fn deletion_mark(&self) -> PathBuf {
        self.0.with_extension("deleted")
    }

    /// Sets its time of change, if it exists. Blocks.
    pub(super) fn touch(&self) {
        let file = File::open(&self.0).or_else(|_| File::open(logs::older(&self.0)));
        let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    }

    /// Marks the end of a generation, if anything is recorded. Blocks.
    pub(super) fn end_generation(&self, is_saved: bool) -> io::Result<()> {
        if !self.0.exists() && !logs::older(&self.0).exists() {
            return Ok(());
        }
        self.append(&v1::ActivityEntry {
            status: ActivityStatus::Interrupted.into(),
            start_time: now_nanos(),
            exit_code: (!is_saved).then_some(0),
            ..Default::default()
        })
    }

    /// Returns its entries and `more` by their start. They count as truncated if it was rotated. Blocks.
    pub(super) fn read(&self, more: Vec<v1::ActivityEntry>) -> io::Result<v1::GetActivityResponse> {
        let read = |path: &PathBuf| files::read_if_there(path).map_err(|fault| fault.source);
        let newer = read(&self.0)?;
        let older = read(&logs::older(&self.0))?;
        let lines = older.iter().chain(&newer).flat_map(|text| text.split(|byte| *byte == b'\n'));
        let stored = lines.filter_map(|line| v1::ActivityEntry::decode(&*STANDARD.decode(line).ok()?).ok());
        let mut entries = HashMap::<String, v1::ActivityEntry>::new();
        let mut processes = HashMap::new();
        let mut last_end = 0;
        let mut last_kill = 0;
        // The shim of an earlier release writes its entries regardless.
        let deleted = self.deletion_time();
        for mut entry in stored.chain(more).filter(|entry| Some(entry.start_time) > deleted) {
            if entry.kind() == ActivityKind::Connection {
                // Each generation counts its own refusals.
                entry.id = format!("{}-{last_end:x}", entry.id);
            }
            if entry.kind() != ActivityKind::Unspecified {
                processes.insert(entry.process_id, entry.id.clone());
                entries.insert(entry.id.clone(), entry);
            } else if entry.status() == ActivityStatus::Interrupted {
                last_end = entry.start_time;
                if entry.exit_code.is_some() {
                    last_kill = last_end;
                }
            } else if let Some(started) = processes.get(&entry.process_id).and_then(|id| entries.get_mut(id))
                && started.status() == ActivityStatus::Detached
            {
                // A caller that has attached later has seen the exit, or the supervisor has listed it.
                let v1::ActivityEntry { status, duration, exit_code, .. } = entry;
                started.status = status;
                started.duration = duration;
                started.exit_code = exit_code;
                started.output_truncated |= entry.size_bytes > started.size_bytes;
                // Release 0.3.0 has recorded the output too.
                if !entry.output.is_empty() {
                    started.output = entry.output;
                    started.output_truncated = entry.output_truncated;
                }
                started.size_bytes = started.size_bytes.max(entry.size_bytes);
                started.error = entry.error;
            }
        }
        let mut entries: Vec<_> = entries.into_values().collect();
        for entry in &mut entries {
            let ended = match entry.status() {
                // Whoever relayed it was killed.
                ActivityStatus::Running => last_end,
                ActivityStatus::Detached => last_kill,
                _ => continue,
            };
            if entry.start_time < ended {
                entry.set_status(ActivityStatus::Interrupted);
            }
        }
        entries.sort_by_key(|entry| entry.start_time);
        Ok(v1::GetActivityResponse { entries, truncated: older.is_some(), ..Default::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_generation_interrupts_what_was_running() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal(dir.path().join("a"));
        let kind = ActivityKind::Command.into();
        let status = ActivityStatus::Running.into();
        let entry = |start_time: i64| v1::ActivityEntry {
            id: start_time.to_string(),
            kind,
            status,
            start_time,
            ..Default::default()
        };
        journal.append(&entry(1)).and_then(|()| journal.end_generation(false)).unwrap();
        let entries = journal.read(vec![entry(i64::MAX)]).unwrap().entries;
        assert!(
            entries
                .iter()
                .map(v1::ActivityEntry::status)
                .eq([ActivityStatus::Interrupted, ActivityStatus::Running])
        );
    }

    #[test]
    fn a_detached_process_outlives_only_a_generation_that_was_saved() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal(dir.path().join("a"));
        let kind = ActivityKind::Command.into();
        let status = ActivityStatus::Detached.into();
        journal.append(&v1::ActivityEntry { kind, status, start_time: 1, ..Default::default() }).unwrap();
        for (is_saved, expected) in [(true, ActivityStatus::Detached), (false, ActivityStatus::Interrupted)] {
            journal.end_generation(is_saved).unwrap();
            assert_eq!(journal.read(Vec::new()).unwrap().entries[0].status(), expected);
        }
    }

    #[test]
    fn a_task_that_began_before_a_deletion_writes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal(dir.path().join("a.entries"));
        let kind = ActivityKind::Command.into();
        let running = v1::ActivityEntry { kind, start_time: now_nanos(), ..Default::default() };
        journal.append(&running).unwrap();
        journal.delete().unwrap();
        journal.append(&running).unwrap();
        assert_eq!(fs::read(&journal.0).unwrap(), b"");
        journal.append(&v1::ActivityEntry { start_time: now_nanos() + 1, ..running }).unwrap();
        assert_eq!(journal.read(Vec::new()).unwrap().entries.len(), 1);
    }

    #[test]
    fn it_keeps_the_newest_entries_despite_a_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal(dir.path().join("a"));
        for start_time in 0..40 {
            let id = start_time.to_string();
            let output = "x".repeat(60_000);
            let kind = ActivityKind::Command.into();
            journal
                .append(&v1::ActivityEntry { id, kind, start_time, output, ..Default::default() })
                .unwrap();
            File::options().append(true).create(true).open(&journal.0).unwrap().write_all(b"\nCgQ").unwrap();
        }
        let v1::GetActivityResponse { entries, truncated: was_rotated, .. } =
            journal.read(Vec::new()).unwrap();
        assert!(was_rotated && entries.iter().map(|entry| entry.start_time).eq(14..40));
    }
}
