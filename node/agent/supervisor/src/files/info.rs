//! Describes files.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use prost::Message as _;
use sandkeeper_proto::v1::{self, FileType};
use sandkeeper_vocabulary::nanos;

use super::attributes;
use super::paths::{entry, names_directory, shown};
use super::streams::send_files;
use crate::connection::Connection;
use crate::user::Accounts;

/// A longer user or group name is truncated.
const MAX_NAME_BYTES: usize = 256;
/// The size charged per attribute besides its bytes. It keeps a message within the agent's limit of entries.
const ATTRIBUTE_OVERHEAD: usize = 16;

/// Sends the description of one file.
pub(super) fn stat(connection: &mut Connection, path: &Path, follow_links: bool) -> io::Result<()> {
    let resolved = if follow_links || names_directory(path) { fs::canonicalize(path)? } else { entry(path)? };
    send_one(connection, path, &resolved, &fs::symlink_metadata(&resolved)?)
}

pub(super) fn send_one(
    connection: &mut Connection,
    path: &Path,
    resolved: &Path,
    metadata: &Metadata,
) -> io::Result<()> {
    send_files(connection, vec![Describer::new().describe(&shown(path, resolved), resolved, metadata)])
}

/// Caches the user and group names that it looks up.
pub(super) struct Describer {
    accounts: Accounts,
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

impl Describer {
    pub(super) fn new() -> Self {
        Self { accounts: Accounts::load(), users: BTreeMap::new(), groups: BTreeMap::new() }
    }

    pub(super) fn describe(&mut self, shown: &Path, resolved: &Path, metadata: &Metadata) -> v1::FileInfo {
        let target = metadata.is_symlink().then(|| fs::read_link(resolved).ok()).flatten();
        let end = target.as_ref().and_then(|_| fs::canonicalize(resolved).ok());
        let end_type =
            end.as_ref().and_then(|end| fs::symlink_metadata(end).ok()).map(|found| type_of(&found));
        let uid = metadata.uid();
        let gid = metadata.gid();
        v1::FileInfo {
            path: shown.to_string_lossy().into_owned(),
            name: shown.file_name().unwrap_or(shown.as_os_str()).to_string_lossy().into_owned(),
            r#type: type_of(metadata).into(),
            size_bytes: metadata.len(),
            mode: metadata.mode() & 0o7777,
            uid,
            gid,
            owner: self.users.entry(uid).or_insert_with(|| bounded(self.accounts.user_name(uid))).clone(),
            group: self.groups.entry(gid).or_insert_with(|| bounded(self.accounts.group_name(gid))).clone(),
            modify_time: metadata.mtime().saturating_mul(nanos::SECOND).saturating_add(metadata.mtime_nsec()),
            link_target: target.unwrap_or_default().to_string_lossy().into_owned(),
            resolved_target: end.unwrap_or_default().to_string_lossy().into_owned(),
            target_type: end_type.unwrap_or_default().into(),
            attributes: attributes::read(resolved),
        }
    }
}

/// The size that a description adds to a message.
pub(super) fn cost(file: &v1::FileInfo) -> usize {
    file.encoded_len() + file.attributes.len() * ATTRIBUTE_OVERHEAD
}

fn type_of(metadata: &Metadata) -> FileType {
    match metadata.file_type() {
        kind if kind.is_file() => FileType::File,
        kind if kind.is_dir() => FileType::Directory,
        kind if kind.is_symlink() => FileType::Symlink,
        _ => FileType::Other,
    }
}

fn bounded(name: Option<&str>) -> String {
    let name = name.unwrap_or_default();
    name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
}
