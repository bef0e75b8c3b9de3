//! A file system of a test's own, in a file: its power can be cut, so that it loses everything that was not made durable; it
//! can be filled, frozen, or made read-only.
//!
//! Needs root, loop devices, util-linux, xfsprogs and, for ext4, e2fsprogs.

// All of this crate is test code: a panic is how it reports.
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

pub use crate::leftovers::{Leftovers, LoopDevice, Mount};
use crate::leftovers::{mounts, thaw};

/// Far longer than it takes until nobody holds a file system that was unmounted.
const LONG: Duration = Duration::from_secs(120);
/// Written at once while a disk is filled.
static BLOCK: [u8; 64 << 10] = [0x5a; 64 << 10];

/// What is made in the file, with the defaults of its tools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// XFS.
    Xfs,
    /// ext4.
    Ext4,
}

/// A mounted file system. It is unmounted, and its file removed, when it is dropped; let that be after what uses it.
#[derive(Debug)]
pub struct LoopDisk {
    /// Removed last.
    _folder: TempDir,
    kind: FileSystem,
    image: PathBuf,
    mount: PathBuf,
}

impl LoopDisk {
    /// Makes one of so many bytes, and mounts it.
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

    /// Cuts the power: from now on nothing reaches it, and what was not durable is lost, also what stands in its journal
    /// in memory only. Who uses it gets errors. [`LoopDisk::remount`] starts it again.
    pub fn cut_power(&self) {
        // The call is the same one for ext4.
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.mount));
    }

    /// Makes an ext4 read-only as the kernel does it after an error of the disk, under whoever has files open in it (which
    /// `mount -o remount,ro` refuses). [`LoopDisk::remount`] mends it.
    pub fn make_read_only(&self) {
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(&self.mount));
    }

    /// Unmounts it, and mounts it again. Nobody may use it any more.
    ///
    /// Whoever has a mount namespace of its own (a container; each sandbox that an agent runs as root) has a copy of the old mount,
    /// and with it the old file system lives on: what it had in memory it writes when it comes to it, half a minute later or when
    /// the last copy goes. It must not reach what is mounted now, so that gets a copy of the disk then.
    pub fn remount(&self) {
        let before = self.device();
        run(Command::new("umount").arg(&self.mount));
        if let Some(before) = before.filter(|device| is_held(device)) {
            // What is on its way belongs to the time before.
            let start = Instant::now();
            while is_busy(&before) {
                assert!(start.elapsed() < LONG, "{} does not come to rest", before.display());
                std::thread::sleep(Duration::from_millis(1));
            }
            let copy = self.image.with_extension("copy");
            run(Command::new("cp").arg("--sparse=always").args([&self.image, &copy]));
            fs::rename(&copy, &self.image).expect("a temporary folder is writable");
        }
        self.mount();
    }

    /// Mounts it by a device of its own: by the one of before, the kernel would give back a file system that somebody holds, as
    /// it was left.
    fn mount(&self) {
        let options = match self.kind {
            // The one that somebody holds has the same name.
            FileSystem::Xfs => "nouuid",
            // What an ext4 does by default in many places when its disk fails: see `make_read_only`.
            FileSystem::Ext4 => "errors=remount-ro",
        };
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&self.image));
        let device = device.trim();
        run(Command::new("mount").args(["-o", options, device]).arg(&self.mount));
        // From now on it goes when nobody uses it any more.
        run(Command::new("losetup").args(["--detach", device]));
        let usable = File::open(&self.mount).and_then(|folder| folder.sync_all());
        assert!(usable.is_ok(), "{} is mounted, and of no use: {usable:?}", self.mount.display());
    }

    /// What it is mounted from.
    fn device(&self) -> Option<PathBuf> {
        mounts().into_iter().find(|mount| mount.target == self.mount).map(|mount| mount.source)
    }

    /// Lets every write wait until the guard is dropped. Not even a SIGKILL ends a process that waits so, so drop the guard
    /// before whatever ends the processes.
    pub fn freeze(&self) -> Frozen {
        run(Command::new("fsfreeze").arg("-f").arg(&self.mount));
        Frozen { mount: self.mount.clone() }
    }

    /// How much is free, bytes.
    pub fn free(&self) -> u64 {
        let found = statvfs(&self.mount).expect("it is mounted");
        found.blocks_available() * found.fragment_size()
    }

    /// Fills it with a file until no more than `leave` bytes are free. 0: until nothing more goes in.
    pub fn fill(&self, leave: u64) {
        let mut file = File::options().create(true).append(true).open(self.filler()).expect("it is writable");
        // Most of it without writing, in as large pieces as the file system gives; what is reserved for root too, if nothing is to
        // be left. The rest is written.
        let found = statvfs(&self.mount).expect("it is mounted");
        let blocks = if leave == 0 { found.blocks_free() } else { found.blocks_available() };
        let mut left = (blocks * found.fragment_size()).saturating_sub(leave);
        let there = file.metadata().expect("it is open").len();
        let (mut taken, mut piece) = (there, left);
        while piece > BLOCK.len() as u64 {
            let number = |bytes: u64| i64::try_from(bytes).expect("disks of tests are small");
            // The file grows by it: what is appended comes behind.
            if fallocate(&file, FallocateFlags::empty(), number(taken), number(piece)).is_ok() {
                (taken, left) = (taken + piece, left - piece);
            }
            piece = (piece / 2).min(left);
        }
        let start = Instant::now();
        while self.free() > leave || leave == 0 {
            // The last block goes in in part.
            if file.write_all(&BLOCK).and_then(|()| file.sync_data()).is_err() {
                // Another process may have freed space since the write.
                if self.free() < BLOCK.len() as u64 * 2 {
                    return;
                }
                assert!(start.elapsed() < LONG, "writes fail although {} bytes are free", self.free());
            }
        }
    }

    /// Removes what [`LoopDisk::fill`] has put there, durably.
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
        // Lazily: after a failure something may still hold files in it. If it is not mounted, that is as well.
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

