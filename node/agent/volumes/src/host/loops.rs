//! Loop mounts.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};

use super::layout::list;
use super::tools::{SHORT_TIMEOUT, Tools};

/// Mounts an ext4 image through a loop device with direct I/O. Detaching an open device only sets its autoclear.
///
/// With the page cache in between, a write that fails on a full disk is reported by the next flush. ext4 ignores that
/// error when it empties its journal, and so loses synced data in a file system that looks clean. XFS allows direct I/O
/// on a reflinked file only in whole blocks.
const MOUNT_DIRECT: &str = r#"
device=$(losetup --find --show --nooverlap --sector-size 4096 --direct-io=on "$2") || exit
exec 3< "$device"
losetup --detach "$device" && exec mount --no-mtab -t ext4 -o "$1" "$device" "$3"
"#;

/// Mounts the XFS that holds the images.
pub(super) fn mount_xfs(tools: &Tools, image: &Path, at: &Path, options: &str) -> Result<()> {
    mount(tools, &["mount", "--no-mtab", "-t", "xfs", "-o", &format!("loop,{options}")], image, at)
}

/// Mounts the image of a volume.
pub(super) fn mount_ext4(tools: &Tools, image: &Path, at: &Path, options: &str) -> Result<()> {
    mount(tools, &["sh", "-c", MOUNT_DIRECT, "sandkeeper-mount", options], image, at)
}

/// Mounts an image with a command, unless something is mounted there already.
///
/// The command creates the loop device with autoclear, so the device ends with its last user and cannot leak. If the
/// image still has a loop device, the command reuses it, so one image never has two live file systems.
fn mount(tools: &Tools, command: &[&str], image: &Path, at: &Path) -> Result<()> {
    if is_mounted(at)? {
        return Ok(());
    }
    fs::create_dir_all(at).with_context(|| format!("cannot create {}", at.display()))?;
    let mounted = tools.run(SHORT_TIMEOUT, command, &[image, at]);
    if mounted.is_err() {
        // Recovery removes the mount point if this fails.
        let _ = fs::remove_dir(at);
    }
    mounted.map(drop)
}

/// Unmounts a file system and removes its mount point.
///
/// Every mount namespace that was created since the mount has a copy of it. Removing the mount point detaches
/// those copies too.
pub(super) fn unmount(at: &Path, flags: MntFlags) -> Result<()> {
    match umount2(at, flags | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(error) => return Err(error).with_context(|| format!("cannot unmount {}", at.display())),
    }
    match fs::remove_dir(at) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", at.display())),
    }
}

pub(super) fn is_mounted(at: &Path) -> Result<bool> {
    match fs::metadata(at).and_then(|inner| Ok(inner.dev() != fs::metadata(at.with_file_name(""))?.dev())) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        // Only a mounted file system that has failed gives this error.
        Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => Ok(true),
        result => result.with_context(|| format!("cannot examine {}", at.display())),
    }
}

/// The backing files of all loop devices. Only their names are reliable, because the kernel prints each path
/// relative to the mount through which the file was opened.
pub(super) fn backing_files() -> Result<Vec<PathBuf>> {
    let devices = list(Path::new("/sys/block"))?;
    let files = devices.iter().filter_map(|device| fs::read_to_string(device.join("loop/backing_file")).ok());
    Ok(files.map(|file| PathBuf::from(file.trim_end())).collect())
}

/// Whether a loop device has this image, whose name is unique.
pub(super) fn is_attached(image: &Path) -> Result<bool> {
    Ok(backing_files()?.iter().any(|file| file.file_name() == image.file_name()))
}

/// The sysfs directory of the device that holds `path`.
pub(super) fn device_of(path: &Path) -> Result<PathBuf> {
    let device = fs::metadata(path).with_context(|| format!("cannot examine {}", path.display()))?.dev();
    Ok(format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into())
}

/// The number of sectors written, from the text of a device's `stat` file. `None` if the device does not count.
pub(super) fn written_sectors(device: &Path, stat: &str) -> Option<u64> {
    fs::read_to_string(device.join("queue/iostats")).ok().filter(|enabled| enabled.trim() == "1")?;
    stat.split_whitespace().nth(6)?.parse().ok()
}

/// Writes out the file system that holds `path`, and returns the write counter of its device.
pub(super) fn sync_and_count(path: &Path) -> Result<Option<u64>> {
    let dir = fs::File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    // A write error is for the sandbox to handle. It must not prevent checkpoints of what was written.
    if rustix::fs::syncfs(dir).is_err() {
        return Ok(None);
    }
    let device = device_of(path)?;
    Ok(fs::read_to_string(device.join("stat")).ok().and_then(|stat| written_sectors(&device, &stat)))
}
