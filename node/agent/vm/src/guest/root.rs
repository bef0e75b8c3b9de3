//! Builds the sandbox's file system, in its own mount namespace.
//!
//! Disks are first mounted below `/run`. That stays the working directory after the root has changed, so a relative path
//! names something of process 1, and an absolute path is resolved inside the sandbox.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, chown, chroot, symlink};
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;
use sandkeeper_supervisor::disk_reserve::DiskReserve;
use sandkeeper_supervisor::home_owner::{self, Owner};
use sandkeeper_supervisor::{Tmpfs, User, home, layers, passwd, profile};

use super::{devices, disk_image, identity, modules};
use crate::context::Context;
use crate::protocol::{Failure, IMAGE_DISK, ROOT_DISK, Spec, Volume};

const NO_FLAGS: MsFlags = MsFlags::empty();
const UNPRIVILEGED: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);
/// The layout is that of a container's disk. The options keep the layer independent of this copy of the image.
const OVERLAY_OPTIONS: &str = "upperdir=disk/data/upper,workdir=disk/data/work,index=off,metacopy=off";
/// The kernel's file systems, with their paths and options.
const KERNEL_FILE_SYSTEMS: [(&str, &str, &str); 7] = [
    ("proc", "/proc", ""),
    ("sysfs", "/sys", ""),
    ("cgroup2", "/sys/fs/cgroup", ""),
    ("devtmpfs", "/dev", ""),
    ("devpts", "/dev/pts", "newinstance,ptmxmode=0666,mode=0620,gid=5"),
    ("tmpfs", "/dev/shm", "mode=1777"),
    ("mqueue", "/dev/mqueue", ""),
];
/// The directories of `/var/lib` in which container engines keep their layers.
const ENGINES: [&str; 4] = ["buildkit", "containerd", "containers", "docker"];
const ENGINE_PROGRAMS: [&str; 5] = ["buildah", "buildkitd", "containerd", "dockerd", "podman"];
/// How deep [`has_files`] searches.
const MAX_DEPTH: usize = 8;
const LINKS: [(&str, &str); 4] = [("fd", ""), ("stdin", "/0"), ("stdout", "/1"), ("stderr", "/2")];

/// Mounts a file system, and creates its mount point if necessary.
pub(super) fn mount(
    kind: &str,
    source: impl AsRef<Path>,
    target: impl AsRef<Path>,
    flags: MsFlags,
    options: &str,
) -> io::Result<()> {
    let source = source.as_ref();
    let target = target.as_ref();
    create_dir(target)?;
    nix::mount::mount(Some(source), target, Some(kind), flags, Some(options))
        .cannot(format_args!("mount {kind} at {}", target.display()))
}

/// Makes the overlay the root of this process, with the kernel's file systems. Returns the disk's reserve, which
/// [`complete`] restores.
pub(super) fn enter(spec: &Spec, memory_bytes: u64) -> Result<DiskReserve, Failure> {
    std::env::set_current_dir("/run")?;
    let image =
        devices::disk(IMAGE_DISK).and_then(|disk| mount("erofs", disk, "image", MsFlags::MS_RDONLY, ""));
    image.cannot("use the root image")?;
    mount_disk(ROOT_DISK, "disk".as_ref(), false, "/".as_ref())?;
    for dir in ["disk/data/upper", "disk/data/work"] {
        create_dir(dir.as_ref())?;
    }
    let reserve = DiskReserve::release("disk/data".as_ref()).cannot("use the disk")?;
    let pinned = spec.disk_image.as_ref().map(|image| disk_image::pin("disk/data".as_ref(), image));
    if let Some(image) = pinned.transpose().cannot("record the image on the disk")?.flatten() {
        let reason = format!("the disk needs image {image}, on which it was first started");
        return Err(Failure { reason, needed_image: Some(image), ..Failure::default() });
    }
    let modules = modules::layer().map_or_default(|layer| format!(":{}", layer.display()));
    mount("overlay", "overlay", "root", NO_FLAGS, &format!("lowerdir=image{modules},{OVERLAY_OPTIONS}"))?;

    // The initramfs cannot be pivoted. After a mere chroot, the kernel would refuse to create user namespaces.
    let outside = File::open(".")?;
    std::env::set_current_dir("root")?;
    bind_or_move(".".as_ref(), "/".as_ref(), MsFlags::MS_MOVE)?;
    chroot(".").cannot("change the root")?;
    nix::unistd::fchdir(outside).map_err(io::Error::from)?;

    for (kind, path, options) in KERNEL_FILE_SYSTEMS {
        mount(kind, kind, path, MsFlags::MS_NOSUID, options)?;
    }
    for (path, size) in [("/dev", Tmpfs::dev(memory_bytes)), ("/dev/shm", Tmpfs::shm(memory_bytes))] {
        // A kernel that cannot resize its devtmpfs still runs the sandbox.
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_NOSUID;
        if let Err(error) = mount("tmpfs", "tmpfs", path, flags, &size.options().join(",")) {
            warn(&error);
        }
    }
    LINKS.iter().try_for_each(|(name, fd)| symlink(format!("/proc/self/fd{fd}"), format!("/dev/{name}")))?;
    Ok(reserve)
}