/// A file system that takes no writes, until this is dropped.
#[derive(Debug)]
pub struct Frozen {
    mount: PathBuf,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        thaw(&self.mount);
    }
}

/// What the kernel says of a loop device; nothing if it does not say that.
fn told_of(device: &Path, what: &str) -> String {
    let name = device.file_name().unwrap_or_default();
    fs::read_to_string(Path::new("/sys/block").join(name).join(what)).unwrap_or_default()
}

/// Whether a loop device that was unmounted still stands for a file: somebody has another mount of it.
fn is_held(device: &Path) -> bool {
    !told_of(device, "loop/backing_file").is_empty()
}

/// Whether a loop device has requests that are not done.
fn is_busy(device: &Path) -> bool {
    told_of(device, "inflight").split_whitespace().any(|count| count != "0")
}

/// What it says.
fn run(command: &mut Command) -> String {
    let output = command.output();
    let well = output.as_ref().is_ok_and(|output| output.status.success());
    assert!(well, "{command:?}: {output:?} (this needs root, loop devices, and the tool)");
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::process::Child;

    use nix::unistd::syncfs;

    use super::*;

    /// A process with a mount namespace of its own, as a sandbox has it.
    struct Bystander(Child);

    impl Bystander {
        fn beside(disk: &LoopDisk) -> Self {
            let mut command = Command::new("unshare");
            command.args(["--mount", "--propagation", "private", "sleep", "600"]);
            let child = command.spawn().expect("util-linux is installed");
            let bystander = Self(child);
            // From then on it is what it is to be, and has made its namespace before.
            wait_until(|| {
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

    pub(crate) fn wait_until(holds: impl Fn() -> bool) {
        let start = Instant::now();
        while !holds() {
            assert!(start.elapsed() < LONG);
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn names(folder: &Path) -> Vec<String> {
        let entries = fs::read_dir(folder).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// A control node did not start again after a campaign had cut its power: the sandboxes of the time before had kept the old
    /// file system alive, which wrote its folders over the new ones.
    #[test]
    #[ignore = "needs root and loop devices"]
    fn after_power_cuts_nothing_comes_from_a_mount_that_others_still_have() {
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
        wait_until(|| !is_held(&before));

        // It is read from the disk now.
        disk.remount();
        assert_eq!(names(&folder), ["after"]);
        assert_eq!(fs::read(folder.join("after")).unwrap(), b"after");
    }

    /// In a campaign the power was cut a moment after a disk had been emptied: it was full again, and its node did not start.
    #[test]
    #[ignore = "needs root and loop devices"]
    fn what_was_emptied_has_room_after_a_power_cut() {
        let disk = LoopDisk::new(FileSystem::Ext4, 64 << 20);
        disk.fill(0);
        syncfs(File::open(disk.path()).unwrap()).unwrap();
        disk.empty();
        disk.cut_power();
        disk.remount();
        assert!(disk.free() > 32 << 20, "{} bytes are free", disk.free());
    }
}
