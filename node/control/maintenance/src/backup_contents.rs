//! What a restore of a backup needs besides the file: its keys and its store, and that its old nodes are off.

use std::collections::BTreeSet;
use std::path::Path;

use sandkeeper_control_consensus::raft::snapshots::SnapshotHeader;
use sandkeeper_control_leader::secrets::{Keys, KeysError, escrow, key_id_of};
use sandkeeper_control_log::storage::identity::NodeIdentity;
use sandkeeper_control_log::storage::snapshot::SnapshotStore;
use sandkeeper_statemachine::{Protection, State};

use crate::backup::{Backup, BackupError, BackupInfo, info, read};

/// A verified backup.
#[derive(Clone, Debug)]
pub struct Contents {
    pub info: BackupInfo,
    pub secured: bool,
    /// The API addresses of its control nodes.
    pub servers: Vec<String>,
    /// The fingerprint of its root certificate. Only clusters with scheduled backups record it, from version 18 on.
    pub root: Option<String>,
    pub tokens: usize,
    pub templates: usize,
    pub protection: Protection,
    key_ids: BTreeSet<String>,
}

impl Contents {
    /// This text of a `secrets.key`, with the backup's escrowed keys that one of the roots' private keys opens.
    ///
    /// # Errors
    /// If the text is not a key file.
    pub fn with_escrowed_keys(&self, key_file: &str, root_keys: &[String]) -> Result<String, KeysError> {
        escrow::withdraw_keys(key_file, &self.protection, root_keys)
    }

    /// The ids of the keys that it needs, and that this text of a `secrets.key` lacks.
    ///
    /// # Errors
    /// If the text is not a key file.
    pub fn missing_keys(&self, key_file: &str) -> Result<Vec<String>, KeysError> {
        let keys: Keys = key_file.parse()?;
        Ok(self.key_ids.iter().filter(|needed| keys.ids().all(|id| id != *needed)).cloned().collect())
    }
}

/// Like [`crate::backup::verify`], with more details. Blocks.
///
/// # Errors
/// If anything is wrong with the backup.
pub fn examine(path: &Path) -> Result<Contents, BackupError> {
    let Backup { file, state } = read(path)?;
    let membership = SnapshotHeader::read(&file)?.meta.last_membership;
    let servers = membership.nodes().map(|(_, member)| member.api_address.clone());
    Ok(Contents {
        info: info(&file, &state),
        secured: state.is_secured(),
        servers: servers.filter(|address| !address.is_empty()).collect(),
        root: state.backups().root,
        tokens: state.tokens().len(),
        templates: state.templates().count(),
        protection: state.protection(),
        key_ids: key_ids(&state),
    })
}

/// A data directory that [`crate::backup::restore`] has made.
#[derive(Clone, Debug)]
pub struct RestoredNode {
    pub name: String,
    pub contents: Contents,
}

/// Reads a restored data directory. None if it is any other one, or if its node has written a snapshot since. Blocks.
///
/// # Errors
/// If the directory cannot be read.
pub fn restored_node(data_dir: &Path) -> Result<Option<RestoredNode>, BackupError> {
    let snapshots = data_dir.join("snapshots");
    let Some(identity) = NodeIdentity::load(data_dir)?.filter(|_| snapshots.is_dir()) else {
        return Ok(None);
    };
    let store = SnapshotStore::open(&snapshots)?;
    let [only] = store.list()?[..] else { return Ok(None) };
    let contents = examine(store.open_snapshot(only)?.path())?;
    // A restored node records its address when it starts.
    Ok(contents.servers.is_empty().then_some(RestoredNode { name: identity.name, contents }))
}

fn key_ids(state: &State) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    for record in state.sealed_records() {
        let values = state.sealed_values(&record);
        ids.extend(values.into_iter().filter_map(|(_, text)| key_id_of(text)).map(str::to_owned));
    }
    ids
}