/// Adds the volumes, the files in `/etc` and the working directory, and leaves `/run`.
pub(super) fn complete(spec: &Spec, user: &User, reserve: DiskReserve, memory_bytes: u64) -> io::Result<()> {
    let size = Tmpfs::scratch(memory_bytes, spec.scratch_paths.len()).options().join(",");
    for path in &spec.scratch_paths {
        create_dir(path)?;
        if spec.read_only_root && fs::read_dir(path)?.next().is_none() {
            mount(
                "tmpfs",
                "tmpfs",
                path,
                UNPRIVILEGED,
                &format!("uid={},gid={},{size}", user.uid, user.gid),
            )?;
        }
    }
    if !spec.read_only_root
        && (spec.nesting || has_engine())
        && let Err(error) = ENGINES.into_iter().try_for_each(mount_engine_storage)
    {
        warn(&error);
    }
    let mut volumes: Vec<_> = spec.volumes.iter().enumerate().collect();
    volumes.sort_by_key(|(_, volume)| &volume.path);
    // A new home is filled before any volume covers the image's files.
    let mut prepared = Vec::new();
    for (index, volume) in volumes {
        prepared.push((volume, prepare_volume(volume, &PathBuf::from(format!("volume-{index}")), user)?));
    }
    for (volume, data) in prepared {
        if volume.home {
            let created =
                spec.volumes.iter().try_for_each(|other| home_owner::create_parents(&data, &other.path, 0));
            if let Err(error) = created.cannot("create the parents of a mount point in the home") {
                warn(&error);
            }
        }
        bind_volume(volume, &data)?;
    }
    let is_bound = spec.read_only_root || spec.volumes.iter().any(|volume| volume.path == Path::new("/etc"));
    create_dir(&spec.working_dir)?;
    // The files in `/etc` must not use up the reserve.
    reserve.restore();
    if let Err(error) = add_files(is_bound).and_then(|()| identity::add_sudo_rule(&spec.identity)) {
        // A sandbox with a full disk must start, so that its user can free space.
        warn(&error);
    }
    if let Some(home) = spec.volumes.iter().find(|volume| volume.home)
        // A caller that sets another `HOME` keeps the image's entry.
        && (spec.read_only_root || spec.identity.envs.get("HOME").is_none_or(|set| home.path == Path::new(set)))
    {
        // An image without the file does not get one.
        let _ =
            passwd::update("/etc/passwd".as_ref(), (user.uid, user.gid), &home.path.to_string_lossy(), true);
    }
    if let Err(error) = keep_path(spec) {
        warn(&error);
    }
    if spec.read_only_root {
        remount("/".as_ref(), MsFlags::MS_RDONLY)?;
    }
    std::env::set_current_dir("/")
}

/// Makes login shells keep the sandbox's `PATH`.
fn keep_path(spec: &Spec) -> io::Result<()> {
    let read = |file: &str| layers::read_file(&["/".into()], file);
    let script = spec.identity.envs.get("PATH").and_then(|path| profile::script(path, read));
    let Some(script) = script else { return Ok(()) };
    let path = Path::new(profile::DIRECTORY).join(profile::SCRIPT);
    create_dir(profile::DIRECTORY.as_ref())?;
    // It may be a link or a FIFO.
    let _ = fs::remove_file(&path);
    File::create_new(&path)
        .and_then(|mut file| file.write_all(script.as_bytes()).inspect_err(|_| _ = fs::remove_file(&path)))
        .cannot(format_args!("write {}", path.display()))
}

fn engine_storage(name: &str) -> PathBuf {
    format!("disk/data/nested-{name}").into()
}

/// Whether a container engine is installed, or the disk has storage for one.
fn has_engine() -> bool {
    let is_in = |dir: &str| ENGINE_PROGRAMS.iter().any(|name| Path::new(dir).join(name).exists());
    ["/usr/bin", "/usr/sbin", "/usr/local/bin"].into_iter().any(is_in)
        || ENGINES.into_iter().any(|name| engine_storage(name).exists())
}

/// Binds a directory of the disk at `/var/lib/NAME`, because overlayfs cannot keep a writable layer on another overlay.
/// It hides no files that the image or an earlier sandbox has put there.
fn mount_engine_storage(name: &str) -> io::Result<()> {
    let stored = engine_storage(name);
    let target = Path::new("/var/lib").join(name);
    if has_files(&target, MAX_DEPTH) && !has_files(&stored, MAX_DEPTH) {
        return Ok(());
    }
    create_dir(&target)?;
    if !stored.exists() {
        let original = fs::metadata(&target)?;
        create_dir(&stored)?;
        chown(&stored, Some(original.uid()), Some(original.gid()))?;
        fs::set_permissions(&stored, original.permissions())?;
    }
    bind_or_move(&stored, &target, MsFlags::MS_BIND)
}

