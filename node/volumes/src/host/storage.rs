//! The image directory, which needs reflinks, and the disk space below it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nix::mount::MntFlags;
use rustix::io::Errno;

use super::layout::{Host, commit, list, remove, split_name, sync, unnamed_file};
use super::tools::SHORT;
use super::{ext4, loops};

/// A volume can take three times its size: its image, its last checkpoint and a snapshot that is being uploaded.
/// With a quarter of the disk as the capacity, that leaves a quarter for everything else.
const CAPACITY_DIVISOR: u64 = 4;
/// Caches are evicted while less than a tenth of the disk, and less than this, is free.
const MAX_RESERVE: u64 = 10 << 30;
/// No volume is created or downloaded if that would leave less than this free.
const MIN_FREE: u64 = 64 << 20;

/// The size of a file system and its free space, in bytes.
pub(super) struct Space {
    pub total: u64,
    pub free: u64,
    pub used: u64,
}

impl Space {
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let found = rustix::fs::statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        let used = bytes(found.f_blocks.saturating_sub(found.f_bfree));
        Ok(Self { total: bytes(found.f_blocks), free: bytes(found.f_bavail), used })
    }

    /// The bytes that the file system lacks to have its reserve free.
    pub(super) fn shortfall(&self) -> u64 {
        (self.total / 10).min(MAX_RESERVE).saturating_sub(self.free)
    }
}

/// The capacity for volumes in `dir` if none is configured: a quarter of its file system, in whole MiB. The
/// directory need not exist.
pub fn default_capacity(dir: &Path) -> io::Result<u64> {
    for ancestor in std::path::absolute(dir)?.ancestors() {
        match Space::of(ancestor) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            space => return Ok((space?.total / CAPACITY_DIVISOR) >> 20 << 20),
        }
    }
    Err(ErrorKind::NotFound.into())
}

fn has_reflinks(dir: &Path) -> bool {
    unnamed_file(dir).and_then(|source| rustix::fs::ioctl_ficlone(unnamed_file(dir)?, source)).is_ok()
}

impl Host {
    /// Makes the image directory available, and returns the digests of its checkpoint images.
    pub(super) fn open(&self) -> Result<Vec<String>> {
        self.lock()?;
        let images = self.images();
        if self.backing_file().try_exists()? || list(&images)?.is_empty() && !has_reflinks(&self.dir) {
            self.mount_xfs()?;
        } else {
            fs::create_dir_all(&images).with_context(|| format!("cannot create {}", images.display()))?;
        }
        self.dir.ancestors().take(2).try_for_each(sync)?;
        self.sweep()
    }

    /// Whether XFS has shut down after a write error. It then fails every call until it is mounted again.
    pub(super) fn has_failed(&self) -> bool {
        fs::metadata(self.images()).is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::IO))
    }

    fn mount_xfs(&self) -> Result<()> {
        let (file, images) = (self.backing_file(), self.images());
        if self.has_failed() {
            loops::unmount(&images, MntFlags::empty()).context(
                "the file system for volume images has shut down; free some disk space, and stop the agent's \
                 sandboxes that have volumes",
            )?;
        }
        if loops::is_mounted(&images)? {
            return Ok(());
        }
        // The file is sparse and as large as the disk, so it is never the limit. ext4 allows files below 16 TiB.
        let size = Space::of(&self.dir)?.total.clamp(1 << 30, 15 << 40) >> 20 << 20;
        if !file.try_exists()? {
            let next = file.with_extension("tmp");
            remove(&next)?;
            self.ensure_space(64 << 20)?;
            ext4::set_len(&next, size)?;
            self.tools.run(SHORT, &["mkfs.xfs", "-qK", "-m", "reflink=1", "-l", "size=64m"], &[&next])?;
            commit(&next, &file)?;
        } else if fs::metadata(&file)?.len() < size {
            ext4::set_len(&file, size)?;
        }
        // "nouuid" allows a copy of the directory on the same machine.
        loops::mount(&self.tools, &file, &images, "xfs", "discard,noatime,nodev,nosuid,nouuid")?;
        if Space::of(&images)?.total < size / 10 * 9
            && let Err(error) = self.tools.run(SHORT, &["xfs_growfs", "-d"], &[&images])
        {
            tracing::warn!("cannot grow {} to the size of its disk: {error:#}", file.display());
        }
        Ok(())
    }

    /// Deletes temporary files, and images that never got a record or have lost it. Returns the digests of the
    /// checkpoint images. No step may be running.
    fn sweep(&self) -> Result<Vec<String>> {
        let mut digests = Vec::new();
        for path in list(&self.images())? {
            match split_name(&path) {
                (digest, "checkpoint") => digests.push(digest.to_owned()),
                (id, "img") if !self.records().join(format!("{id}.json")).try_exists()? => remove(&path)?,
                (_, extension) if extension.starts_with("tmp") => remove(&path)?,
                _ => {}
            }
        }
        Ok(digests)
    }

    pub(super) fn close(&self) -> Result<()> {
        self.sweep()?;
        if self.backing_file().try_exists()? {
            loops::unmount(&self.images(), MntFlags::empty())?;
        }
        Ok(())
    }

    /// Fails unless the disk has room for `bytes` more.
    pub(crate) fn ensure_space(&self, bytes: u64) -> Result<()> {
        let (free, needed) = (Space::of(&self.dir)?.free, bytes.saturating_add(MIN_FREE));
        ensure!(
            free >= needed,
            "the disk of {} has {} MiB free, and the volume needs {} MiB; free some space",
            self.dir.display(),
            free >> 20,
            needed >> 20
        );
        Ok(())
    }
}
