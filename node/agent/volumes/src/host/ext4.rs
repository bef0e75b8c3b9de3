//! Formats, repairs and grows ext4 images that are not mounted.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::tools::{LONG_TIMEOUT, SHORT_TIMEOUT, Tools, checked};
use crate::error::MountError;

/// The features are listed so that every agent can mount and check an image, whatever the defaults of the
/// machine that formatted it.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,\
                        sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// The fields of a superblock that the manager needs.
#[derive(Debug)]
pub(super) struct Superblock {
    pub used_bytes: u64,
    /// The journal needs no replay, no deleted file was still open, and no error is recorded.
    pub is_clean: bool,
}

impl Superblock {
    /// Returns `None` if the image has no ext4 file system.
    pub(super) fn read(image: &Path) -> Result<Option<Self>> {
        let mut bytes = [0; 1024];
        let read = File::open(image).and_then(|file| file.read_exact_at(&mut bytes, 1024));
        read.with_context(|| format!("cannot read {}", image.display()))?;
        let field = |at: usize| {
            u64::from(u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]))
        };
        // The offsets are those of `struct ext4_super_block`. A volume has fewer than 2^32 blocks.
        let blocks = field(0x04);
        let free = field(0x0c);
        let overhead = field(0x248);
        let log_block_size = field(0x18);
        let magic = field(0x38) & 0xffff;
        let state = field(0x38) >> 16;
        let needs_recovery = field(0x60) & 0x4 != 0;
        let last_orphan = field(0xe8);
        Ok((magic == 0xef53).then(|| Self {
            used_bytes: blocks.saturating_sub(free + overhead) << (10 + log_block_size.min(6)),
            is_clean: state == 1 && !needs_recovery && last_orphan == 0,
        }))
    }
}

/// Whether an image has no data at all.
pub(super) fn is_blank(image: &Path) -> Result<bool> {
    let file = File::open(image).with_context(|| format!("cannot open {}", image.display()))?;
    Ok(rustix::fs::seek(file, SeekFrom::Data(0)) == Err(Errno::NXIO))
}

pub(super) fn set_len(image: &Path, size: u64) -> Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(image);
    file.and_then(|file| file.set_len(size)).with_context(|| format!("cannot resize {}", image.display()))
}

/// Runs a program that writes to an image, and fails if one of its writes has not reached the disk.
///
/// The exit code does not tell. `e2fsck` ignores a failed sync after it has replayed the journal, and marks the file
/// system clean. The replayed blocks are then only in the page cache, and a reflink of the image lacks them. Linux
/// reports such an error to every descriptor that was open at the time.
fn modify(tools: &Tools, limit: Duration, words: &[&str], image: &Path) -> Result<Output> {
    let file = File::open(image).with_context(|| format!("cannot open {}", image.display()))?;
    let output = tools.output(limit, words, &[image])?;
    file.sync_data().with_context(|| format!("{} cannot write {}", words[0], image.display()))?;
    Ok(output)
}

pub(super) fn format(tools: &Tools, image: &Path, size: u64) -> Result<()> {
    set_len(image, size)?;
    // Holes read as zeros, so the inode tables and the journal need no initialization.
    let lazy = "lazy_itable_init=1,lazy_journal_init=1";
    let words = ["mkfs.ext4", "-qF", "-b4096", "-I256", "-i8192", "-m0", "-O", FEATURES, "-E", lazy];
    checked("mkfs.ext4", &modify(tools, SHORT_TIMEOUT, &words, image)?).map(drop)
}

/// Runs `e2fsck`, and returns whether the file system is consistent afterwards.
fn check(tools: &Tools, image: &Path, options: &str) -> Result<bool> {
    let output = modify(tools, LONG_TIMEOUT, &["e2fsck", options], image)?;
    match output.status.code() {
        Some(0..=3) => Ok(true),
        Some(4..=7) => Ok(false),
        _ => checked("e2fsck", &output).map(|_| true),
    }
}

/// What `make_consistent` has done to an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// Only routine crash recovery.
    Recovered,
    /// The file system was damaged, and files may be lost.
    Repaired,
}

/// Replays the journal that a crash left, and frees the deleted files that were still open.
pub(super) fn make_consistent(tools: &Tools, image: &Path) -> Result<Change> {
    if Superblock::read(image)?.is_some_and(|superblock| superblock.is_clean) {
        return Ok(Change::None);
    }
    if check(tools, image, "-p")? {
        return Ok(Change::Recovered);
    }
    repair(tools, image).map(|()| Change::Repaired)
}

/// Makes every repair, including those that move damaged files to `lost+found`.
fn repair(tools: &Tools, image: &Path) -> Result<()> {
    tracing::warn!(image = %image.display(), "repairing a damaged file system");
    if check(tools, image, "-fy")? {
        return Ok(());
    }
    Err(MountError::Volume("the volume's file system is damaged, and e2fsck cannot repair it".to_owned())
        .into())
}

/// Grows an image in place. An interruption can damage it, so pass a clone. Returns whether it needed a repair.
pub(super) fn grow(tools: &Tools, image: &Path, size: u64) -> Result<bool> {
    let is_damaged = !check(tools, image, "-fp")?;
    if is_damaged {
        repair(tools, image)?;
    }
    set_len(image, size)?;
    // The check has just run. Without -f, resize2fs would compare its time with the clock of another machine.
    checked("resize2fs", &modify(tools, LONG_TIMEOUT, &["resize2fs", "-f"], image)?).map(|_| is_damaged)
}

#[cfg(test)]
mod tests {
    use test_disks::{FileSystem, LoopDisk};

    use super::*;
    use crate::host::Host;

    #[test]
    #[ignore = "needs root and a loop device"]
    fn a_write_error_that_a_program_ignores_is_reported() {
        let disk = LoopDisk::new(FileSystem::Ext4, 400 << 20);
        let dir = disk.path().join("volumes");
        let host = Host::new(&dir).unwrap();
        host.open().unwrap();
        let image = host.images().join("image");
        set_len(&image, 16 << 20).unwrap();
        disk.fill(0);

        let script = r#"dd if=/dev/urandom of="$0" bs=1M count=8 conv=notrunc,fsync; exit 0"#;
        let result = modify(&host.tools, SHORT_TIMEOUT, &["sh", "-c", script], &image);
        disk.empty();
        host.unlock();
        crate::clean_up(&dir).unwrap();
        let error = format!("{:#}", result.unwrap_err());
        assert!(error.contains("sh cannot write"), "{error}");
    }
}
