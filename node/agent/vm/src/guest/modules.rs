//! Lets the kernel load modules from the program disk when a program first needs them.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

/// The program that loads modules, on the program disk.
pub(crate) const MODPROBE: &str = "modprobe";
/// The directory of the program disk that has `lib/modules`.
pub(crate) const MODULE_LAYER: &str = "modules";

const MISC_MAJOR: u64 = 10;
/// The path, minor number and mode of each device whose first use loads its driver.
const DEVICES: [(&str, u64, u32); 3] =
    [("/dev/fuse", 229, 0o666), ("/dev/net/tun", 200, 0o666), ("/dev/loop-control", 237, 0o600)];

/// The layer that goes below the sandbox's image, for the image's own `modprobe`. `None`: the disk has no modules.
pub(super) fn layer() -> Option<PathBuf> {
    Some(Path::new("/program").join(MODULE_LAYER)).filter(|path| path.exists())
}

/// The kernel runs `/sbin/modprobe` in the root of process 1, so this works with any image.
pub(super) fn enable() -> io::Result<()> {
    let Some(layer) = layer() else { return Ok(()) };
    ["/sbin", "/dev/net"].into_iter().try_for_each(fs::create_dir_all)?;
    symlink(layer.join("usr/lib"), "/lib")?;
    symlink(layer.with_file_name(MODPROBE), "/sbin/modprobe")?;
    for (path, minor, mode) in DEVICES {
        // A built-in driver has created its device.
        if !fs::exists(path)? {
            mknod(path, SFlag::S_IFCHR, Mode::empty(), makedev(MISC_MAJOR, minor))?;
        }
        fs::set_permissions(path, Permissions::from_mode(mode))?;
    }
    Ok(())
}