/// Whether `path` is more than a tree of empty directories, which packages install.
fn has_files(path: &Path, depth: usize) -> bool {
    let Ok(found) = fs::symlink_metadata(path) else { return false };
    !found.is_dir()
        || depth == 0
        || fs::read_dir(path).into_iter().flatten().flatten().any(|entry| has_files(&entry.path(), depth - 1))
}

/// Mounts a volume's disk, and returns the directory that the sandbox gets.
fn prepare_volume(volume: &Volume, at: &Path, user: &User) -> io::Result<PathBuf> {
    mount_disk(&volume.serial, at, volume.read_only, &volume.path)?;
    let mut data = at.join("data");
    if volume.read_only && !data.exists() {
        data = "empty".into();
    }
    create_dir(&data)?;
    if !volume.read_only && (volume.home || fs::read_dir(&data)?.next().is_none()) {
        let owned = home_owner::hand_over(&data, Owner::new(user.uid, user.gid));
        owned.cannot(format_args!("set the owner of {}", volume.path.display()))?;
    }
    if volume.home {
        let source = home::Source {
            layers: &["/".into()],
            home: user.home.as_ref(),
            uid: user.uid,
            gid: user.gid,
            stored_id: &|id| id,
        };
        if let Err(error) = home::fill(&data, &source).cannot("copy the image's files into the home") {
            warn(&error);
        }
    }
    Ok(data)
}

fn bind_volume(volume: &Volume, data: &Path) -> io::Result<()> {
    create_dir(&volume.path)?;
    bind_or_move(data, &volume.path, MsFlags::MS_BIND)?;
    remount(&volume.path, if volume.read_only { UNPRIVILEGED | MsFlags::MS_RDONLY } else { UNPRIVILEGED })
}

/// Mounts an ext4 disk, and grows its file system to the disk's size. The sandbox knows it as `path`.
fn mount_disk(serial: &str, at: &Path, read_only: bool, path: &Path) -> io::Result<()> {
    let path = path.display();
    let disk = devices::disk(serial).cannot(format_args!("find the disk for {path}"))?;
    create_dir(at)?;
    let attempt = |flags, options| nix::mount::mount(Some(&disk), at, Some("ext4"), flags, Some(options));
    let mounted = if read_only {
        // The journal of a read-only disk cannot be replayed.
        attempt(MsFlags::MS_RDONLY, "").or_else(|_| attempt(MsFlags::MS_RDONLY, "noload"))
    } else {
        // Holes read as zeros, so the inode tables need no initialization.
        attempt(NO_FLAGS, "noinit_itable,discard,errors=remount-ro")
    };
    mounted.map_err(|error| {
        io::Error::other(format!(
            "cannot mount the disk for {path}: its ext4 file system is missing or damaged ({error}); \
             create a volume from a snapshot"
        ))
    })?;
    if !read_only && let Err(error) = grow(&disk, at).cannot(format_args!("grow the file system of {path}")) {
        warn(&error);
    }
    Ok(())
}

fn grow(disk: &Path, mounted: &Path) -> io::Result<()> {
    let bytes = File::open(disk)?.seek(SeekFrom::End(0))?;
    let top = File::open(mounted)?;
    Ok(rustix::fs::ext4_ioc_resize_fs(&top, bytes / rustix::fs::fstatvfs(&top)?.f_bsize)?)
}

fn add_files(is_bound: bool) -> io::Result<()> {
    create_dir("/etc".as_ref())?;
    for name in identity::FILES {
        let original = Path::new(name);
        let target = Path::new("/etc").join(name);
        // A bound file needs a mount point, which a copy also provides.
        let is_in_place = (is_bound && target.is_file()) || identity::copy(original, &target).is_ok();
        if is_bound || !is_in_place {
            bind_or_move(original, &target, MsFlags::MS_BIND)?;
            remount(&target, UNPRIVILEGED | MsFlags::MS_RDONLY)?;
        }
    }
    // Most images have this link already.
    let _ = symlink("/proc/mounts", "/etc/mtab");
    Ok(())
}

/// Binds or moves a mount.
fn bind_or_move(source: &Path, target: &Path, flags: MsFlags) -> io::Result<()> {
    nix::mount::mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .cannot(format_args!("mount {}", target.display()))
}

fn remount(path: &Path, flags: MsFlags) -> io::Result<()> {
    bind_or_move(path, path, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags)
}

fn create_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).cannot(format_args!("create the directory {}", path.display()))
}

/// Writes to the sandbox's log.
fn warn(error: &io::Error) {
    let _ = writeln!(io::stderr(), "sandkeeper: {error}");
}
