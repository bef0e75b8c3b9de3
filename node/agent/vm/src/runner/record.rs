//! The runner's record: how far a VM got and how it ended. It outlives the runner and the agent.
//!
//! The file has one JSON object per line, and the last complete line counts. Appending needs no access to the directory,
//! which the runner no longer has once it has dropped its privileges.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::memory::Key;
use crate::protocol::Failure;

pub(super) const FILE: &str = "vm-record.json";

/// What is known about a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Record {
    /// The runner has begun to delete the memory image that it restored, so the restore cannot be repeated.
    pub memory_consumed: bool,
    /// The workload has started, or the restored guest has taken on its new identity.
    pub started: bool,
    /// How the VM ended. `None` after the runner's exit means that the runner was killed.
    pub end: Option<End>,
}

/// How a VM ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// The workload ended.
    Exited {
        /// Its exit code, or 128 plus the number of the signal that killed it.
        code: u8,
        /// The guest's kernel killed it for lack of memory.
        out_of_memory: bool,
    },
    /// The memory image and all disks are durable, and the guest has not run since they were written.
    Saved(Key),
    /// The VM did not start.
    NotStarted(StartError),
    /// The guest's kernel panicked, QEMU died, or the guest broke the protocol.
    Crashed {
        /// One printable line.
        reason: String,
        /// The guest's kernel ran out of memory.
        out_of_memory: bool,
    },
}

/// Why a VM did not start. Each variant holds one printable line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum StartError {
    /// The host, QEMU or the guest's kernel failed. Another agent may succeed, unless [`Record::memory_consumed`] is set.
    #[error("{0}")]
    Host(String),
    /// The guest reported that the sandbox cannot start, for example because its program does not exist.
    #[error("{0}")]
    Guest(Failure),
    /// The memory image is missing or damaged, or does not fit the VM. The disks are unchanged.
    #[error("{0}")]
    MemoryLost(String),
}

impl Record {
    /// Reads the record in a VM's directory. It is empty if the runner has written nothing yet.
    pub fn read(directory: &Path) -> io::Result<Self> {
        let bytes = match fs::read(directory.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read?,
        };
        let last = bytes.split_inclusive(|byte| *byte == b'\n').rfind(|line| line.ends_with(b"\n"));
        Ok(last.map(serde_json::from_slice).transpose()?.unwrap_or_default())
    }
}

/// Writes the record.
pub(super) struct Recorder {
    directory: File,
    file: File,
    record: Record,
}

impl Recorder {
    /// Starts an empty record in `directory`.
    pub(super) fn create(directory: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(directory.join(FILE))?;
        file.set_len(0)?;
        Ok(Self { directory: File::open(directory)?, file, record: Record::default() })
    }

    /// Applies `change`. If that cannot be written, the record stays as it was.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.record.clone();
        change(&mut record);
        let mut line = serde_json::to_vec(&record)?;
        line.push(b'\n');
        let length = self.file.metadata()?.len();
        self.file.write_all(&line).inspect_err(|_| drop(self.file.set_len(length)))?;
        self.record = record;
        Ok(())
    }

    /// Makes the record durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data().and_then(|()| self.directory.sync_all())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_complete_line_counts() {
        let directory = tempfile::tempdir().unwrap();
        let read = || Record::read(directory.path()).unwrap();
        assert_eq!(read(), Record::default());
        let mut recorder = Recorder::create(directory.path()).unwrap();
        recorder.update(|record| record.memory_consumed = true).unwrap();
        recorder.update(|record| record.started = true).unwrap();
        recorder.file.write_all(br#"{"end":{"saved":[1,2"#).unwrap();
        assert_eq!(read(), Record { memory_consumed: true, started: true, end: None });
    }

    /// Runners outlive upgrades of the agent.
    #[test]
    fn serialized_end_variants_are_unchanged() {
        let key = vec![7; 32];
        let ends = serde_json::json!([
            { "exited": { "code": 1, "out_of_memory": false } },
            { "saved": key },
            { "not_started": { "host": "a" } },
            { "not_started": { "guest": { "reason": "a", "program_not_found": true } } },
            { "not_started": { "memory_lost": "a" } },
            { "crashed": { "reason": "a", "out_of_memory": true } },
        ]);
        assert_eq!(serde_json::json!(Vec::<End>::deserialize(&ends).unwrap()), ends);
    }
}
