//! Mounts a process sandbox's volumes in its mount namespace, and hides the agent's other volumes and credentials.
//!
//! The sandbox shares the host's file systems, so a missing mount point cannot simply be created. Its nearest existing
//! ancestor is covered with a tmpfs, into which the ancestor's entries are bound, and the mount point is created there.
//!
//! Mounts are prepared on a staging tmpfs, which is the working directory throughout. Relative paths therefore reach it
//! even after a volume has covered the agent's data directory.

use std::env::set_current_dir;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chroot, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, umask};
use sandkeeper_agent_base::spec::is_reserved;
use sandkeeper_supervisor::Tmpfs;

use crate::files::{Bind, VolumeMounts};
use crate::{StageError, mountinfo};

const NONE: Option<&str> = None;
/// The directory in the staging tmpfs where the cover for an ancestor is assembled.
const COVER: &str = "cover";

/// Binds the sandbox's volumes into the staging tmpfs, and hides the agent's volume directory. A failure is the host's
/// fault.
pub(crate) fn stage(volumes: &VolumeMounts) -> Result<(), StageError> {
    if !volumes.binds.is_empty() {
        stage_binds(volumes).map_err(StageError::context("cannot prepare the volume mounts"))?;
    }
    hide(&volumes.hidden, &volumes.needed)
        .map_err(StageError::context(format!("cannot hide {}", volumes.hidden.display())))
}

/// Covers a directory or file of the agent with an empty one. A failure is the host's fault.
pub(crate) fn hide_credentials(path: &Path) -> Result<(), StageError> {
    let hidden = if path.is_dir() {
        mount_tmpfs(path, MsFlags::MS_RDONLY, "mode=700")
    } else if path.is_file() {
        mount(Some("/dev/null"), path, NONE, MsFlags::MS_BIND, NONE).map_err(io::Error::from)
    } else {
        Ok(())
    };
    hidden.map_err(StageError::context(format!("cannot hide {}", path.display())))
}

/// Gives the sandbox its own `/dev/shm`, because the host's could take all of its memory. The host's stays if it contains
/// the working directory.
pub(crate) fn replace_shm(memory_bytes: u64, working_dir: &Path) -> Result<(), StageError> {
    let shm = Path::new("/dev/shm");
    if !shm.is_dir() || working_dir.starts_with(shm) {
        return Ok(());
    }
    let options = format!("mode=1777,{}", Tmpfs::shm(memory_bytes).options().join(","));
    mount_tmpfs(shm, MsFlags::empty(), &options).map_err(StageError::context("cannot mount /dev/shm"))
}

/// Moves the staged volumes to their mount paths. A failure is the sandbox's fault. `memory_bytes`: its limit, or 0.
pub(crate) fn attach(volumes: &VolumeMounts, memory_bytes: u64) -> Result<(), StageError> {
    if volumes.binds.is_empty() {
        return Ok(());
    }
    let previous = umask(Mode::from_bits_truncate(0o022));
    // The file systems in which mount points may be created.
    let mut own_devices = Vec::new();
    let size = (memory_bytes > 0).then(|| Tmpfs::scratch(memory_bytes, volumes.binds.len()));
    for (index, Bind { target, .. }) in volumes.binds.iter().enumerate() {
        attach_one(&staged(index), target, &mut own_devices, size)
            .map_err(StageError::context(format!("cannot mount a volume at {}", target.display())))?;
    }
    umask(previous);
    umount2(".", MntFlags::MNT_DETACH)
        .map_err(StageError::context("cannot unmount the staging directory"))?;
    set_current_dir("/").map_err(StageError::context("cannot leave the staging directory"))
}

fn staged(index: usize) -> PathBuf {
    PathBuf::from(index.to_string())
}

fn stage_binds(volumes: &VolumeMounts) -> io::Result<()> {
    mount_tmpfs(&volumes.staging, MsFlags::empty(), "mode=700")?;
    // A cover must not get a copy of it.
    mount(NONE, &volumes.staging, NONE, MsFlags::MS_UNBINDABLE, NONE)?;
    set_current_dir(&volumes.staging)?;
    fs::create_dir(COVER)?;
    for (index, bind) in volumes.binds.iter().enumerate() {
        let staged = staged(index);
        fs::create_dir(&staged)?;
        mount(Some(&bind.source), &staged, NONE, MsFlags::MS_BIND, NONE)?;
        let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        flags.set(MsFlags::MS_RDONLY, bind.read_only);
        mount(NONE, &staged, NONE, flags, NONE)?;
    }
    Ok(())
}

