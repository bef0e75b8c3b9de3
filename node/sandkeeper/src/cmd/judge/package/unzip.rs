//! Unpacks a zip archive, after checking its whole index.

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::{OpenOptionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use zip::ZipArchive;

use crate::cmd::judge::tree::MAX_ENTRIES;
use crate::human;

/// An archive may grow by this factor, within these bounds.
const MAX_RATIO: u64 = 200;
const UNPACKED_BYTES: (u64, u64) = (256 << 20, 16 << 30);
const MAX_LINK_BYTES: u64 = 4096;

pub fn unpack(path: &Path, target: &Path) -> Result<()> {
    let found = path.metadata()?;
    ensure!(found.is_file(), "it is neither a directory nor a zip archive");
    let mut archive = ZipArchive::new(BufReader::new(File::open(path)?))
        .context("it is neither a directory nor a zip archive")?;
    let mut links = Vec::new();
    for (index, name) in check(&mut archive, found.len())?.into_iter().enumerate() {
        let mut unpack = || {
            let (entry, path) = (archive.by_index(index)?, target.join(&name));
            if entry.is_dir() {
                return Ok(fs::create_dir_all(path)?);
            }
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            if entry.is_symlink() {
                links.push((io::read_to_string(entry.take(MAX_LINK_BYTES))?, name.clone()));
                return Ok(());
            }
            let (size, mode) = (entry.size(), 0o600 | (entry.unix_mode().unwrap_or(0) & 0o100));
            let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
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
        symlink(original, target.join(&name)).with_context(|| format!("cannot unpack {name}"))?;
    }
    Ok(())
}

/// Returns the name of each entry.
fn check(archive: &mut ZipArchive<BufReader<File>>, size: u64) -> Result<Vec<String>> {
    ensure!(archive.len() <= MAX_ENTRIES, "it exceeds the limit of {MAX_ENTRIES} files");
    let limit = size.saturating_mul(MAX_RATIO).clamp(UNPACKED_BYTES.0, UNPACKED_BYTES.1);
    let (mut names, mut unpacked, mut packed) = (Vec::new(), 0_u64, 0_u64);
    for index in 0..archive.len() {
        let entry = archive.by_index_raw(index)?;
        // Archivers on Windows may separate with backslashes.
        let name = entry.name()?.replace('\\', "/");
        let is_relative = !name.starts_with('/') && name.split('/').all(|part| part != "..");
        ensure!(is_relative, "{name} must be a relative path without `..`");
        // Each part of a name may become a directory.
        let directories = name.split('/').count().saturating_sub(8) as u64;
        unpacked = unpacked.saturating_add(entry.size()).saturating_add(directories << 12);
        packed = packed.saturating_add(entry.compressed_size());
        ensure!(packed <= size, "{name} overlaps other entries");
        ensure!(
            unpacked <= limit,
            "{name} exceeds the limit of {} for an archive of this size; if you trust it, unpack it yourself",
            human::bytes(limit)
        );
        names.push(name);
    }
    Ok(names)
}
