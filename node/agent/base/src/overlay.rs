//! Mounts overlay file systems and read-only views. Everything here blocks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::{Deserialize, Serialize};

/// The options with which overlayfs follows a placeholder to its content.
const PLACEHOLDERS: &str = ",metacopy=on,redirect_dir=on";

/// The directories of an overlay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// The read-only layers, the uppermost first. Never empty.
    pub lower: Vec<PathBuf>,
    /// The writable layer.
    pub upper: PathBuf,
    /// The kernel's scratch directory, on the file system of `upper`.
    pub work: PathBuf,
    /// Syncs are skipped. Otherwise the unmount syncs the whole file system of `upper`.
    pub volatile: bool,
    /// It is mounted in a user namespace, which cannot set `trusted.*` attributes.
    pub rootless: bool,
    /// A renamed directory is copied, so that the writable layer can be exported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_redirects: bool,
    /// A directory of a lower layer can be renamed. This needs root.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redirects: bool,
    /// All files report the overlay's device, and not that of their layer. CRIU finds watched files by it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub one_device: bool,
}

impl Overlay {
    /// Mounts it without devices. This changes the working directory, so the calling thread must have its own.
    pub fn mount(&self, target: &Path) -> io::Result<()> {
        let upper = File::open(&self.upper)?;
        let work = File::open(&self.work)?;
        // An index or metadata-only copies would tie the writable layer to this host's copy of the image.
        let options = format!(
            ",upperdir={},workdir={},index=off,metacopy=off{}{}{}{}{}",
            upper.as_raw_fd(),
            work.as_raw_fd(),
            if self.volatile { ",volatile" } else { "" },
            if self.rootless { ",userxattr" } else { "" },
            if self.no_redirects { ",redirect_dir=nofollow" } else { "" },
            if self.redirects { ",redirect_dir=on" } else { "" },
            if self.one_device { ",xino=on" } else { "" },
        );
        mount_overlay(&self.lower, &[], &options, target)
    }

    /// Mounts it read-only on an empty directory. See [`Self::mount`].
    pub fn mount_read_only(&self, target: &Path) -> io::Result<()> {
        let layers = [std::slice::from_ref(&self.upper), &self.lower].concat();
        mount_overlay(&layers, &[], if self.rootless { ",userxattr" } else { ",redirect_dir=follow" }, target)
    }

    /// Mounts it outside every mount table, and opens its root. Closing the file unmounts it, also in a crash.
    pub fn open_detached(&self) -> io::Result<File> {
        open_detached(&self.upper, || self.mount(&self.upper))
    }

    /// Like [`Self::open_detached`], for a writable layer that need not last, on layers with placeholders. These cannot be
    /// opened or copied. `empty` is an empty directory.
    pub fn open_on_placeholders(&self, empty: &Path) -> io::Result<File> {
        open_detached(&self.upper, || {
            let upper = File::open(&self.upper)?;
            let work = File::open(&self.work)?;
            let options = format!(
                ",upperdir={},workdir={},index=off,volatile{PLACEHOLDERS}",
                upper.as_raw_fd(),
                work.as_raw_fd()
            );
            mount_overlay(&self.lower, &[empty.to_owned()], &options, &self.upper)
        })
    }
}

/// Mounts layers that have placeholders read-only. Their files' contents are in the first of `data` that has them. Needs
/// root and Linux 6.5. See [`Overlay::mount`].
pub fn mount_with_data(layers: &[PathBuf], data: &[PathBuf], target: &Path) -> io::Result<()> {
    mount_overlay(layers, data, PLACEHOLDERS, target)
}

/// Mounts layers read-only on an empty directory. See [`Overlay::mount`].
pub fn mount_layers(layers: &[PathBuf], rootless: bool, target: &Path) -> io::Result<()> {
    // An overlay without a writable layer needs two others.
    let lower = [layers, &[target.to_owned()]].concat();
    mount_overlay(&lower, &[], if rootless { ",userxattr" } else { "" }, target)
}

fn mount_overlay(lower: &[PathBuf], data: &[PathBuf], more_options: &str, target: &Path) -> io::Result<()> {
    // The kernel reads one page of options. Descriptor numbers are short, and need no escaping.
    let all = lower.iter().chain(data).map(File::open).collect::<io::Result<Vec<_>>>()?;
    let numbers: Vec<String> = all.iter().map(|layer| layer.as_raw_fd().to_string()).collect();
    let (lower, data) = numbers.split_at(lower.len());
    let layers = [&[lower.join(":")], data].concat().join("::");
    let options = format!("lowerdir={layers}{more_options}");
    std::env::set_current_dir("/proc/self/fd")?;
    let mounted = mount(Some("overlay"), target, Some("overlay"), MsFlags::MS_NODEV, Some(&*options));
    std::env::set_current_dir("/")?;
    mounted.map_err(|error| {
            let advice = match error {
                Errno::EINVAL | Errno::ENODEV | Errno::EPERM => {
                    "; it needs Linux 5.11 (5.19 for nesting), and a data directory that is not on overlayfs or NFS"
                }
                _ => "",
            };
            let error = io::Error::from(error);
            io::Error::new(error.kind(), format!("cannot mount an overlay: {error}{advice}"))
        })
}

pub fn bind_read_only(source: &Path, target: &Path) -> io::Result<()> {
    let none: Option<&str> = None;
    mount(Some(source), target, none, MsFlags::MS_BIND, none)?;
    // A user namespace may not clear these. Both types of flags have the same bits for them.
    let kept = statvfs(target)?.flags() & (FsFlags::ST_NOSUID | FsFlags::ST_NODEV | FsFlags::ST_NOEXEC);
    let flags = MsFlags::MS_REMOUNT
        | MsFlags::MS_BIND
        | MsFlags::MS_RDONLY
        | MsFlags::from_bits_truncate(kept.bits());
    Ok(mount(none, target, none, flags, none)?)
}

/// Opens a directory through a read-only mount that is in no mount table.
pub fn open_read_only(dir: &Path) -> io::Result<File> {
    open_detached(dir, || bind_read_only(dir, dir))
}

/// Runs `mount` in a mount namespace that ends at once, and opens `path` in it.
pub fn open_detached(path: &Path, mount: impl FnOnce() -> io::Result<()> + Send) -> io::Result<File> {
    with_own_directory(|| {
        unshare_mounts()?;
        mount()?;
        File::open(path)
    })
}

/// Moves the calling thread into a new mount namespace, whose mounts reach no other.
pub fn unshare_mounts() -> io::Result<()> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    Ok(mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?)
}

/// Runs `work` on a thread that has its own working directory.
pub fn with_own_directory<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            unshare(CloneFlags::CLONE_FS)?;
            work()
        })?;
        thread.join().map_err(|_| io::Error::other("the mounting thread panicked"))?
    })
}
