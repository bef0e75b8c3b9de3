//! Reads a build context that is already an archive.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use crate::digest::Digesting;
use crate::files::{decompress, is_archive};
use crate::image::clean_names;

/// The digest of a file, if it is a tar archive with a compression that a context may have. Blocks.
pub fn digest_of_archive(path: &Path) -> io::Result<Option<String>> {
    if !is_archive(path)? {
        return Ok(None);
    }
    let mut hash = Digesting::new(io::sink());
    io::copy(&mut File::open(path)?, &mut hash)?;
    Ok(Some(hash.digest()))
}

/// The first `max_bytes` of the last regular file of this name in such an archive. Blocks.
pub fn read_from_archive(path: &Path, name: &str, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let mut archive = tar::Archive::new(decompress(path)?);
    let mut content = None;
    for entry in archive.entries()? {
        let entry = entry?;
        if entry.header().entry_type().is_file()
            && clean_names(&entry.path()?.to_string_lossy()) == clean_names(name)
        {
            entry.take(max_bytes).read_to_end(content.insert(Vec::new()))?;
        }
    }
    Ok(content)
}
