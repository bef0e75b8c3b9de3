//! A file-backed file system for one test. It can be filled, frozen or made read-only, and a simulated power cut loses
//! all data that is not durable.
//!
//! Needs root, loop devices, util-linux, xfsprogs and, for ext4, e2fsprogs.

// This crate is test code, which fails by panicking.
#![allow(clippy::missing_panics_doc)]

mod leftovers;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use tempfile::TempDir;
use test_wait::LONG;
use test_wait::blocking::eventually_for;

pub use crate::leftovers::{Leftovers, LoopDevice, Mount};
use crate::leftovers::{mounts, thaw};

/// Far longer than an unmounted file system takes to be released.
const DISK_TIMEOUT: Duration = LONG.saturating_mul(2);
/// The unit of writes that fill a disk.
static BLOCK: [u8; 64 << 10] = [0x5a; 64 << 10];

/// The file system type. It is created with default options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// XFS.
    Xfs,
    /// ext4.
    Ext4,
}

/// A mounted file system. Dropping it unmounts it and removes its file, so drop its users first.
#[derive(Debug)]
pub struct LoopDisk {
    /// Removed last.
    _folder: TempDir,
    kind: FileSystem,
    image: PathBuf,
    mount: PathBuf,
}

impl LoopDisk {
    /// Creates and mounts a file system of this size.
    pub fn new(kind: FileSystem, bytes: u64) -> Self {
        Self::create(kind, bytes, None)
    }

    /// Like [`LoopDisk::new`], but creates the directory `mount` and mounts the file system there.
    pub fn mounted_at(kind: FileSystem, bytes: u64, mount: &Path) -> Self {
        Self::create(kind, bytes, Some(mount))
    }

    fn create(kind: FileSystem, bytes: u64, mount: Option<&Path>) -> Self {
        let folder =
            tempfile::Builder::new().prefix("sandkeeper-disk-").tempdir().expect("a temporary folder");
        let image = folder.path().join("image");
        let mount = mount.map_or_else(|| folder.path().join("mount"), Path::to_owned);
        fs::create_dir(&mount).expect("a temporary folder is writable");
        let file = File::create(&image).expect("a temporary folder is writable");
        file.set_len(bytes).expect("files may have holes");
        match kind {
            FileSystem::Xfs => run(Command::new("mkfs.xfs").arg("-q").arg(&image)),
            FileSystem::Ext4 => run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image)),
        };
        let disk = Self { _folder: folder, kind, image, mount };
        disk.mount();
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates a power cut: all data that is not durable is lost, including the in-memory journal. Further I/O fails
    /// until [`LoopDisk::remount`].
    pub fn cut_power(&self) {
        // ext4 has the same ioctl.
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount));
    }

    /// Makes an ext4 read-only as the kernel does after a disk error, even with open files (which `mount -o remount,ro`
    /// refuses). [`LoopDisk::remount`] undoes it.
    pub fn make_read_only(&self) {
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(&self.mount));
    }

    /// Unmounts the file system and mounts it again. It must not be in use.
    ///
    /// Another mount namespace (a container, or any sandbox of a root agent) may hold a copy of the old mount. The old
    /// file system then stays alive, and flushes its cache half a minute later or at its last unmount. In that case the
    /// new mount uses a copy of the disk, which those writes cannot reach.
    pub fn remount(&self) {
        let before = self.device();
        run(Command::new("umount").arg(&self.mount));
        if let Some(before) = before.filter(|device| is_held(device)) {
            // Writes in flight belong before the copy.
            eventually_for(DISK_TIMEOUT, &format!("{} is idle", before.display()), || !is_busy(&before));
            let copy = self.image.with_extension("copy");
            run(Command::new("cp").arg("--sparse=always").args([&self.image, &copy]));
            fs::rename(&copy, &self.image).expect("a temporary folder is writable");
        }
        self.mount();
    }

    /// Mounts through a new loop device. With the old device, the kernel would reuse a file system that is still held.
    fn mount(&self) {
        let options = match self.kind {
            // A file system that is still held has the same UUID.
            FileSystem::Xfs => "nouuid",
            // A common default for ext4 after a disk error. See `make_read_only`.
            FileSystem::Ext4 => "errors=remount-ro",
        };
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&self.image));
        let device = device.trim();
        run(Command::new("mount").args(["-o", options, device]).arg(&self.mount));
        // The device now detaches when its last user closes it.
        run(Command::new("losetup").args(["--detach", device]));
        let usable = File::open(&self.mount).and_then(|folder| folder.sync_all());
        assert!(usable.is_ok(), "{} is mounted, and of no use: {usable:?}", self.mount.display());
    }

    /// The mounted device.
    fn device(&self) -> Option<PathBuf> {
        mounts().into_iter().find(|mount| mount.target == self.mount).map(|mount| mount.source)
    }

    /// Blocks all writes until the guard is dropped. Even SIGKILL cannot end a blocked process, so drop the guard
    /// before killing processes.
    pub fn freeze(&self) -> Frozen {
        run(Command::new("fsfreeze").arg("-f").arg(&self.mount));
        Frozen { mount: self.mount.clone() }
    }

    /// Free space in bytes.
    pub fn free(&self) -> u64 {
        let found = statvfs(&self.mount).expect("it is mounted");
        found.blocks_available() * found.fragment_size()
    }

    /// Fills the disk with a file until at most `leave` bytes are free. With 0, until writes fail.
    pub fn fill(&self, leave: u64) {
        let mut file = File::options().create(true).append(true).open(self.filler()).expect("it is writable");
        // Allocate most of the space in the largest possible pieces, including root's reserve if `leave` is 0. Write
        // the rest.
        let found = statvfs(&self.mount).expect("it is mounted");
        let blocks = if leave == 0 { found.blocks_free() } else { found.blocks_available() };
        let mut left = (blocks * found.fragment_size()).saturating_sub(leave);
        let there = file.metadata().expect("it is open").len();
        let (mut taken, mut piece) = (there, left);
        while piece > BLOCK.len() as u64 {
            let number = |bytes: u64| i64::try_from(bytes).expect("disks of tests are small");
            // This extends the file, so appends follow it.
            if fallocate(&file, FallocateFlags::empty(), number(taken), number(piece)).is_ok() {
                (taken, left) = (taken + piece, left - piece);
            }
            piece = (piece / 2).min(left);
        }
        let start = Instant::now();
        while self.free() > leave || leave == 0 {
            // The last block fits only in part.
            if file.write_all(&BLOCK).and_then(|()| file.sync_data()).is_err() {
                // Another process may have freed space since the write.
                if self.free() < BLOCK.len() as u64 * 2 {
                    return;
                }
                assert!(
                    start.elapsed() < DISK_TIMEOUT,
                    "writes fail although {} bytes are free",
                    self.free()
                );
            }
        }
    }

    /// Durably removes the file that [`LoopDisk::fill`] wrote.
    pub fn empty(&self) {
        fs::remove_file(self.filler()).expect("it was filled");
        let synced = File::open(&self.mount).and_then(|folder| folder.sync_all());
        synced.expect("there is room again");
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        thaw(&self.mount);
        // Unmount lazily, because files may still be open after a failure. It may not be mounted at all.
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

/// Keeps a file system frozen until dropped.
#[derive(Debug)]
pub struct Frozen {
    mount: PathBuf,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        thaw(&self.mount);
    }
}

