//! Unpacks `additional_files` into memory.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{Cursor, Read};

use sandkeeper_client::v1;
use zip::ZipArchive;

use super::error::Error;
use super::scratch::Scratch;

pub(super) const MAX_EXTRACTED_KIB: u64 = 10_240;
const MAX_ENTRIES: usize = 1000;
const MAX_PATH_BYTES: usize = 255;
/// Each entry of an archive's index begins with this, and takes about this much memory.
const ENTRY_SIGNATURE: &[u8] = b"PK\x01\x02";
const BYTES_PER_ENTRY: usize = 512;
/// The type bits of a Unix mode, and their values. Many archivers leave them 0.
const TYPE: u32 = 0o170_000;
const REGULAR: u32 = 0o100_000;
const DIRECTORY: u32 = 0o040_000;

/// Files by their normalized, relative paths.
pub(super) type Files = BTreeMap<String, v1::JobFile>;

pub(super) fn invalid(problem: impl Into<String>) -> Error {
    Error::attribute("additional_files", problem)
}

fn unreadable(error: impl Display) -> Error {
    invalid(format!("cannot be read as a zip archive: {error}"))
}

pub(super) fn unpack(zip: &[u8], scratch: &Scratch) -> Result<Files, Error> {
    let entries = zip.windows(ENTRY_SIGNATURE.len()).filter(|bytes| *bytes == ENTRY_SIGNATURE).count();
    let index_bytes = entries * BYTES_PER_ENTRY;
    scratch.grow_to(index_bytes)?;
    let mut archive = ZipArchive::new(Cursor::new(zip)).map_err(unreadable)?;
    if archive.len() > MAX_ENTRIES {
        return Err(invalid(format!("has more than {MAX_ENTRIES} entries")));
    }
    let mut files = Files::new();
    let mut extracted = 0_u64;
    let mut compressed = 0_u64;
    for index in 0..archive.len() {
        let entry = archive.by_index(index).map_err(unreadable)?;
        let path = normalize(&entry.name().map_err(unreadable)?)?;
        let mode = entry.unix_mode().unwrap_or(0);
        let size = entry.size();
        if !matches!(mode & TYPE, 0 | REGULAR | DIRECTORY) {
            return Err(invalid(format!("has {path:?}, which is a link or a special file")));
        }
        if entry.is_dir() {
            continue;
        }
        extracted = extracted.saturating_add(size);
        if extracted > MAX_EXTRACTED_KIB * 1024 {
            return Err(invalid(format!("has more than {MAX_EXTRACTED_KIB} KiB when it is extracted")));
        }
        // Entries that share their data would multiply the work.
        compressed = compressed.saturating_add(entry.compressed_size());
        if compressed > zip.len() as u64 {
            return Err(unreadable("its entries overlap"));
        }
        scratch.grow_to(index_bytes + extracted as usize)?;
        let mut content = Vec::with_capacity(size as usize + 1);
        // One more byte shows an entry that is larger than it claims.
        let actual_size = entry.take(size + 1).read_to_end(&mut content).map_err(unreadable)?;
        if actual_size as u64 != size {
            return Err(unreadable(format_args!("{path:?} does not have its declared size")));
        }
        let file = v1::JobFile { path, content: content.into(), executable: mode & 0o111 != 0, blob: None };
        files.insert(file.path.clone(), file);
    }
    Ok(files)
}

/// Archivers on Windows may separate with backslashes.
fn normalize(name: &str) -> Result<String, Error> {
    if name.len() > MAX_PATH_BYTES || name.contains('\0') {
        return Err(invalid(format!("has a path with more than {MAX_PATH_BYTES} bytes, or with a NUL")));
    }
    let parts: Vec<_> = name.split(['/', '\\']).filter(|part| !matches!(*part, "" | ".")).collect();
    if name.starts_with(['/', '\\']) || parts.contains(&"..") {
        return Err(invalid(format!(
            "has the path {name:?}; a path must be relative, and must not contain `..`"
        )));
    }
    Ok(parts.join("/"))
}

/// Checks that no file is in the place of a directory.
pub(super) fn check_tree(files: &Files) -> Result<(), Error> {
    let parents = files.keys().flat_map(|path| path.match_indices('/').map(|(end, _)| &path[..end]));
    let conflict = parents.chain([""]).find(|parent| files.contains_key(*parent));
    conflict.map_or(Ok(()), |path| Err(invalid(format!("makes \"./{path}\" both a file and a directory"))))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use zip::CompressionMethod::{Deflated, Stored};
    use zip::write::SimpleFileOptions;

    use super::*;
    use crate::admission::Admission;

    #[test]
    fn fuzz_zip_archives() {
        let samples = [(Stored, false), (Deflated, false), (Stored, true)].map(|(method, is_large)| {
            let options = SimpleFileOptions::default().compression_method(method).large_file(is_large);
            let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
            zip.add_directory("a", options).unwrap();
            for path in ["run", "a/.b/c", r".a\b"] {
                zip.start_file(path, options).unwrap();
                zip.write_all(b"text text text").unwrap();
            }
            zip.finish().unwrap().into_inner()
        });
        let scratch = Scratch::new(Admission::from_extensions(&axum::http::Extensions::new()));
        test_fuzz::fuzz!("zip archives", samples, |bytes: &[u8]| {
            let Some(files) = unpack(bytes, &scratch).ok().filter(|files| check_tree(files).is_ok()) else {
                return false;
            };
            assert!(
                files.keys().flat_map(|path| path.split('/')).all(|name| !["", ".", ".."].contains(&name))
            );
            true
        });
    }
}
