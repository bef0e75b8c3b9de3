//! What the writer and the reader of a commit agree on, beyond the OCI image specification.

use std::io;
use std::path::Path;

use rustix::fs::{lgetxattr, lgetxattr_query, llistxattr, llistxattr_query};
use rustix::io::Errno;

/// The PAX key of an entry that describes its file completely: the file has exactly these extended attributes and holes.
pub const MARK: &str = "SANDKEEPER.exact";
/// Starts the PAX key of an extended attribute.
pub const ATTRIBUTE: &str = "SCHILY.xattr.";
/// The directory, in the root of an image, with an archive of each container engine's data.
pub const NESTED: &str = ".sandkeeper-nested";
/// The most bytes in the holes of one layer or archive.
pub const MAX_HOLE_BYTES: u64 = 64 << 30;
const ACL: &str = "system.posix_acl_";

/// What a tar stream holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Content {
    /// Files for an image, without whiteouts.
    #[default]
    Files,
    /// Changes to an image.
    Layer,
    /// The directory of a container engine. Its whiteouts and overlay attributes are data, which the agent never interprets.
    Nested,
}

impl Content {
    /// Whether an extended attribute is the file's own. Others would instruct overlayfs or the host's security modules.
    pub fn keeps(self, attribute: &str) -> bool {
        if attribute.starts_with("user.overlay.") {
            return self == Self::Nested;
        }
        attribute == "security.capability" || attribute.starts_with(ACL) || attribute.starts_with("user.")
    }
}

/// The names of a file's extended attributes, in order.
pub fn attribute_names(path: &Path) -> io::Result<Vec<String>> {
    let mut list = match llistxattr_query(path) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        length => vec![0_u8; length?],
    };
    let length = llistxattr(path, &mut list[..])?;
    let list = str::from_utf8(&list[..length])
        .map_err(|_| io::Error::other("the name of an extended attribute is not UTF-8; remove it"))?;
    let mut names: Vec<_> = list.split_terminator('\0').map(str::to_owned).collect();
    names.sort_unstable();
    Ok(names)
}

/// The value of an extended attribute.
pub fn attribute(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    let mut value = vec![0_u8; lgetxattr_query(path, name)?];
    let length = lgetxattr(path, name, &mut value[..])?;
    value.truncate(length);
    Ok(value)
}

/// Translates the user and group ids in the value of an attribute. Only access control lists have any.
pub fn map_ids(name: &str, mut value: Vec<u8>, map: impl Fn(u32) -> u32) -> Vec<u8> {
    const VERSION_BYTES: usize = 4;
    const NAMED_USER: u8 = 2;
    const NAMED_GROUP: u8 = 8;
    let entries = value.get_mut(VERSION_BYTES..).filter(|_| name.starts_with(ACL)).unwrap_or_default();
    for entry in entries.as_chunks_mut::<8>().0 {
        if let [NAMED_USER | NAMED_GROUP, 0, _, _, id @ ..] = entry {
            *id = map(u32::from_le_bytes(*id)).to_le_bytes();
        }
    }
    value
}
