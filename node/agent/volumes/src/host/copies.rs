//! The steps that work on the image of a copy. Those for the disk of a virtual machine are in `raw`.
//!
//! Their order of writes keeps two invariants across a crash. An image exists, complete, before its record does.
//! A record names a checkpoint in `matches` only while the image has exactly that data.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use nix::mount::MntFlags;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_system::unix_time;
use uuid::Uuid;

use super::ext4::{self, Change, Superblock};
use super::layout::{Host, commit, reflink, remove, sync, unnamed_file};
use super::tools::{LONG_TIMEOUT, SHORT_TIMEOUT};
use super::{freeze, loops, lost_files, raw};
use crate::disk_space::{Shortfall, Space};
use crate::error::MountError;
use crate::record::Record;
use crate::step::{Capture, ImageRename, Mounted, Outcome, Snapshot, Source, Step};

/// How long the kernel gets to release the loop device after an unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl Host {
    /// Executes a step that does not involve the store.
    pub(crate) fn execute(&self, step: &Step) -> Result<Outcome> {
        if let Some(result) = self.kernel.as_deref().and_then(|kernel| self.execute_modelled(kernel, step)) {
            return result;
        }
        match step {
            Step::Open => return self.open().map(Outcome::Opened),
            Step::Measure(mounted) => return self.measure(mounted),
            Step::Create(record, source) => return self.create(record, source),
            Step::Mount(record) if record.vm_written => return self.attach_raw(record),
            Step::Mount(record) => return self.mount(record),
            Step::Capture(capture) if capture.record.vm_written => return self.capture_raw(capture),
            Step::Capture(capture) => return self.capture(capture),
            Step::Prepare(id) => {
                let clone = self.temp_file();
                self.reflink(&self.checkpoint_image(id), clone.path())?;
                sync(clone.path())?;
                return Ok(Outcome::Prepared(clone));
            }
            Step::Close => self.close()?,
            Step::Unmount(record) if record.vm_written => self.detach_raw(record)?,
            Step::Unmount(record) => self.unmount(record)?,
            Step::Save(record) => self.save(record)?,
            Step::Remove(record) => {
                self.remove_overflow(record.copy_id)?;
                // The record goes before the image, so that no record is left without one.
                self.remove_record(record.copy_id)?;
                self.remove_image(&self.image(record.copy_id))?;
            }
            Step::Evict(id) => self.remove_image(&self.checkpoint_image(id))?,
            Step::Rename(images) => {
                for ImageRename { digest, id } in images {
                    let old = self.checkpoint_image(digest);
                    fs::rename(&old, self.checkpoint_image(id))
                        .with_context(|| format!("cannot rename {}", old.display()))?;
                }
            }
            Step::Upload(_) | Step::Download(_) | Step::Verify(_) | Step::Repair(_) => {
                bail!("the step needs the store")
            }
        }
        Ok(Outcome::Done)
    }

    fn remove_image(&self, image: &Path) -> Result<()> {
        remove(image)?;
        self.ledger.lock().has_removed = true;
        Ok(())
    }

    fn remove_record(&self, copy_id: Uuid) -> Result<()> {
        remove(&self.record(copy_id))?;
        sync(&self.records())
    }

    fn measure(&self, mounted: &[Uuid]) -> Result<Outcome> {
        if self.has_failed() {
            tracing::error!(
                "the file system on {} has shut down; it is mounted again once no sandbox uses a volume",
                self.images().display()
            );
            return Ok(Outcome::StorageFailed);
        }
        let used_bytes = |id: Uuid| match Space::of(&self.data(id)) {
            Ok(space) => Some(space.used),
            // A marked copy has no mount.
            Err(_) => raw::allocated_bytes(&self.image(id)).ok(),
        };
        let used = mounted.iter().filter_map(|id| Some((*id, used_bytes(*id)?)));
        let shortfall = Shortfall::new(self.space()?);
        let used = used.collect();
        let failed = mounted.iter().copied().filter(|id| self.has_stopped(*id)).collect();
        Ok(Outcome::Measured { shortfall, used, failed })
    }

    fn create(&self, record: &Record, source: &Source) -> Result<Outcome> {
        let temp = self.temp_file();
        let image = match source {
            Source::Copy(id) => {
                self.remove_record(*id)?;
                self.image(*id)
            }
            Source::Clone(clone) => clone.path().to_owned(),
            Source::Image(id) => {
                self.ensure_space(0)?;
                self.reflink(&self.checkpoint_image(id), temp.path())?;
                temp.path().to_owned()
            }
            Source::Empty => {
                self.ensure_space(0)?;
                ext4::set_len(temp.path(), record.size_bytes)?;
                temp.path().to_owned()
            }
        };
        let is_blank = ext4::is_blank(&image)?;
        match &self.kernel {
            _ if !is_blank => {}
            Some(kernel) => kernel.format(&image)?,
            None => ext4::format(&self.tools, &image, record.size_bytes)?,
        }
        commit(&image, &self.image(record.copy_id))?;
        Ok(if is_blank { Outcome::Formatted } else { Outcome::Done })
    }

    fn mount(&self, record: &Record) -> Result<Outcome> {
        let image = self.image(record.copy_id);
        let data = self.data(record.copy_id);
        if !image.try_exists()? || Superblock::read(&image)?.is_none() {
            let name = &record.name;
            let image = image.display();
            bail!(MountError::Volume(format!(
                "the image {image} of volume {name} is missing or has no file system"
            )));
        }
        // The image can change from here on, so the stored record must stop naming a checkpoint first.
        self.save(&Record { matches: None, ..record.clone() })?;
        let is_too_small = fs::metadata(&image)?.len() < record.size_bytes;
        let mut repaired = false;
        if is_too_small {
            self.ensure_released(record)?;
            // An interruption can damage the image that grows, so a clone grows, and then replaces it.
            let grown = self.temp_file();
            reflink(&image, grown.path())?;
            repaired = ext4::grow(&self.tools, grown.path(), record.size_bytes)?;
            if repaired {
                self.save_repaired(record)?;
            }
            commit(grown.path(), &image)?;
        }
        let was_mounted = loops::is_mounted(&self.mount_point(record.copy_id))?;
        self.mount_image(record)?;
        if !was_mounted {
            self.note_errors(record.copy_id);
        }
        let prepare = || {
            if !data.try_exists()? {
                fs::create_dir(&data)?;
                fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
            }
            ensure!(fs::symlink_metadata(&data)?.is_dir(), "it is not a directory");
            self.absorb_overflow(record.copy_id)?;
            let is_new = fs::read_dir(&data)?.next().is_none();
            let has_moved = if was_mounted {
                false
            } else {
                lost_files::expose(&self.mount_point(record.copy_id), &data, record)
            };
            let is_unchanged = record.matches.is_some() && !is_too_small && !has_moved;
            let clean_at = if is_unchanged { self.baseline(record.copy_id)? } else { None };
            Ok(Outcome::Mounted { mounted: Mounted { path: data.clone(), is_new }, clean_at, repaired })
        };
        let prepared = prepare().with_context(|| format!("cannot prepare {}", data.display()));
        if prepared.is_err() && !was_mounted {
            loops::unmount(&self.mount_point(record.copy_id), MntFlags::MNT_DETACH)?;
        }
        prepared
    }

    /// Records a repair before its result replaces the image, so that a restart cannot hide it.
    fn save_repaired(&self, record: &Record) -> Result<()> {
        self.save(&Record { matches: None, repaired: true, ..record.clone() })
    }

    /// The write counter of a copy that was just mounted.
    fn baseline(&self, copy_id: Uuid) -> Result<Option<u64>> {
        // The first open of a file makes ext4 store the mount point in its superblock. That must not count as a
        // change. If the volume is too full for this file, it only gets one needless checkpoint.
        drop(unnamed_file(&self.mount_point(copy_id)));
        loops::sync_and_count(&self.data(copy_id))
    }

    /// Without `noatime` and `noinit_itable`, reads and the kernel's background work would count as changes.
    pub(super) fn mount_image(&self, record: &Record) -> Result<()> {
        ensure!(
            !record.vm_written,
            "a virtual machine has used volume {}, so the host must not mount it",
            record.name
        );
        let setuid = if record.allows_setuid { "suid" } else { "nosuid" };
        let options = format!("discard,noatime,noinit_itable,errors=remount-ro,nodev,{setuid}");
        loops::mount_ext4(
            &self.tools,
            &self.image(record.copy_id),
            &self.mount_point(record.copy_id),
            &options,
        )
    }

    /// Fails, and leaves the copy mounted, if anything on the machine still uses its file system.
    fn unmount(&self, record: &Record) -> Result<()> {
        if record.is_machine
            && let Err(error) = self.discard_free_blocks(record.copy_id)
        {
            tracing::warn!(volume = record.name, "the checkpoint may include deleted files: {error:#}");
        }
        loops::unmount(&self.mount_point(record.copy_id), MntFlags::empty())?;
        self.ledger.lock().errors_at_mount.remove(&record.copy_id);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while let Err(error) = self.ensure_released(record) {
            if Instant::now() >= deadline {
                // Checkpoints can continue only through a mount, which they need for the freeze.
                self.mount_image(record)?;
                return Err(error);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// The mount option `discard` works in the background, and an unmount drops what it has not done yet.
    fn discard_free_blocks(&self, copy_id: Uuid) -> Result<()> {
        let data = self.data(copy_id);
        // Blocks are free only once the journal has committed. This also fails if the copy is not mounted.
        loops::sync_and_count(&data)?;
        self.tools.run(SHORT_TIMEOUT, &["fstrim"], &[&data]).map(drop)
    }

    fn ensure_released(&self, record: &Record) -> Result<()> {
        ensure!(
            !loops::is_attached(&self.image(record.copy_id))?,
            "a process on the agent's machine still uses volume {}; the agent waits for it to exit",
            record.name
        );
        Ok(())
    }

    fn capture(&self, capture: &Capture) -> Result<Outcome> {
        let copy_id = capture.record.copy_id;
        let image = self.image(copy_id);
        let data = self.data(copy_id);
        let mut snapshot =
            Snapshot { file: self.temp_file(), repaired: capture.record.repaired, ..Snapshot::default() };
        let clone = snapshot.file.path();
        let mut time = SystemTime::now();
        if !capture.mounted {
            if self.has_overflow(copy_id) {
                self.mount(&capture.record)?;
            }
            // An earlier attempt may have failed to unmount it.
            if capture.record.is_machine && loops::is_mounted(&self.mount_point(copy_id))? {
                self.unmount(&capture.record)?;
            }
            self.ensure_released(&capture.record)?;
            if capture.purpose.offer.is_none() {
                time = fs::metadata(&image).and_then(|found| found.modified()).unwrap_or(time);
            }
            reflink(&image, clone)?;
            // The copy must equal its checkpoint, so it gets the same repairs.
            let change = ext4::make_consistent(&self.tools, clone)?;
            if change == Change::Repaired {
                self.save_repaired(&capture.record)?;
                snapshot.repaired = true;
            }
            if change != Change::None {
                let repaired = self.temp_file();
                reflink(clone, repaired.path())?;
                commit(repaired.path(), &image)?;
            }
        } else if planted(Bug::CheckpointWithoutFreeze) {
            self.tools.run(LONG_TIMEOUT, &["cp", "--reflink=never", "--sparse=always"], &[&image, clone])?;
        } else {
            // The sync also leaves little for the freeze to write.
            let counter = loops::sync_and_count(&data)?;
            if counter.is_some() && counter == capture.clean_at {
                return Ok(Outcome::Unchanged);
            }
            freeze::prepare(&self.tools, &image, clone)?;
            let began = Instant::now();
            time = SystemTime::now();
            snapshot.clean_at = freeze::clone_frozen(&self.tools, &data, &image, clone)?;
            snapshot.frozen = began.elapsed();
            snapshot.repaired |= ext4::make_consistent(&self.tools, clone)? == Change::Repaired;
        }
        snapshot.time = unix_time::to_nanos(time);
        snapshot.used_bytes = Superblock::read(clone)?.map_or(0, |superblock| superblock.used_bytes);
        Ok(Outcome::Captured(snapshot))
    }
}
