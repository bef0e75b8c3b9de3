//! Finds and removes the mounts, loop devices and frozen file systems under a test's directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, umount2};

/// A mount in this process's mount namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The device, or the name of a file system without one.
    pub source: PathBuf,
    /// The mount point.
    pub target: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
}

/// A loop device that is attached to a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopDevice {
    /// The device, such as `/dev/loop3`.
    pub device: PathBuf,
    /// Its backing file. The kernel appends ` (deleted)` if the file was removed.
    pub file: PathBuf,
}

/// The mounts and loop devices under a directory. A mount in another namespace shows as its loop device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    /// Mounts, in the order in which they were made.
    pub mounts: Vec<Mount>,
    /// Loop devices whose backing files are under the directory.
    pub loop_devices: Vec<LoopDevice>,
}

impl Leftovers {
    /// Lists what is under `directory`, and changes nothing.
    pub fn under(directory: &Path) -> Self {
        // The kernel reports paths without symbolic links.
        let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
        Self {
            mounts: mounts().into_iter().filter(|mount| mount.target.starts_with(&directory)).collect(),
            loop_devices: loop_devices().filter(|found| found.file.starts_with(&directory)).collect(),
        }
    }

    /// Omits one XFS mount and its loop device. An agent keeps its volume images in such a file system.
    pub fn without_image_pool(mut self) -> Self {
        if let Some(index) = self.mounts.iter().position(|mount| mount.kind == "xfs") {
            let pool = self.mounts.remove(index);
            self.loop_devices.retain(|found| found.device != pool.source);
        }
        self
    }

    /// Whether there is no mount and no loop device.
    pub fn is_empty(&self) -> bool {
        self.mounts.is_empty() && self.loop_devices.is_empty()
    }

    /// Thaws the file systems on loop devices, and returns the devices of those that were frozen.
    pub fn thaw(&self) -> Vec<PathBuf> {
        let on_loop =
            self.mounts.iter().filter(|mount| mount.source.to_string_lossy().starts_with("/dev/loop"));
        let mounted = on_loop.filter(|mount| thaw(&mount.target)).map(|mount| &mount.source);
        let devices = self.loop_devices.iter().map(|found| &found.device);
        let unmounted = devices.filter(|device| self.mounts.iter().all(|mount| mount.source != **device));
        mounted.chain(unmounted.filter(|device| thaw_device(device))).cloned().collect()
    }

    /// Thaws, unmounts and detaches everything under `directory`. A device that is in use goes with its last user.
    pub fn clear(directory: &Path) {
        // A thaw can free a device, and another test may then get its number. An open device stays attached to its file,
        // so the devices are opened first, and then listed again.
        let open = |LoopDevice { device, .. }| Some((File::open(&device).ok()?, device));
        let held: Vec<_> = Self::under(directory).loop_devices.into_iter().filter_map(open).collect();
        let mut found = Self::under(directory);
        found.loop_devices.retain(|found| held.iter().any(|(_, device)| *device == found.device));
        found.thaw();
        // This only marks a device for removal when its last user closes it.
        for LoopDevice { device, .. } in &found.loop_devices {
            succeeds(Command::new("losetup").arg("--detach").arg(device));
        }
        drop(held);
        for Mount { target, .. } in found.mounts.iter().rev() {
            let _ = umount2(target, MntFlags::MNT_DETACH);
            // Removing the mount point also removes the copies of the mount in other namespaces.
            let _ = fs::remove_dir(target);
        }
    }
}

pub(crate) fn mounts() -> Vec<Mount> {
    // A test's thread may have a mount namespace of its own.
    let table = fs::read_to_string("/proc/thread-self/mounts").unwrap_or_default();
    let parse = |line: &str| {
        let mut fields = line.split(' ').map(|field| field.replace("\\040", " "));
        Some(Mount { source: fields.next()?.into(), target: fields.next()?.into(), kind: fields.next()? })
    };
    table.lines().filter_map(parse).collect()
}

fn loop_devices() -> impl Iterator<Item = LoopDevice> {
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(|entry| {
        let file = fs::read_to_string(entry.path().join("loop/backing_file")).ok()?;
        Some(LoopDevice { device: Path::new("/dev").join(entry.file_name()), file: file.trim_end().into() })
    })
}

/// Thaws a mounted file system. Returns whether it was frozen.
pub(crate) fn thaw(mount_point: &Path) -> bool {
    succeeds(Command::new("fsfreeze").arg("--unfreeze").arg(mount_point))
}

/// A file system stays frozen after it is unmounted, and only a new mount can reach it.
fn thaw_device(device: &Path) -> bool {
    let script = r#"mount "$0" "$1" && fsfreeze --unfreeze "$1""#;
    // The new mount goes with its namespace.
    succeeds(Command::new("unshare").args(["--mount", "sh", "-c", script]).arg(device).arg("/tmp"))
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[cfg(test)]
mod tests {
    use test_wait::blocking::eventually_for;

    use super::*;
    use crate::{DISK_TIMEOUT, FileSystem, LoopDisk, run};

    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_frozen_file_system_is_found_and_removed_also_after_it_was_unmounted() {
        let disk = LoopDisk::new(FileSystem::Ext4, 16 << 20);
        let directory = disk.path().parent().unwrap();
        let found = Leftovers::under(directory);
        assert_eq!((found.mounts.len(), found.loop_devices.len()), (1, 1), "{found:?}");
        assert_eq!(found.clone().without_image_pool(), found);
        assert!(found.thaw().is_empty());
        let _frozen = disk.freeze();
        assert_eq!(found.thaw(), [found.loop_devices[0].device.clone()]);

        let _frozen = disk.freeze();
        run(Command::new("umount").arg("--lazy").arg(disk.path()));
        assert_eq!(Leftovers::under(directory).loop_devices, found.loop_devices);
        Leftovers::clear(directory);
        eventually_for(DISK_TIMEOUT, "nothing is left", || Leftovers::under(directory).is_empty());
    }
}
