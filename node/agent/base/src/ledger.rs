//! The ledger: an agent's durable state.
//!
//! It holds the agent's incarnation (a UUID and a start count), its cluster, and the highest term seen there. A term is
//! durable *before* any of its commands is obeyed, so a deposed leader is refused even after a restart. It holds no
//! generations, because the runtime's records have those of running sandboxes. Removed sandboxes need no record:
//! commands of an old incarnation, session or term are refused, and a leader orders its own commands.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::Read;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::{self, Durability, FileFault};

const MAGIC: &[u8; 8] = b"SKLEDGER";
/// The format that is written. Older ones are still read.
const VERSION: u16 = 1;
/// Magic, version, length, checksum.
const HEADER: usize = 8 + 2 + 4 + 4;
/// A ledger has a few hundred bytes, so a larger file is invalid.
const MAX_BYTES: usize = 64 * 1024;
/// Marks a data directory that was rejected as a copy. Without it, a service manager would restart the copy until it
/// found the original disconnected, and it would then take over.
const DUPLICATE: &str = "DUPLICATE";

/// Why the ledger can't be used.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// Another process holds the data directory.
    #[error("data directory {} is in use by another agent (process {holder})", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process id that the lock file names.
        holder: String,
    },
    /// The data directory belongs to another agent.
    #[error(
        "data directory {} belongs to agent {theirs}, not to {ours}; start the agent as {theirs}, or \
         use another --data-dir",
        path.display()
    )]
    OtherAgent {
        /// The data directory.
        path: PathBuf,
        /// The agent id in the ledger.
        theirs: String,
        /// This agent's id.
        ours: String,
    },
    /// The cluster has rejected this data directory as a copy of a running agent's.
    #[error(
        "the cluster has rejected this data directory as a copy of another agent's (see {}); start with a new \
         --agent-id and an empty --data-dir. If this is the original, stop the other agent and delete that file",
        path.display()
    )]
    Duplicate {
        /// The file that marks the directory.
        path: PathBuf,
    },
    /// The content is corrupt.
    #[error("ledger {} is damaged: {what}", path.display())]
    Damaged {
        /// The ledger.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// A newer version of Sandkeeper wrote it.
    #[error("ledger {} has format {found}, but this version reads formats up to {VERSION}; upgrade sandkeeper", path.display())]
    Newer {
        /// The ledger.
        path: PathBuf,
        /// The format that was found.
        found: u16,
    },
    /// This node's disk failed.
    #[error(transparent)]
    Fault(#[from] FileFault),
}

/// One run of an agent with a ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incarnation {
    /// The ledger's UUID.
    pub ledger_id: String,
    /// How often an agent has started with it: 1, 2, …
    pub start: u64,
}

/// What is on disk, format 1. Fields are positional: never reorder them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    agent_id: String,
    ledger_id: String,
    start: u64,
    cluster_id: Option<String>,
    /// Highest term by cluster id: one entry for each cluster that the agent has ever belonged to.
    terms: BTreeMap<String, u64>,
}

/// The open ledger. The data directory is locked until this is dropped.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    record: Record,
    _lock: Lock,
}

/// The lock on a data directory.
#[derive(Debug)]
struct Lock(File);

impl Drop for Lock {
    /// Closing the file is not enough: a child that another thread has forked shares the lock until it calls exec.
    fn drop(&mut self) {
        drop(self.0.unlock());
    }
}

impl Ledger {
    /// Locks `data_dir`, reads or creates its ledger, and durably counts this start.
    pub fn open(data_dir: &Path, agent_id: &str) -> Result<Self, LedgerError> {
        files::create_private_directory(data_dir)?;
        let lock = lock(data_dir)?;
        let path = data_dir.join("ledger");
        let mut record = match files::read_if_there(&path)? {
            Some(content) => decode(&content, &path)?,
            None => Record {
                agent_id: agent_id.to_owned(),
                ledger_id: uuid::Uuid::new_v4().to_string(),
                start: 0,
                cluster_id: None,
                terms: BTreeMap::new(),
            },
        };
        if record.agent_id != agent_id {
            return Err(LedgerError::OtherAgent {
                path: data_dir.to_owned(),
                theirs: record.agent_id,
                ours: agent_id.to_owned(),
            });
        }
        let mark = data_dir.join(DUPLICATE);
        if files::read_if_there(&mark)?.is_some() {
            return Err(LedgerError::Duplicate { path: mark });
        }
        // Each run has its own number, so that commands for an earlier one are refused.
        record.start += 1;
        let mut ledger = Self { path, record: record.clone(), _lock: lock };
        ledger.write(record)?;
        Ok(ledger)
    }

