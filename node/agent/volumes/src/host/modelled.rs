//! The steps that need mounts, on a simulator's model of the kernel. They write records and images in the same order as
//! `copies`, and a sandbox writes to the image itself.

use std::fs;

use anyhow::{Context, Result, bail};
use sandkeeper_system::unix_time;

use super::ext4;
use super::kernel::Kernel;
use super::layout::Host;
use crate::disk_space::Shortfall;
use crate::error::MountError;
use crate::record::Record;
use crate::step::{Capture, Mounted, Outcome, Snapshot, Step};

impl Host {
    /// `None` if the step needs no model.
    pub(super) fn execute_modelled(&self, kernel: &dyn Kernel, step: &Step) -> Option<Result<Outcome>> {
        Some(match step {
            Step::Open => self.open_modelled().map(Outcome::Opened),
            Step::Measure(_) => {
                let shortfall = Shortfall::new(kernel.space());
                Ok(Outcome::Measured { shortfall, used: Vec::new(), failed: Vec::new() })
            }
            Step::Mount(record) => self.mount_modelled(kernel, record),
            Step::Unmount(record) => {
                kernel.unmount(&self.image(record.copy_id)).map(|()| Outcome::Done).context("cannot unmount")
            }
            Step::Capture(capture) => self.capture_modelled(kernel, capture),
            _ => return None,
        })
    }

    pub(super) fn open_modelled(&self) -> Result<Vec<String>> {
        [self.records(), self.images()].iter().try_for_each(fs::create_dir_all)?;
        self.sweep()
    }

    fn mount_modelled(&self, kernel: &dyn Kernel, record: &Record) -> Result<Outcome> {
        let image = self.image(record.copy_id);
        if !image.try_exists()? {
            bail!(MountError::Volume(format!("the image of volume {} is missing", record.name)));
        }
        self.save(&Record { matches: None, ..record.clone() })?;
        let is_too_small = fs::metadata(&image)?.len() < record.size_bytes;
        if is_too_small {
            ext4::set_len(&image, record.size_bytes)?;
        }
        kernel.mount(&image).context("cannot mount")?;
        let clean_at = kernel.writes(&image).filter(|_| record.matches.is_some() && !is_too_small);
        Ok(Outcome::Mounted { mounted: Mounted { path: image, is_new: false }, clean_at, repaired: false })
    }

    fn capture_modelled(&self, kernel: &dyn Kernel, capture: &Capture) -> Result<Outcome> {
        let image = self.image(capture.record.copy_id);
        let writes = kernel.writes(&image);
        if !capture.mounted && writes.is_some() {
            bail!("volume {} is still mounted", capture.record.name);
        }
        if writes.is_some() && writes == capture.clean_at {
            return Ok(Outcome::Unchanged);
        }
        let file = self.temp_file();
        self.reflink(&image, file.path())?;
        let time = unix_time::now_nanos();
        Ok(Outcome::Captured(Snapshot { file, time, clean_at: writes, ..Snapshot::default() }))
    }
}
