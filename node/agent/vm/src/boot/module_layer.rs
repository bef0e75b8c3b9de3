//! The part of the program disk from which a guest loads kernel modules on demand.
//!
//! ```text
//! modprobe                          busybox, which the guest's kernel runs
//! modules/usr/lib/modules/RELEASE   the modules and their indexes
//! modules/lib/modules/RELEASE       a link to them, for images whose /lib is a directory
//! ```
//! A saved guest keeps its program disk, so the modules still match its kernel after the host has installed another.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use super::kernel::Kernel;
use super::modules::{self, Module};
use super::tools;
use crate::guest::{MODPROBE, MODULE_LAYER};

/// What `depmod` and `modprobe` read besides the modules.
const LISTS: [&str; 3] = ["modules.builtin", "modules.builtin.modinfo", "modules.order"];

/// Adds the files to the directory `disk`.
pub(super) fn write(kernel: &Kernel, disk: &Path) -> io::Result<()> {
    fs::copy(tools::busybox()?, disk.join(MODPROBE))?;
    let layer = disk.join(MODULE_LAYER);
    let release = kernel.release();
    let dir = layer.join("usr/lib/modules").join(release);
    fs::create_dir_all(&dir)?;
    fs::create_dir_all(layer.join("lib/modules"))?;
    symlink(Path::new("../../usr/lib/modules").join(release), layer.join("lib/modules").join(release))?;
    for Module { name, bytes } in modules::on_demand(kernel)? {
        fs::write(dir.join(format!("{name}.ko")), bytes)?;
    }
    for name in LISTS {
        fs::write(dir.join(name), fs::read(kernel.modules.join(name)).unwrap_or_default())?;
    }
    tools::run("depmod", tools::depmod()?.arg("-b").arg(&layer).arg(release))?;
    make_readable(&layer)
}

/// Undoes the agent's umask.
fn make_readable(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return Ok(());
    }
    if path.is_file() {
        return fs::set_permissions(path, Permissions::from_mode(0o644));
    }
    fs::set_permissions(path, Permissions::from_mode(0o755))?;
    fs::read_dir(path)?.try_for_each(|entry| make_readable(&entry?.path()))
}