    /// The current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { ledger_id: self.record.ledger_id.clone(), start: self.record.start }
    }

    /// The cluster that the agent belongs to, once a control node has welcomed it.
    pub fn cluster_id(&self) -> Option<&str> {
        self.record.cluster_id.as_deref()
    }

    /// The highest term seen in the agent's cluster; 0 if none.
    pub fn term(&self) -> u64 {
        self.record.cluster_id.as_ref().and_then(|id| self.record.terms.get(id)).copied().unwrap_or(0)
    }

    /// Records the cluster, durably. The caller has made sure that the agent belongs to no other.
    pub fn join(&mut self, cluster_id: &str) -> Result<(), LedgerError> {
        let record = Record { cluster_id: Some(cluster_id.to_owned()), ..self.record.clone() };
        self.write(record)
    }

    /// The clusters that the agent has left, and the highest term seen in each.
    pub fn former(&self) -> BTreeMap<String, u64> {
        let mut former = self.record.terms.clone();
        former.retain(|cluster_id, _| self.record.cluster_id.as_ref() != Some(cluster_id));
        former
    }

    /// Durably records a move to another cluster. The previous cluster is remembered.
    pub fn rehome(&mut self, cluster_id: &str) -> Result<(), LedgerError> {
        let mut record = self.record.clone();
        if let Some(left) = record.cluster_id.replace(cluster_id.to_owned()) {
            record.terms.entry(left).or_default();
        }
        self.write(record)
    }

    /// Durably records a term of the agent's cluster. A lower term is ignored.
    pub fn raise_term(&mut self, term: u64) -> Result<(), LedgerError> {
        let Some(cluster_id) = self.record.cluster_id.clone() else { return Ok(()) };
        if term <= self.term() {
            return Ok(());
        }
        let mut record = self.record.clone();
        record.terms.insert(cluster_id, term);
        self.write(record)
    }

    /// Durably records that the cluster has seen this start. The agent must exit afterwards.
    pub fn raise_start(&mut self, start: u64) -> Result<(), LedgerError> {
        if start <= self.record.start {
            return Ok(());
        }
        self.write(Record { start, ..self.record.clone() })
    }

    /// Durably marks the data directory as a copy, so that it does not open again.
    pub fn mark_duplicate(&self, reason: &str) -> Result<(), LedgerError> {
        let text = format!("{reason}\n");
        Ok(files::swap(&self.path.with_file_name(DUPLICATE), text.as_bytes(), Durability::Durable)?)
    }

    fn write(&mut self, record: Record) -> Result<(), LedgerError> {
        files::swap(&self.path, &encode(&record), Durability::Durable)?;
        self.record = record;
        Ok(())
    }
}

fn lock(data_dir: &Path) -> Result<Lock, LedgerError> {
    let path = data_dir.join("LOCK");
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(FileFault::of("open", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder).map_err(FileFault::of("read", &path))?;
            return Err(LedgerError::InUse { path: data_dir.to_owned(), holder: holder.trim().to_owned() });
        }
        Err(TryLockError::Error(source)) => return Err(FileFault { action: "lock", path, source }.into()),
    }
    // Overwrite in place, because a full disk has no space for a new block.
    let holder = format!("{}\n", std::process::id());
    file.write_all_at(holder.as_bytes(), 0)
        .and_then(|()| file.set_len(holder.len() as u64))
        .map_err(FileFault::of("write", &path))?;
    Ok(Lock(file))
}

fn encode(record: &Record) -> Vec<u8> {
    let body = bincode::serde::encode_to_vec(record, bincode::config::standard())
        .expect("strings, numbers and maps of them can always be encoded");
    let mut content = Vec::with_capacity(HEADER + body.len());
    content.extend_from_slice(MAGIC);
    content.extend_from_slice(&VERSION.to_be_bytes());
    content.extend_from_slice(&(body.len() as u32).to_be_bytes());
    content.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
    content.extend_from_slice(&body);
    content
}

fn decode(content: &[u8], path: &Path) -> Result<Record, LedgerError> {
    let damaged = |what: String| LedgerError::Damaged { path: path.to_owned(), what };
    if content.len() < HEADER || &content[..8] != MAGIC {
        return Err(damaged(format!(
            "the file ({} bytes) does not start with a ledger header",
            content.len()
        )));
    }
    let version = u16::from_be_bytes([content[8], content[9]]);
    match version {
        0 => return Err(damaged("format 0 is invalid".to_owned())),
        VERSION => {}
        found => return Err(LedgerError::Newer { path: path.to_owned(), found }),
    }
    let length = u32::from_be_bytes([content[10], content[11], content[12], content[13]]) as usize;
    let checksum = u32::from_be_bytes([content[14], content[15], content[16], content[17]]);
    let body = &content[HEADER..];
    if length != body.len() {
        return Err(damaged(format!("expected {length} bytes after the header, found {}", body.len())));
    }
    if checksum != crc32fast::hash(body) {
        return Err(damaged("checksum mismatch".to_owned()));
    }
    let (record, read) =
        bincode::serde::decode_from_slice(body, bincode::config::standard().with_limit::<MAX_BYTES>())
            .map_err(|error| damaged(error.to_string()))?;
    if read != body.len() {
        return Err(damaged(format!("{} unexpected bytes follow the record", body.len() - read)));
    }
    Ok(record)
}

#[cfg(test)]
mod tests;
