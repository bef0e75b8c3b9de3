//! How far a container's save or restore has got. Its shim knows only that its processes have ended.
//!
//! Architecture invariant: the record of a save exists only while the container has not run since. It is written when
//! the image and the volumes are durable, and removed before a thaw.

use std::fs;
use std::io::ErrorKind;

use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::spec::SavedMemory;
use sandkeeper_agent_shim::container::restore::PENDING;
use sandkeeper_agent_shim::{SandboxDir, read_record, write_record};
use serde::{Deserialize, Serialize};

const RECORD: &str = "saved.json";

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    memory: SavedMemory,
}

/// Blocks, as does everything here.
pub(super) fn record(dir: &SandboxDir, memory: SavedMemory) -> Result<(), FileFault> {
    write_record(&dir.path().join(RECORD), &Record { version: 1, memory }, Durability::Durable)
}

pub(super) fn read(dir: &SandboxDir) -> Result<Option<SavedMemory>, FileFault> {
    let path = dir.path().join(RECORD);
    Ok(read_record::<Record>(&path).map_err(FileFault::of("read", &path))?.map(|record| record.memory))
}

pub(super) fn forget(dir: &SandboxDir) -> Result<(), FileFault> {
    let path = dir.path().join(RECORD);
    if !path.exists() {
        return Ok(());
    }
    files::remove(&path).and_then(|()| files::sync_dir(dir.path()))
}

/// Adds the saved memory to the account of a container's end.
pub(super) fn with_record(dir: &SandboxDir, ended: Ended) -> Result<Ended, FileFault> {
    let Some(memory) = read(dir)?.filter(|_| !ended.expired && !ended.lease_over) else { return Ok(ended) };
    Ok(Ended { reason: "its memory was saved".to_owned(), saved_memory: Some(memory), ..Ended::default() })
}

/// Keeps a restore from consuming its memory image. Returns false if there is no restore, or it is too late.
pub(super) fn cancel_restore(dir: &SandboxDir) -> Result<bool, FileFault> {
    let path = dir.path().join(PENDING);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true).map_err(FileFault::of("remove", &path)),
    }
}
