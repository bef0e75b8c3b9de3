//! The size and the owners of what an archive unpacks to.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lsetxattr};
use sandkeeper_dockerfile::files::{MAX_BYTES, Node, Owner, capabilities, decompress};

use super::tree::Tree;

/// The most bytes that an archive of this size may unpack to. Agents apply the same limit to layers.
pub(crate) fn max_unpacked(compressed: u64) -> u64 {
    compressed.saturating_mul(100).saturating_add(4 << 30).min(MAX_BYTES)
}

/// Gives the files of an archive that was extracted into `tree` to other host ids.
pub(crate) fn set_owners(archive: &Path, tree: &Tree<'_>, Owner { uid, gid }: Owner) -> io::Result<()> {
    for entry in tar::Archive::new(decompress(archive)?).entries()? {
        tree.check()?;
        let Some(Node { path, metadata }) = tree.find_entry(&extracted_path(&mut entry?)?)? else { continue };
        // A change of owner clears capabilities and setuid bits.
        let capabilities = capabilities(&path);
        lchown(&path, Some(uid), Some(gid))?;
        if metadata.is_file() {
            fs::set_permissions(&path, metadata.permissions())?;
        }
        if let Some(value) = capabilities {
            lsetxattr(&path, "security.capability", &value, XattrFlags::empty())?;
        }
    }
    Ok(())
}

/// The header of a sparse file in PAX format has only a placeholder for its path.
fn extracted_path(entry: &mut tar::Entry<'_, Box<dyn Read>>) -> io::Result<PathBuf> {
    let stated = entry.path()?.into_owned();
    if !entry.header().entry_type().is_file() {
        return Ok(stated);
    }
    let mut extensions = entry.pax_extensions()?.into_iter().flatten().flatten();
    let name = extensions.find(|extension| extension.key_bytes() == b"GNU.sparse.name");
    Ok(name.map_or(stated, |name| OsStr::from_bytes(name.value_bytes()).into()))
}
