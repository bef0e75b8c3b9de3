//! Lets a sandbox start from a full disk, so that its user can delete files. Containers and virtual machines share this.
//!
//! overlayfs creates files in its work directory during every mount. Without free inodes the mount fails, and without
//! free blocks it becomes read-only. The start therefore borrows both, and returns them before the workload runs:
//!
//! - inodes from empty files beside the writable layer, which the sandbox cannot reach;
//! - blocks from those that ext4 reserves for its own metadata.
//!
//! A disk's contents are untrusted, so no symbolic link is followed. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, statvfs};

/// The inodes in reserve. Beyond the mount's own, they are for mount points and the working directory.
const RESERVED_INODES: u64 = 8;
/// The inodes that overlayfs needs at once: two temporary files and a whiteout.
const MOUNT_INODES: u64 = 3;
/// A disk with fewer free blocks borrows those of ext4.
const LOW_BLOCKS: u64 = 64;
/// The files in `/etc` that every start provides, the least important first.
const PROVIDED_FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// The reserve of a disk, while a start may use it.
#[derive(Debug)]
#[must_use]
pub struct DiskReserve {
    dir: PathBuf,
    /// `None`: no blocks were borrowed.
    blocks: Option<BorrowedBlocks>,
}

/// ext4's setting `reserved_clusters`, while it is lowered to 0.
#[derive(Debug)]
struct BorrowedBlocks {
    setting: File,
    original_value: Vec<u8>,
}

impl DiskReserve {
    /// Frees the reserve of a disk that is nearly full. `dir` contains the writable layer `upper`, which must not be
    /// mounted yet.
    ///
    /// # Errors
    /// If the disk still has too few inodes for the mount.
    pub fn release(dir: &Path) -> io::Result<Self> {
        let has_inodes = |count| statvfs(dir).map(|usage| usage.f_ffree >= count);
        if !has_inodes(RESERVED_INODES)? {
            for path in reserve_files(dir) {
                // A new disk has no reserve yet.
                let _ = fs::remove_file(path);
            }
        }
        // A disk that was filled before it had a reserve gives up files that the next start can write again.
        for path in provided_files(&dir.join("upper/etc")) {
            if !has_inodes(MOUNT_INODES)? {
                let _ = fs::remove_file(path);
            }
        }
        if !has_inodes(MOUNT_INODES)? {
            let reason = "it has no free inodes; add at least 128 MiB with `sandkeeper volume resize`";
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }
        // Most mounts of a full disk succeed without these blocks, so a read-only sysfs is not an error.
        let blocks = if statvfs(dir)?.f_bavail < LOW_BLOCKS { borrow_blocks(dir).ok() } else { None };
        Ok(Self { dir: dir.to_owned(), blocks })
    }

    /// Takes back as much of the reserve as is free, or creates it on a new disk.
    pub fn restore(self) {
        for path in reserve_files(&self.dir) {
            let _ = File::create_new(path);
        }
    }
}

/// A start that fails must return the blocks too. The next attempt would otherwise mistake the lowered setting for the
/// original.
impl Drop for DiskReserve {
    fn drop(&mut self) {
        if let Some(BorrowedBlocks { setting, original_value }) = &self.blocks {
            let _ = setting.write_at(original_value, 0);
        }
    }
}

fn reserve_files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..RESERVED_INODES).map(move |index| dir.join(format!(".reserve-{index}")))
}

/// The files in `etc` that a start writes again: [`PROVIDED_FILES`], and `mtab` if it is the usual link.
fn provided_files(etc: &Path) -> Vec<PathBuf> {
    if !fs::symlink_metadata(etc).is_ok_and(|found| found.is_dir()) {
        return Vec::new();
    }
    let mtab = Some(etc.join("mtab"))
        .filter(|path| fs::read_link(path).is_ok_and(|target| target == Path::new("/proc/mounts")));
    mtab.into_iter().chain(PROVIDED_FILES.map(|name| etc.join(name))).collect()
}

/// Lets files use the blocks that ext4 reserves. The setting lasts until the file system is unmounted.
fn borrow_blocks(dir: &Path) -> io::Result<BorrowedBlocks> {
    let device = fs::metadata(dir)?.dev();
    let device = fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device)))?;
    let name = device.file_name().ok_or(ErrorKind::NotFound)?;
    let path = Path::new("/sys/fs/ext4").join(name).join("reserved_clusters");
    let original_value = fs::read(&path)?;
    let setting = File::options().write(true).open(&path)?;
    setting.write_at(b"0", 0)?;
    Ok(BorrowedBlocks { setting, original_value })
}
