//! The steps for a *marked* copy: one whose record has `vm_written`, because its image is the disk of a virtual
//! machine. They treat the image as opaque bytes.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use sandkeeper_system::unix_time;

use super::layout::{Host, reflink, sync};
use super::{ext4, loops};
use crate::error::MountError;
use crate::record::Record;
use crate::step::{Capture, Mounted, Outcome, Snapshot};

/// The bytes that an image takes on the disk. They stand in for the usage of its file system.
pub(super) fn allocated_bytes(image: &Path) -> Result<u64> {
    let found = fs::metadata(image).with_context(|| format!("cannot examine {}", image.display()))?;
    Ok(found.len().min(found.blocks() * 512))
}

impl Host {
    /// Stores the mark, and extends the image. The guest grows the file system.
    pub(super) fn attach_raw(&self, record: &Record) -> Result<Outcome> {
        let image = self.image(record.copy_id);
        if !image.try_exists()? {
            bail!(MountError::Volume(format!(
                "the image {} of volume {} is missing",
                image.display(),
                record.name
            )));
        }
        ensure!(
            !loops::is_attached(&image)?,
            "volume {} is still mounted on the agent's machine",
            record.name
        );
        self.save(&Record { matches: None, ..record.clone() })?;
        if fs::metadata(&image)?.len() < record.size_bytes {
            ext4::set_len(&image, record.size_bytes)?;
        }
        Ok(Outcome::Mounted {
            mounted: Mounted { path: image, is_new: false },
            clean_at: None,
            repaired: false,
        })
    }

    /// Fails while a process holds a lock on the image, as QEMU does.
    pub(super) fn detach_raw(&self, record: &Record) -> Result<()> {
        let image = self.image(record.copy_id);
        // A missing or unreadable image is reported by the step that needs it.
        let Ok(file) = File::options().write(true).open(&image) else { return Ok(()) };
        match rustix::fs::fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::AGAIN | Errno::ACCESS) => {
                bail!("a virtual machine still uses volume {}; the agent waits for it to exit", record.name)
            }
            _ => sync(&image),
        }
    }

    /// A reflink excludes writes while it is made, so it has what the disk would have after a power failure. The
    /// upload finds out whether it differs from the head.
    pub(super) fn capture_raw(&self, capture: &Capture) -> Result<Outcome> {
        let image = self.image(capture.record.copy_id);
        let file = self.temp_file();
        let began = Instant::now();
        let mut time = SystemTime::now();
        if capture.purpose.offer.is_none() {
            time = fs::metadata(&image).and_then(|found| found.modified()).unwrap_or(time);
        }
        reflink(&image, file.path())?;
        Ok(Outcome::Captured(Snapshot {
            frozen: began.elapsed(),
            time: unix_time::to_nanos(time),
            used_bytes: allocated_bytes(file.path())?,
            clean_at: None,
            repaired: capture.record.repaired,
            file,
            is_parent: false,
        }))
    }
}
