//! The root file system of a run: an overlay of the sandbox's root, the runner's files, and a layer of its own.
//!
//! The runner's working directory is a tmpfs:
//! ```text
//! base/           mount points, which hide any links that the image has in their place
//! files/, work/   the job's files, and what the compiler has left
//! dev/            the devices
//! scratch/        a run's own tmpfs
//! root/           the overlay
//! ```

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chroot, symlink};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen, mount_bind, mount_bind_recursive, move_mount,
};
use sandkeeper_agent_base::overlay::{bind_read_only, unshare_mounts};
use sandkeeper_supervisor::trust::FILES;

use super::protocol::{FILES_BYTES, Setup};

const DEVICES: [&str; 5] = ["null", "zero", "full", "random", "urandom"];
const LINKS: [(&str, &str); 4] =
    [("fd", "/proc/self/fd"), ("stdin", "fd/0"), ("stdout", "fd/1"), ("stderr", "fd/2")];
/// The most files in each tmpfs. Empty files take kernel memory too.
const INODES: &str = "65536";
const PLAIN: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// Creates the working directory, in a private copy of the sandbox's mounts.
pub(super) fn prepare() -> io::Result<()> {
    unshare_mounts()?;
    let tmpfs = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&tmpfs, "size", FILES_BYTES.to_string())?;
    fsconfig_set_string(&tmpfs, "nr_inodes", INODES)?;
    fsconfig_create(&tmpfs)?;
    let top = fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    // The sandbox may control this path, so it is never used again.
    move_mount(&top, "", CWD, "/dev/shm", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    rustix::process::fchdir(&top)?;
    let directories = ["base", "base/dev", "base/proc", "files", "work", "dev", "dev/shm", "scratch", "root"];
    directories.into_iter().try_for_each(fs::create_dir)?;
    create_shared("base/tmp")?;
    let dev = Path::new("dev");
    LINKS.into_iter().try_for_each(|(name, target)| symlink(target, dev.join(name)))?;
    let trusted = FILES
        .into_iter()
        .filter(|path| Path::new(path).exists())
        .filter_map(|path| path.strip_prefix("/dev/"));
    let names = || DEVICES.into_iter().chain(trusted.clone());
    names().try_for_each(|name| File::create(dev.join(name)).map(drop))?;
    bind_read_only(dev, dev)?;
    names().try_for_each(|name| bind_read_only(&Path::new("/dev").join(name), &dev.join(name)))
}

/// Changes the root of the calling process, which has its own mount and PID namespaces. Without capabilities and without
/// an open directory outside, its descendants cannot leave it.
pub(super) fn enter(setup: &Setup, keeps_files: bool, memory: u64) -> io::Result<()> {
    mount_new("tmpfs", "scratch", PLAIN, &format!("size={memory},nr_inodes={INODES}"))?;
    ["scratch/files", "scratch/work"].into_iter().try_for_each(fs::create_dir)?;
    create_shared("scratch/shm")?;
    let layers = if keeps_files {
        "lowerdir=base:/,upperdir=files,workdir=work"
    } else {
        "lowerdir=files:base:/,upperdir=scratch/files,workdir=scratch/work"
    };
    let attributes = if setup.is_unprivileged { ",userxattr" } else { "" };
    mount_new("overlay", "root", PLAIN, &format!("{layers},index=off,metacopy=off,xino=off{attributes}"))?;
    mount_bind_recursive("dev", "root/dev")?;
    mount_bind("scratch/shm", "root/dev/shm")?;
    let read_only = PLAIN | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    mount_new("proc", "root/proc", read_only, "hidepid=ptraceable")?;
    chroot("root")?;
    std::env::set_current_dir("/")?;
    for path in setup.masked.iter().filter(|path| path.starts_with("/proc")) {
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => mount_new("tmpfs", path, read_only, "")?,
            Ok(_) => mount_bind("/dev/null", path)?,
            Err(_) => {}
        }
    }
    Ok(())
}

fn mount_new(kind: &str, target: impl AsRef<Path>, flags: MsFlags, options: &str) -> io::Result<()> {
    mount(Some(kind), target.as_ref(), Some(kind), flags, Some(options))
        .map_err(|error| io::Error::other(format!("cannot mount {kind}: {error}")))
}

fn create_shared(path: &str) -> io::Result<()> {
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o1777))
}
