//! Restores a container with CRIU, whose hook gives it its new identity before any of its processes runs.
//!
//! Architecture invariant: memory is restored only with the files that it was saved with. The hook therefore deletes the
//! memory image before any file changes. It first removes the mark [`PENDING`], and fails if an agent has removed that to cancel the restore.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, setns};
use rustix::io::{FdFlags, fcntl_setfd};
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::overlay::with_own_directory;

use crate::container_spec::{ContainerSpec, Restore};
use crate::watch::required;
use crate::{RESUME, SandboxDir, StageError};

/// The directory with CRIU's decrypted files, in the sandbox's directory.
pub const FILES: &str = "criu";
/// The socket in that directory at which the agent serves a streamed restore.
pub const SOCKET: &str = "streamer-serve.sock";
/// CRIU's log there.
pub const LOG: &str = "criu.log";
/// This file exists there until the memory image is consumed or the restore is cancelled.
pub const PENDING: &str = "restore.pending";
/// CRIU's key of the network namespace, which the agent provides.
pub const NETWORK: &str = "network";
/// Lets a socket listen on the address that the sandbox had before.
const NONLOCAL_BIND: &str = "/proc/sys/net/ipv4/ip_nonlocal_bind";
const MAX_LOG_BYTES: u64 = 1 << 20;
/// The kernel's limit.
const MAX_HOSTNAME_BYTES: usize = 64;

/// CRIU, ready to be executed.
pub(super) struct Criu {
    pub(super) command: Command,
    /// The descriptors that its arguments name. They must stay open until the exec.
    _inherited: Vec<OwnedFd>,
}

/// Prepares CRIU and its hook. The calling process must be in the sandbox's network, with the root mounted and the
/// container's output as its standard output.
pub(super) fn prepare(
    dir: &SandboxDir,
    container: &ContainerSpec,
    restore: &Restore,
    pid_file: &Path,
) -> io::Result<Criu> {
    let files = dir.path().join(FILES);
    let hook = dir.path().join(FILES).join("hook");
    // An upgrade may have replaced the program's file. The shim still runs it.
    let script = format!(
        "#!/bin/sh\n[ \"$CRTOOLS_SCRIPT_ACTION\" != post-restore ] || exec /proc/{}/exe {RESUME} --spec \"$SPEC\"\n",
        std::os::unix::process::parent_id()
    );
    File::options().write(true).create_new(true).mode(0o700).open(&hook)?.write_all(script.as_bytes())?;
    fs::write(NONLOCAL_BIND, "1")?;

    let mut command = Command::new(&restore.program);
    command
        .env_clear()
        .env("SPEC", dir.spec())
        // The full path could be too long for the address of a socket.
        .current_dir(&files)
        .args(["restore", "--restore-detached", "--images-dir=."])
        .args(restore.is_streamed.then_some("--stream"))
        .args(&restore.arguments);
    for (option, path) in [
        ("--log-file", dir.path().join(LOG).as_path()),
        ("--pidfile", pid_file),
        ("--root", &container.rootfs),
        ("--action-script", &hook),
    ] {
        command.arg(option).arg(path);
    }
    command.arg(format!("--inherit-fd=fd[1]:{}", restore.output));
    let mut inherited = Vec::new();
    let mut inherit = |fd: OwnedFd, name: &str| {
        fcntl_setfd(&fd, FdFlags::empty())?;
        command.arg(format!("--inherit-fd=fd[{}]:{name}", fd.as_raw_fd()));
        inherited.push(fd);
        io::Result::Ok(())
    };
    inherit(File::open("/proc/self/ns/net")?.into(), NETWORK)?;
    for inode in &restore.connections {
        // The supervisor finds that its caller has gone.
        inherit(UnixStream::pair()?.0.into(), &format!("socket:[{inode}]"))?;
    }
    Ok(Criu { command, _inherited: inherited })
}

/// The first error in a log of CRIU, which names the cause. Blocks.
pub fn first_error(log: &Path) -> Option<String> {
    let lines = BufReader::new(File::open(log).ok()?.take(MAX_LOG_BYTES)).split(b'\n').map_while(Result::ok);
    let errors =
        lines.filter_map(|line| Some(String::from_utf8_lossy(&line).split_once("Error (")?.1.to_owned()));
    // CRIU goes on without a higher limit, and copies a deleted file that it cannot link.
    let mut causes =
        errors.filter(|error| !error.contains("RLIMIT_NOFILE") && !error.contains("trim failed"));
    Some(format!("CRIU: {:.500}", causes.next()?.split_once("): ")?.1.replace(char::is_control, " ")))
}

/// The hook. `spec` is in the sandbox's directory.
pub(crate) fn resume(spec: &Path) -> Result<(), StageError> {
    let dir = SandboxDir::containing(spec);
    let spec = required(dir.read_spec(), "spec.json")?;
    let restore = spec.container.as_ref().and_then(|container| container.restore.as_ref());
    let restore = required(Ok(restore), "the restore in spec.json")?;
    if restore.is_streamed {
        check_server(&dir).map_err(StageError::context("the agent has stopped sending the saved memory"))?;
    }
    let failed = || StageError::context("cannot rename the restored container");
    let pid = std::env::var("CRTOOLS_INIT_PID").map_err(io::Error::other).map_err(failed())?;
    set_names(&pid, &spec.sandbox.name).map_err(failed())?;
    let pending = dir.path().join(PENDING);
    fs::remove_file(&pending).map_err(FileFault::of("remove", &pending))?;
    files::remove(&restore.memory_image)?;
    files::sync_dir(restore.memory_image.parent().unwrap_or(Path::new("/")))?;
    replace_files(&pid, restore).map_err(failed())
}

/// Fails if the agent has died or failed. CRIU may then have taken a part of a file for all of it.
fn check_server(dir: &SandboxDir) -> io::Result<()> {
    let files = File::open(dir.path().join(FILES))?;
    UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", files.as_raw_fd())).map(drop)
}

fn set_names(pid: &str, name: &str) -> io::Result<()> {
    fs::write(NONLOCAL_BIND, "0")?;
    setns(File::open(format!("/proc/{pid}/ns/uts"))?, CloneFlags::CLONE_NEWUTS)?;
    Ok(nix::unistd::sethostname(&name[..name.floor_char_boundary(MAX_HOSTNAME_BYTES)])?)
}

fn replace_files(pid: &str, restore: &Restore) -> io::Result<()> {
    let files = restore
        .files
        .iter()
        .map(|(source, path)| Ok((path, fs::read(source)?, fs::metadata(source)?.mode())));
    let files = files.collect::<io::Result<Vec<_>>>()?;
    among_files_of(&pid, || {
        for (path, content, mode) in files {
            // A bound file is up to date already, and a full disk must not keep the sandbox down.
            let new = path.with_file_name(".sandkeeper-new");
            let _ = fs::remove_file(&new);
            let created = File::options().write(true).create_new(true).mode(mode).open(&new);
            let written = created.and_then(|mut file| file.write_all(&content));
            let replaced = written.and_then(|()| fs::rename(&new, path));
            if replaced.is_err() {
                let _ = fs::remove_file(&new);
            }
        }
        Ok(())
    })
}

/// Runs `work` in the mount namespace of a container's process, where no link leads to the host's files. Blocks.
pub fn among_files_of<T: Send>(
    pid: &impl std::fmt::Display,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    with_own_directory(|| {
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        nix::sys::stat::umask(nix::sys::stat::Mode::empty());
        work()
    })
}
