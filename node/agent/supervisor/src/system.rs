//! System calls that the server and its children share.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::{Uid, close, dup2_stderr, dup2_stdin, dup2_stdout, fchown};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::WaitStatus;

/// How long to wait before retrying a call that failed for lack of resources.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Blocks all signals, and makes sure that none stays ignored in the programs that this process starts.
pub fn block_signals() -> io::Result<()> {
    SigSet::all().thread_set_mask()?;
    fork::ensure_waitable_children()?;
    // Shells and `nohup` ignore these, and exec keeps that. It resets a handler, and this one never runs.
    let unused = Arc::new(AtomicBool::new(false));
    for signal in [
        Signal::SIGHUP,
        Signal::SIGINT,
        Signal::SIGQUIT,
        Signal::SIGTERM,
        Signal::SIGTSTP,
        Signal::SIGTTIN,
        Signal::SIGTTOU,
    ] {
        signal_hook::flag::register(signal as i32, Arc::clone(&unused))?;
    }
    Ok(())
}

/// Lets the signals that end a program end this process. A process that does not exec needs this after [`block_signals`].
pub(crate) fn exit_on_signals() -> io::Result<()> {
    for signal in [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM] {
        signal_hook::flag::register_conditional_default(signal as i32, Arc::new(AtomicBool::new(true)))?;
    }
    Ok(())
}

pub(crate) fn signal_fd(signals: &SigSet) -> io::Result<SignalFd> {
    Ok(SignalFd::with_flags(signals, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?)
}

/// Waits until a descriptor is ready or `deadline` passes. Returns for each whether it may be ready.
pub(crate) fn wait(fds: &mut [PollFd<'_>], deadline: Option<Instant>) -> Vec<PollFlags> {
    let timeout =
        deadline.and_then(|at| Timespec::try_from(at.saturating_duration_since(Instant::now())).ok());
    if poll(fds, timeout.as_ref()).is_ok() {
        return fds.iter().map(PollFd::revents).collect();
    }
    // The kernel is out of memory, or the limit of open files was lowered. All descriptors are non-blocking, so try them.
    std::thread::sleep(RETRY_DELAY);
    vec![PollFlags::IN; fds.len()]
}

/// The exit code of a process as a shell reports it.
pub(crate) fn exit_code(status: WaitStatus) -> i32 {
    status.exit_status().unwrap_or_else(|| 128 + status.terminating_signal().unwrap_or(0))
}

/// Opens `/dev/null`, or a pipe at EOF if the sandbox has no such device.
pub(crate) fn null() -> io::Result<OwnedFd> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/null").map(OwnedFd::from);
    match device {
        Ok(device) if file_type(&device) == Some(FileType::CharacterDevice) => Ok(device),
        _ => Ok(io::pipe()?.0.into()),
    }
}

/// Replaces standard input, output and error.
pub(crate) fn redirect([stdin, stdout, stderr]: [impl AsFd; 3]) -> io::Result<()> {
    dup2_stdin(stdin)?;
    dup2_stdout(stdout)?;
    Ok(dup2_stderr(stderr)?)
}

/// Makes `uid` own a pipe, so that the user can reopen it as `/dev/stdout`. gVisor may refuse.
pub(crate) fn give_pipe(pipe: impl AsFd, uid: u32) {
    if file_type(&pipe) == Some(FileType::Fifo) {
        let _ = fchown(pipe, Some(Uid::from_raw(uid)), None);
    }
}

fn file_type(fd: impl AsFd) -> Option<FileType> {
    fstat(fd).ok().map(|stat| FileType::from_raw_mode(stat.st_mode))
}

/// Closes all descriptors above standard error, except `keep`. Their owners must never use or drop them afterwards.
pub(crate) fn close_others(keep: &[RawFd]) {
    let names = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<RawFd> = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for fd in open.into_iter().filter(|fd| *fd > 2 && !keep.contains(fd)) {
        // One of them was the directory's, and is already closed.
        let _ = close(fd);
    }
}

/// Does nothing where the file is missing, as in gVisor.
pub(crate) fn set_oom_score_adj(value: i32) {
    if let Ok(mut file) = File::options().write(true).open("/proc/self/oom_score_adj") {
        let _ = io::Write::write_all(&mut file, value.to_string().as_bytes());
    }
}