/// Detaches this namespace's copies of the mounts in `dir`, which would keep their file systems alive, and covers it.
/// The `needed` paths stay reachable.
fn hide(dir: &Path, needed: &[PathBuf]) -> io::Result<()> {
    let mount_points = mountinfo::read()?.into_iter().map(|mount| mount.point);
    let is_needed = |mount: &Path| needed.iter().any(|path| path.starts_with(mount));
    for path in mount_points.filter(|path| path.starts_with(dir) && !is_needed(path)) {
        match umount2(&path, MntFlags::MNT_DETACH) {
            // It went with its parent, or the agent has just unmounted it.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if needed.is_empty() { mount_tmpfs(dir, MsFlags::MS_RDONLY, "mode=700") } else { Ok(()) }
}

fn attach_one(
    staged: &Path,
    target: &Path,
    own_devices: &mut Vec<u64>,
    size: Option<Tmpfs>,
) -> io::Result<()> {
    let (ancestor, missing) = split_at_missing(target)?;
    let resolved = ancestor.join(missing);
    if is_reserved(&resolved) {
        return Err(io::Error::other(format!("the path leads to {}", resolved.display())));
    }
    if !missing.as_os_str().is_empty() {
        if !own_devices.contains(&fs::metadata(&ancestor)?.dev()) {
            own_devices.push(cover(&ancestor, size)?);
        }
        fs::create_dir_all(&resolved)?;
    }
    if !resolved.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    own_devices.push(fs::metadata(staged)?.dev());
    Ok(mount(Some(staged), &resolved, NONE, MsFlags::MS_MOVE, NONE)?)
}

/// The longest prefix of `path` that exists, with symbolic links resolved, and the rest of `path`.
fn split_at_missing(path: &Path) -> io::Result<(PathBuf, &Path)> {
    for ancestor in path.ancestors() {
        match fs::canonicalize(ancestor) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => return Ok((found?, path.strip_prefix(ancestor).map_err(io::Error::other)?)),
        }
    }
    Err(ErrorKind::NotFound.into())
}

/// Covers `dir` with a tmpfs that has the same entries, and returns the device number of the tmpfs.
fn cover(dir: &Path, size: Option<Tmpfs>) -> io::Result<u64> {
    let original = fs::metadata(dir)?;
    let cover = Path::new(COVER);
    // Inodes are not limited, because each entry needs one.
    let size = size.map_or_default(|size| format!(",size={}", size.bytes()));
    let options =
        format!("mode={:o},uid={},gid={}{size}", original.mode() & 0o7777, original.uid(), original.gid());
    mount_tmpfs(cover, MsFlags::empty(), &options)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match mirror(&entry, &cover.join(entry.file_name())) {
            // The host has removed the entry in the meantime.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            mirrored => mirrored?,
        }
    }
    let handle = File::open(cover)?;
    mount(Some(cover), dir, NONE, MsFlags::MS_MOVE, NONE)?;
    if dir == Path::new("/") {
        // A mount on the root directory does not change the root of this process. A process that enters the namespace
        // starts at the topmost mount.
        chroot(format!("/proc/self/fd/{}", handle.as_raw_fd()))?;
    }
    Ok(handle.metadata()?.dev())
}

/// Makes `entry` appear at `copy`.
fn mirror(entry: &fs::DirEntry, copy: &Path) -> io::Result<()> {
    let kind = entry.file_type()?;
    if kind.is_symlink() {
        return symlink(fs::read_link(entry.path())?, copy);
    }
    if kind.is_dir() {
        fs::create_dir(copy)?;
    } else {
        File::create_new(copy)?;
    }
    Ok(mount(Some(&entry.path()), copy, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?)
}

fn mount_tmpfs(dir: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
    let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    Ok(mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options))?)
}
