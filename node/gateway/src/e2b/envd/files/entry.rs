//! envd's description of a file.

use std::collections::BTreeMap;

use jiff::Timestamp;
use sandkeeper_client::v1::{self, FileType};
use serde::Serialize;

/// A file's metadata is stored in its extended attributes `user.e2b.KEY`.
pub(super) const METADATA_PREFIX: &str = "e2b.";

/// The message `EntryInfo`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    name: String,
    /// For a link, the type of its target.
    r#type: &'static str,
    path: String,
    /// Protobuf's JSON has 64-bit integers as text.
    size: String,
    mode: u32,
    permissions: String,
    owner: String,
    group: String,
    modified_time: Timestamp,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_symlink: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    symlink_target: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

impl From<v1::FileInfo> for Entry {
    fn from(file: v1::FileInfo) -> Self {
        let is_symlink = file.r#type() == FileType::Symlink;
        let is_resolved = !file.resolved_target.is_empty();
        let name_or = |name: String, id: u32| if name.is_empty() { id.to_string() } else { name };
        Self {
            r#type: match if is_resolved { file.target_type() } else { file.r#type() } {
                FileType::File => "FILE_TYPE_FILE",
                FileType::Directory => "FILE_TYPE_DIRECTORY",
                FileType::Symlink => "FILE_TYPE_SYMLINK",
                FileType::Other | FileType::Unspecified => "FILE_TYPE_UNSPECIFIED",
            },
            permissions: permissions(&file),
            name: file.name,
            path: file.path,
            size: (file.size_bytes as i64).to_string(),
            mode: file.mode & 0o777,
            owner: name_or(file.owner, file.uid),
            group: name_or(file.group, file.gid),
            modified_time: Timestamp::from_nanosecond(file.modify_time.into()).unwrap_or_default(),
            is_symlink,
            symlink_target: is_symlink.then_some(if is_resolved {
                file.resolved_target
            } else {
                file.link_target
            }),
            metadata: metadata(file.attributes),
        }
    }
}

pub(super) fn metadata(attributes: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let attributes = attributes.into_iter();
    attributes
        .filter_map(|(name, value)| Some((name.strip_prefix(METADATA_PREFIX)?.to_owned(), value)))
        .collect()
}

/// Such as `drwxr-xr-x`. As in envd, a link has `L`.
fn permissions(file: &v1::FileInfo) -> String {
    let kind = match file.r#type() {
        FileType::Directory => 'd',
        FileType::Symlink => 'L',
        FileType::File => '-',
        FileType::Other | FileType::Unspecified => '?',
    };
    let bits = "rwxrwxrwx"
        .char_indices()
        .map(|(at, letter)| if file.mode & (0o400 >> at) == 0 { '-' } else { letter });
    std::iter::once(kind).chain(bits).collect()
}
