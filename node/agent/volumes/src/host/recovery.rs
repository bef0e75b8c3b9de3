//! Cleans up after an agent that has exited or was killed.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, Result};
use nix::mount::MntFlags;

use super::layout::{Host, list, remove, split_name};
use super::tools::Locked;
use super::{freeze, loops};
use crate::record::Record;

/// How long a clean-up waits for the programs that a killed agent left running.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// What the previous run has left.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub copies: Vec<RecoveredCopy>,
    /// The ids of the checkpoint images, if the image directory is open.
    pub images: Option<Vec<String>>,
}

#[derive(Debug)]
pub(crate) struct RecoveredCopy {
    pub record: Record,
    /// For a marked copy, this means that a virtual machine may have its image.
    pub is_mounted: bool,
}

impl Host {
    /// Can be repeated after a failure.
    pub(crate) fn recover(&self) -> Result<Recovered> {
        if let Some(kernel) = self.kernel.as_deref() {
            let with_mount = |record: Record| {
                let is_mounted = kernel.writes(&self.image(record.copy_id)).is_some();
                RecoveredCopy { record, is_mounted }
            };
            let copies = self.read_records()?.into_iter().map(with_mount).collect();
            let images = self.images().try_exists()?.then(|| self.open_modelled()).transpose()?;
            return Ok(Recovered { copies, images });
        }
        // The directory can be hidden only from sandboxes that start after it exists.
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.with_context(|| format!("cannot create {}", self.dir.display()))?;
        if list(&self.dir)?.is_empty() {
            return Ok(Recovered::default());
        }
        self.lock()?;
        remove(&self.backing_file().with_extension("tmp"))?;
        let records = self.read_records()?;
        let attached = loops::backing_files()?;
        let is_attached = |record: &Record| {
            attached.iter().any(|file| file.file_name() == self.image(record.copy_id).file_name())
        };
        for at in list(&self.mounts())? {
            if loops::is_mounted(&at)? {
                freeze::thaw(&self.tools, &at)?;
            } else if let Err(error) = loops::unmount(&at, MntFlags::empty()) {
                tracing::warn!("{error:#}");
            }
        }

        // An agent that cannot open its images still runs sandboxes without volumes, and tries again later.
        let was_open = !matches!(self.images().try_exists(), Ok(false)) || records.iter().any(is_attached);
        let opened = was_open.then(|| self.open()).transpose();
        let images = opened.inspect_err(|error| tracing::error!("cannot open the volume images: {error:#}"));

        let mut copies = Vec::new();
        for record in records {
            if record.vm_written {
                // Only the runtime knows whether a virtual machine still has the image.
                let may_be_in_use = was_open && record.matches.is_none();
                copies.push(RecoveredCopy { record, is_mounted: may_be_in_use });
                continue;
            }
            // The file system can be alive without a mount here, for example in a sandbox's mount namespace.
            let at = self.mount_point(record.copy_id);
            if is_attached(&record) && record.matches.is_none() && !loops::is_mounted(&at)? {
                match self.mount_image(&record) {
                    Ok(()) => freeze::thaw(&self.tools, &at)?,
                    Err(error) => {
                        tracing::warn!(volume = record.name, "cannot mount the volume again: {error:#}")
                    }
                }
            }
            copies.push(RecoveredCopy { record, is_mounted: loops::is_mounted(&at)? });
        }
        Ok(Recovered { copies, images: images.ok().flatten() })
    }

    /// A record that cannot be decoded is skipped. It stays on the disk, and so does its image.
    fn read_records(&self) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for path in list(&self.records())? {
            match split_name(&path).extension {
                "tmp" => remove(&path)?,
                "json" => {
                    let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
                    match Record::decode(&bytes) {
                        Ok(record) => records.push(record),
                        Err(error) => {
                            tracing::error!("ignoring the volume copy {}: {error:#}", path.display())
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(records)
    }

    fn unmount_all(&self) -> Result<()> {
        if list(&self.dir)?.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + CLEAN_UP_TIMEOUT;
        while let Err(error) = self.lock() {
            if !error.is::<Locked>() || Instant::now() >= deadline {
                return Err(error);
            }
        }
        for at in list(&self.mounts())? {
            if loops::is_mounted(&at)? {
                freeze::thaw(&self.tools, &at)?;
            }
            loops::unmount(&at, MntFlags::MNT_DETACH)?;
        }
        if self.backing_file().try_exists()? {
            loops::unmount(&self.images(), MntFlags::MNT_DETACH)?;
        }
        Ok(())
    }
}

/// Thaws and unmounts everything in the volume directory of an agent that is not running. The data is kept. The
/// call blocks, and does nothing if the directory is missing or empty.
pub fn clean_up(dir: &Path) -> io::Result<()> {
    Host::new(dir)?.unmount_all().map_err(|error| io::Error::other(format!("{error:#}")))
}
