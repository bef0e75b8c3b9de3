//! Compressed tar archives.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lsetxattr};
use sandkeeper_archive::Compression;

use super::owner::Owner;
use super::pack::MAX_BYTES;
use super::records::capabilities;
use super::tree::Tree;
use super::walk::Node;

/// The most memory for decompressing xz. `xz -9` needs 65 MiB. zstd has the same limit by default.
const MAX_XZ_KIB: u32 = 128 << 10;

/// The most bytes that an archive of this size may unpack to. Agents apply the same limit to layers.
pub(crate) fn max_unpacked(compressed: u64) -> u64 {
    compressed.saturating_mul(100).saturating_add(4 << 30).min(MAX_BYTES)
}

/// Compresses with zstd's level 1, because a build waits for it.
pub(crate) fn compress<W: Write>(out: W) -> io::Result<zstd::Encoder<'static, W>> {
    zstd::Encoder::new(out, 1)
}

/// Opens a regular file, and detects its compression by content.
pub(crate) fn decompress(path: &Path) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(128 << 10, File::open(path)?);
    Ok(match Compression::detect(file.fill_buf()?) {
        Some(Compression::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(file)?),
        Some(Compression::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
        Some(Compression::Xz) => Box::new(lzma_rust2::XzReader::new_mem_limit(file, true, MAX_XZ_KIB)),
        _ => Box::new(file),
    })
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

/// Whether a regular file starts with a valid tar header, after decompression.
pub(crate) fn is_archive(path: &Path) -> io::Result<bool> {
    let mut header = tar::Header::new_old();
    match decompress(path)?.read_exact(header.as_mut_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Err(error),
        Err(_) => return Ok(false),
        Ok(()) => {}
    }
    let stated = header.cksum().ok();
    header.set_cksum();
    Ok(stated == header.cksum().ok())
}
