//! Observes system calls through seccomp's notifications. See seccomp_unotify(2).

use std::io;
use std::os::fd::{FromRawFd as _, OwnedFd};

use libc::{seccomp_data, seccomp_notif, seccomp_notif_resp, sock_fprog};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use seccompiler::BpfProgram;

const RECEIVE: Opcode = opcode::read_write::<seccomp_notif>(b'!', 0);
const SEND: Opcode = opcode::read_write::<seccomp_notif_resp>(b'!', 1);

/// Installs a filter. Each call for which it has the action `Log` waits for [`resume`] instead, and makes the returned
/// listener readable. The listener is closed on exec.
pub fn listen(mut program: BpfProgram) -> io::Result<OwnedFd> {
    for step in &mut program {
        if u32::from(step.code) == libc::BPF_RET && step.k == libc::SECCOMP_RET_LOG {
            step.k = libc::SECCOMP_RET_USER_NOTIF;
        }
    }
    let len = program.len().try_into().map_err(io::Error::other)?;
    let filter = sock_fprog { len, filter: program.as_mut_ptr().cast() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: The kernel only reads `filter` and its `len` instructions, which have the layout of `struct sock_filter`.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const filter) };
    if listener < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}

/// Lets one waiting call continue unchanged. `listener` must come from [`listen`] and be readable. This fails if a
/// signal has interrupted the call.
pub fn resume(listener: &OwnedFd) -> io::Result<()> {
    let data = seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
    let mut call = seccomp_notif { id: 0, pid: 0, flags: 0, data };
    // SAFETY: This writes one `struct seccomp_notif`, for whose fields every bit pattern is valid.
    unsafe { ioctl(listener, Updater::<RECEIVE, seccomp_notif>::new(&mut call)) }?;
    let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
    let mut response = seccomp_notif_resp { id: call.id, val: 0, error: 0, flags };
    // SAFETY: This reads one `struct seccomp_notif_resp`.
    Ok(unsafe { ioctl(listener, Updater::<SEND, seccomp_notif_resp>::new(&mut response)) }?)
}
