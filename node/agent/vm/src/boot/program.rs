//! The program disk: an EROFS image of this program, its loader, its libraries and kernel modules.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use sandkeeper_supervisor::program::Source;

use super::kernel::Kernel;
use super::{cache, module_layer, tools};
use crate::context::Context;

/// With a fixed time and id, equal programs give equal disks, which share their chunks in the object store.
const OPTIONS: [&str; 4] = ["-T0", "-U5a4d6b65-6570-4572-8000-000000000001", "--all-root", "-x-1"];

/// Returns the program disk of `program` in `cache_dir`, and creates it if necessary. That removes older ones.
pub fn program_disk(program: &Path, cache_dir: &Path) -> io::Result<PathBuf> {
    build(program, None, cache_dir)
}

/// Like [`program_disk`], with the modules of `kernel` that container engines and FUSE need.
pub fn program_disk_with_modules(program: &Path, kernel: &Kernel, cache_dir: &Path) -> io::Result<PathBuf> {
    build(program, Some(kernel), cache_dir)
}

fn build(program: &Path, kernel: Option<&Kernel>, cache_dir: &Path) -> io::Result<PathBuf> {
    let source = Source::open(program).cannot(format_args!("inspect {}", program.display()))?;
    let mut key = source.name(&cache::boot_id()?).cannot(format_args!("inspect {}", program.display()))?;
    if let Some(kernel) = kernel {
        // An update of the kernel may keep its release.
        let changed = kernel.path().metadata().cannot("inspect the kernel")?.ctime();
        key = format!("{key}-{}-{changed}", kernel.release());
    }
    cache::get_or_build(cache_dir, "program", &key, |disk| {
        let mkfs = tools::mkfs_erofs()?;
        let files = disk.with_extension("files");
        source.copy_to(&files)?;
        if let Some(kernel) = kernel {
            module_layer::write(kernel, &files).cannot("add the kernel's modules")?;
        }
        tools::run("mkfs.erofs", Command::new(mkfs).args(OPTIONS).arg(disk).arg(files))
    })
}
