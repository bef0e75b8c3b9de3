//! Safe wrappers of the few system calls that no library wraps. This is the only crate that may use `unsafe`.

pub mod devices;
pub mod namespaces;
pub mod seccomp;

use std::ffi::c_int;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::ioctl::{IntegerSetter, NoArg, Opcode, Setter, Updater, ioctl, opcode};

const RNDADDENTROPY: Opcode = opcode::write::<[c_int; 2]>(b'R', 0x03);
const RNDRESEEDCRNG: Opcode = opcode::none(b'R', 0x07);
const TUNSETIFF: Opcode = opcode::write::<c_int>(b'T', 202);
const TUNSETPERSIST: Opcode = opcode::write::<c_int>(b'T', 203);
const TUNSETOWNER: Opcode = opcode::write::<c_int>(b'T', 204);
const SIOCSIFFLAGS: Opcode = 0x8914;
const IFF_UP: u16 = 0x0001;
const IFF_TAP: u16 = 0x0002;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;

/// `struct rand_pool_info` with 32 bytes.
#[repr(C)]
struct Entropy {
    bits: c_int,
    length: c_int,
    bytes: [u8; 32],
}

/// `struct ifreq` with the member `ifr_flags`.
#[repr(C, align(8))]
struct InterfaceRequest {
    name: [u8; 16],
    flags: u16,
    padding: [u8; 22],
}

/// Adds `seed` to the kernel's entropy pool, and makes all later random bytes depend on it. Needs `CAP_SYS_ADMIN`.
pub fn reseed_random(seed: &[u8; 32]) -> io::Result<()> {
    let device = File::open("/dev/urandom")?;
    let entropy = Entropy { bits: 256, length: 32, bytes: *seed };
    // SAFETY: RNDADDENTROPY reads two integers and then `length` bytes, which is all of `Entropy`.
    unsafe { ioctl(&device, Setter::<RNDADDENTROPY, Entropy>::new(entropy)) }?;
    // SAFETY: RNDRESEEDCRNG takes no argument.
    Ok(unsafe { ioctl(&device, NoArg::<RNDRESEEDCRNG>::new()) }?)
}

/// Attaches to the tap device `name` in the calling thread's network namespace, and creates it if it is missing. Frames
/// have a virtio header. The descriptor is closed on exec.
pub fn open_tap(name: &str) -> io::Result<OwnedFd> {
    let flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR;
    let mut request = InterfaceRequest { name: [0; 16], flags, padding: [0; 22] };
    if name.len() >= request.name.len() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "an interface name has at most 15 bytes"));
    }
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    let device = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`, which has at most the 40 bytes of `InterfaceRequest`.
    // Every bit pattern is valid for its fields.
    unsafe { ioctl(&device, Updater::<TUNSETIFF, InterfaceRequest>::new(&mut request)) }?;
    Ok(device.into())
}

/// Creates the tap device `name` for the user `owner`. It lasts as long as the calling thread's network namespace.
pub fn create_tap(name: &str, owner: u32) -> io::Result<()> {
    let tap = open_tap(name)?;
    // SAFETY: TUNSETOWNER takes a user id by value.
    unsafe { ioctl(&tap, IntegerSetter::<TUNSETOWNER>::new_usize(owner as usize)) }?;
    // SAFETY: TUNSETPERSIST takes a flag by value.
    Ok(unsafe { ioctl(&tap, IntegerSetter::<TUNSETPERSIST>::new_usize(1)) }?)
}

/// Brings up the loopback interface of the calling thread's network namespace.
pub fn enable_loopback() -> io::Result<()> {
    let mut request = InterfaceRequest { name: [0; 16], flags: IFF_UP, padding: [0; 22] };
    request.name[..2].copy_from_slice(b"lo");
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    // SAFETY: SIOCSIFFLAGS reads one `struct ifreq`, which has at most the 40 bytes of `InterfaceRequest`.
    Ok(unsafe { ioctl(&socket, Setter::<SIOCSIFFLAGS, InterfaceRequest>::new(request)) }?)
}

/// Reads the CPU's time stamp counter. Returns 0 on architectures other than x86-64.
pub fn timestamp_counter() -> u64 {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 CPU has this instruction, and it accesses no memory.
    return unsafe { std::arch::x86_64::_rdtsc() };
    #[cfg(not(target_arch = "x86_64"))]
    0
}

/// Sends any signal to another process. The safe wrappers of nix and rustix lack the real-time signals.
pub fn send_signal(pid: i32, signal: i32) -> io::Result<()> {
    use rustix::process::{Pid, Signal, getpid, kill_process};
    let pid = Pid::from_raw(pid.max(0)).filter(|pid| *pid != getpid() && (1..=64).contains(&signal));
    let pid = pid.ok_or(ErrorKind::InvalidInput)?;
    // SAFETY: the number is a valid signal. It goes to another process, so this one's C library is unaffected.
    Ok(kill_process(pid, unsafe { Signal::from_raw_unchecked(signal) })?)
}

/// Starts to write all of a file's dirty pages. That makes them read-only in every shared mapping until the next write.
pub fn start_writeback(file: &File) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
    // SAFETY: the call takes an open descriptor and numbers, and accesses no memory of this process.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
