//! The image directory, which needs reflinks.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use nix::mount::MntFlags;
use rustix::io::Errno;

use super::layout::{FileName, Host, commit, list, remove, split_name, sync, unnamed_file};
use super::tools::SHORT_TIMEOUT;
use super::{ext4, loops};
use crate::disk_space::Space;

fn has_reflinks(dir: &Path) -> bool {
    unnamed_file(dir).and_then(|source| rustix::fs::ioctl_ficlone(unnamed_file(dir)?, source)).is_ok()
}

impl Host {
    /// Makes the image directory available, and returns the ids of its checkpoint images.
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
        let file = self.backing_file();
        let images = self.images();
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
            self.tools.run(
                SHORT_TIMEOUT,
                &["mkfs.xfs", "-qK", "-m", "reflink=1", "-l", "size=64m"],
                &[&next],
            )?;
            commit(&next, &file)?;
        } else if fs::metadata(&file)?.len() < size {
            ext4::set_len(&file, size)?;
        }
        // "nouuid" allows a copy of the directory on the same machine. With "discard", deleting a fragmented image
        // would stall the file system for minutes, so `trim` returns the free space instead.
        loops::mount_xfs(&self.tools, &file, &images, "noatime,nodev,nosuid,nouuid")?;
        if Space::of(&images)?.total < size / 10 * 9
            && let Err(error) = self.tools.run(SHORT_TIMEOUT, &["xfs_growfs", "-d"], &[&images])
        {
            tracing::warn!("cannot grow {} to the size of its disk: {error:#}", file.display());
        }
        Ok(())
    }

    /// Deletes temporary files, and images that never got a record or have lost it. Returns the ids of the
    /// checkpoint images. No step may be running.
    pub(super) fn sweep(&self) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        for path in list(&self.images())? {
            let FileName { id, extension } = split_name(&path);
            match extension {
                "checkpoint" => ids.push(id.to_owned()),
                "img" if !self.records().join(format!("{id}.json")).try_exists()? => remove(&path)?,
                _ if extension.starts_with("tmp") => remove(&path)?,
                _ => {}
            }
        }
        Ok(ids)
    }

    pub(super) fn close(&self) -> Result<()> {
        self.sweep()?;
        if self.backing_file().try_exists()? {
            self.trim();
            loops::unmount(&self.images(), MntFlags::empty())?;
        }
        Ok(())
    }
}