/// A sysfs attribute of a loop device. Empty if it is missing.
fn told_of(device: &Path, what: &str) -> String {
    let name = device.file_name().unwrap_or_default();
    fs::read_to_string(Path::new("/sys/block").join(name).join(what)).unwrap_or_default()
}

/// Whether an unmounted loop device is still attached, because another mount holds it.
fn is_held(device: &Path) -> bool {
    !told_of(device, "loop/backing_file").is_empty()
}

/// Whether a loop device has requests in flight.
fn is_busy(device: &Path) -> bool {
    told_of(device, "inflight").split_whitespace().any(|count| count != "0")
}

/// Returns the command's output.
fn run(command: &mut Command) -> String {
    let output = command.output();
    let well = output.as_ref().is_ok_and(|output| output.status.success());
    assert!(well, "{command:?}: {output:?} (this needs root, loop devices, and the tool)");
    output.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::process::Child;

    use nix::unistd::syncfs;

    use super::*;

    /// A process with its own mount namespace, like a sandbox.
    struct Bystander(Child);

    impl Bystander {
        fn beside(disk: &LoopDisk) -> Self {
            let mut command = Command::new("unshare");
            command.args(["--mount", "--propagation", "private", "sleep", "600"]);
            let child = command.spawn().expect("util-linux is installed");
            let bystander = Self(child);
            // Once it has become `sleep`, its namespace exists.
            eventually_for(DISK_TIMEOUT, "the namespace exists", || {
                let name = fs::read_to_string(format!("/proc/{}/comm", bystander.0.id()));
                name.is_ok_and(|name| name.trim() == "sleep")
            });
            let mounts = fs::read_to_string(format!("/proc/{}/mounts", bystander.0.id())).unwrap();
            assert!(mounts.contains(disk.path().to_str().unwrap()), "{mounts}");
            bystander
        }
    }

    impl Drop for Bystander {
        fn drop(&mut self) {
            self.0.kill().unwrap();
            self.0.wait().unwrap();
        }
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// Sandboxes can keep the old file system alive after a power cut. Its late writes must not overwrite the
    /// directories of a restarted control node.
    #[test]
    #[ignore = "needs root and loop devices"]
    fn a_stale_mount_cannot_write_to_the_disk_after_a_power_cut() {
        let disk = LoopDisk::new(FileSystem::Ext4, 64 << 20);
        let folder = disk.path().join("folder");
        fs::create_dir(&folder).unwrap();
        let write = |name: &str| fs::write(folder.join(name), name).unwrap();
        write("before");
        File::open(&folder).unwrap().sync_all().unwrap();
        let (before, bystander) = (disk.device().unwrap(), Bystander::beside(&disk));

        disk.cut_power();
        disk.remount();
        fs::remove_file(folder.join("before")).unwrap();
        write("after");
        syncfs(File::open(&folder).unwrap()).unwrap();
        drop(bystander);
        eventually_for(DISK_TIMEOUT, "the device is released", || !is_held(&before));

        // Force reads from the disk.
        disk.remount();
        assert_eq!(names(&folder), ["after"]);
        assert_eq!(fs::read(folder.join("after")).unwrap(), b"after");
    }

    /// A power cut just after a disk is emptied must not leave it full, or its node could not start.
    #[test]
    #[ignore = "needs root and loop devices"]
    fn an_emptied_disk_stays_empty_after_a_power_cut() {
        let disk = LoopDisk::new(FileSystem::Ext4, 64 << 20);
        disk.fill(0);
        syncfs(File::open(disk.path()).unwrap()).unwrap();
        disk.empty();
        disk.cut_power();
        disk.remount();
        assert!(disk.free() > 32 << 20, "{} bytes are free", disk.free());
    }
}
