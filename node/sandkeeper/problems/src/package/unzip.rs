//! Unpacks a zip archive, after checking its whole index.

use std::collections::HashSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use sandkeeper_cli_base::human;
use sandkeeper_system::os;
use zip::ZipArchive;

use crate::tree::{MAX_DEPTH, MAX_ENTRIES};

/// An archive may grow by this factor, within these bounds.
const MAX_RATIO: u64 = 200;
const MIN_UNPACKED_BYTES: u64 = 256 << 20;
const MAX_UNPACKED_BYTES: u64 = 16 << 30;
const MAX_LINK_BYTES: u64 = 4096;
/// The limit of a name, and of a link's target.
const MAX_LEVELS: usize = 2 * MAX_DEPTH;
const MAX_DIRECTORIES: usize = 10_000;

/// Returns how many bytes the archive may unpack to.
pub fn unpack(path: &Path, target: &Path) -> Result<u64> {
    let found = path.metadata()?;
    ensure!(found.is_file(), "it is neither a directory nor a zip archive");
    let mut archive = ZipArchive::new(BufReader::new(File::open(path)?))
        .context("it is neither a directory nor a zip archive")?;
    let limit = found.len().saturating_mul(MAX_RATIO).clamp(MIN_UNPACKED_BYTES, MAX_UNPACKED_BYTES);
    let names = check(&mut archive, found.len(), limit)?;
    os::create_private_dir(target)?;
    let mut links = Vec::new();
    for (index, name) in names.into_iter().enumerate() {
        let mut unpack = || {
            let entry = archive.by_index(index)?;
            let path = target.join(os::from_posix(name.as_bytes())?);
            if entry.is_dir() {
                return Ok(fs::create_dir_all(path)?);
            }
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            if entry.is_symlink() {
                let original = io::read_to_string(entry.take(MAX_LINK_BYTES))?;
                ensure!(
                    original.split('/').count() <= MAX_LEVELS,
                    "its target exceeds the limit of {MAX_LEVELS} levels"
                );
                links.push((original, name.clone()));
                return Ok(());
            }
            let size = entry.size();
            // Of the recorded mode, only the permission to execute is kept.
            let mode = 0o600 | (entry.unix_mode().unwrap_or(0) & 0o100);
            let mut file = File::create_new(path)?;
            os::set_mode(&file, mode)?;
            ensure!(
                io::copy(&mut entry.take(size + 1), &mut file)? == size,
                "it does not have its declared size"
            );
            Ok(())
        };
        unpack().with_context(|| format!("cannot unpack {name}"))?;
    }
    // All directories exist by now, so nothing is written through a link. Readers check where one leads.
    for (original, name) in links {
        os::symlink(original.as_bytes(), &target.join(&name))
            .with_context(|| format!("cannot unpack {name}"))?;
    }
    Ok(limit)
}

/// The error for contents above the limit that [`unpack`] returns.
pub fn too_large(name: &str, limit: u64) -> String {
    format!(
        "{name} exceeds the limit of {} for an archive of this size; if you trust it, unpack it yourself",
        human::bytes(limit)
    )
}

/// Returns the name of each entry.
fn check(archive: &mut ZipArchive<BufReader<File>>, size: u64, limit: u64) -> Result<Vec<String>> {
    ensure!(archive.len() <= MAX_ENTRIES, "it exceeds the limit of {MAX_ENTRIES} files");
    let mut names = Vec::new();
    let mut unpacked = 0_u64;
    let mut packed = 0_u64;
    let mut directories = HashSet::new();
    let hasher = RandomState::new();
    for index in 0..archive.len() {
        let entry = archive.by_index_raw(index)?;
        // Archivers on Windows may separate with backslashes.
        let name = entry.name()?.replace('\\', "/");
        let is_relative = !name.starts_with('/') && name.split('/').all(|part| part != "..");
        ensure!(is_relative, "{name} must be a relative path without `..`");
        ensure!(
            name.split('/').count() <= MAX_LEVELS,
            "{name:.200} exceeds the limit of {MAX_LEVELS} levels"
        );
        directories.extend(name.match_indices('/').map(|(end, _)| hasher.hash_one(&name[..end])));
        ensure!(
            directories.len() <= MAX_DIRECTORIES,
            "{name} exceeds the limit of {MAX_DIRECTORIES} directories"
        );
        unpacked = unpacked.saturating_add(entry.size());
        packed = packed.saturating_add(entry.compressed_size());
        ensure!(packed <= size, "{name} overlaps other entries");
        ensure!(unpacked <= limit, too_large(&name, limit));
        names.push(name);
    }
    Ok(names)
}
