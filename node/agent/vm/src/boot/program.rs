//! The program disk: an EROFS image of this program, its loader and its libraries.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use sandkeeper_supervisor::program::Source;

use super::{cache, tools};
use crate::context::Context;

/// With a fixed time and id, equal programs give equal disks, which share their chunks in the object store.
const OPTIONS: [&str; 4] = ["-T0", "-U5a4d6b65-6570-4572-8000-000000000001", "--all-root", "-x-1"];

/// Returns the program disk of `program` in `cache_dir`, and creates it if necessary. That removes older ones.
pub fn program_disk(program: &Path, cache_dir: &Path) -> io::Result<PathBuf> {
    let source = Source::open(program).cannot(format_args!("inspect {}", program.display()))?;
    let key = source.name(&cache::boot_id()?).cannot(format_args!("inspect {}", program.display()))?;
    cache::get(cache_dir, "program", &key, |disk| {
        let (mkfs, files) = (tools::mkfs_erofs()?, disk.with_extension("files"));
        source.copy_to(&files)?;
        let output =
            Command::new(mkfs).args(OPTIONS).arg(disk).arg(files).output().cannot("run mkfs.erofs")?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!(
                "mkfs.erofs failed ({}): {}",
                output.status,
                reason.trim()
            )));
        }
        Ok(())
    })
}
