//! Named network namespaces, compatible with `ip netns`: `ip netns exec NAME ss -ltn` shows what a sandbox listens on.
//!
//! A namespace is a property of a thread. Work in one runs on a dedicated thread, so the async runtime's threads never
//! leave the host's. `rtnetlink` can also create namespaces, but it forks this multithreaded process and waits for the
//! child on the runtime.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

/// The directory of named namespaces.
pub const DIRECTORY: &str = "/run/netns";
/// The calling thread's namespace.
const OWN: &str = "/proc/thread-self/ns/net";

/// Replaces [`DIRECTORY`] for an agent without root.
static OWN_DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Keeps this process's namespaces in `dir`.
pub fn set_directory(dir: PathBuf) {
    OWN_DIRECTORY.get_or_init(|| dir);
}

fn directory() -> &'static Path {
    OWN_DIRECTORY.get().map_or(Path::new(DIRECTORY), PathBuf::as_path)
}

/// Creates a namespace that lasts until the returned file is closed, and moves the calling thread into it.
pub fn create_unnamed() -> io::Result<File> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    File::open(OWN)
}

/// The path of the namespace called `name`.
pub fn path(name: &str) -> PathBuf {
    directory().join(name)
}

/// Runs `work` on a new thread.
pub async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("network".to_owned()).spawn(move || {
        // The receiver is closed only when the agent shuts down.
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(|_| io::Error::other("the network thread panicked"))?
}

/// Runs `work` in the namespace at `path`, while the calling thread stays in its own. Blocks.
pub fn inside<T: Send>(path: &Path, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let done = std::thread::scope(|scope| scope.spawn(|| enter(path).and_then(|()| work())).join());
    done.map_err(|_| io::Error::other("the network thread panicked"))?
}

/// Creates a namespace at `path` and moves the calling thread into it.
pub fn create(path: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    name_own(path)
}

/// Gives the namespace of the process `pid` the name `path`, and moves the calling thread into it.
pub fn adopt(pid: u32, path: &Path) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    if namespace.metadata()?.ino() == fs::metadata(OWN)?.ino() {
        return Err(io::Error::other(format!("process {pid} is in the host's network")));
    }
    enter_open(&namespace)?;
    name_own(path)
}

/// Gives the calling thread's namespace the name `path`.
pub fn name_own(path: &Path) -> io::Result<()> {
    prepare_dir()?;
    // An existing file belongs to someone else: callers remove their own first.
    File::create_new(path)?;
    let none: Option<&str> = None;
    Ok(mount(Some(OWN), path, none, MsFlags::MS_BIND, none)?)
}

/// Moves the calling thread into the namespace at `path`.
pub fn enter(path: &Path) -> io::Result<()> {
    enter_open(&File::open(path)?)
}

/// Like [`enter`], for a namespace that is already open.
pub fn enter_open(namespace: &File) -> io::Result<()> {
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// Whether `path` is a namespace. After a reboot, the file may exist without one.
pub fn exists(path: &Path) -> io::Result<bool> {
    match statfs(path) {
        Ok(found) => Ok(found.filesystem_type() == NSFS_MAGIC),
        Err(Errno::ENOENT) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether `path` exists, as a namespace or as a leftover file.
pub fn is_named(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

/// Removes the name. The namespace itself goes away with its last process.
pub fn remove(path: &Path) -> io::Result<()> {
    if !is_named(path) {
        return Ok(());
    }
    loop {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            // Nothing is mounted there.
            Err(Errno::EINVAL) => break,
            Err(Errno::ENOENT) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// The names that start with `beginning`.
pub fn list(beginning: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        if let Ok(name) = entry?.file_name().into_string()
            && name.starts_with(beginning)
        {
            names.push(name);
        }
    }
    Ok(names)
}

/// Makes the directory a shared mount, as `ip netns` does. Otherwise a program with its own mount namespace would keep
/// a removed network namespace alive.
fn prepare_dir() -> io::Result<()> {
    fs::create_dir_all(directory())?;
    // Two concurrent mounts would hide each other's namespaces. `ip netns` takes the same lock.
    let dir = File::open(directory())?;
    dir.lock()?;
    let none: Option<&str> = None;
    let share = || mount(none, directory(), none, MsFlags::MS_SHARED, none);
    if share().is_err() {
        mount(Some(directory()), directory(), none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        share()?;
    }
    Ok(())
}
