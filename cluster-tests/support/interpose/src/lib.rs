//! Replaces the C library's clocks, randomness, writes and free disk space in the program that links this crate.
//!
//! Timers, hash tables, `select!`, UUIDs and `rand` all end in these functions, so they become deterministic in the product and in
//! its dependencies alike. A thread has the real clocks until it calls [`set_clocks`], and real randomness until it calls [`seed`].

use std::cell::{Cell, RefCell};
use std::ffi::{c_char, c_int, c_long, c_uint};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The size of every file system.
pub const DISK_BYTES: u64 = 64 << 30;

/// Decides whether a call fails, and with which `errno`.
pub type Faults = fn(Call) -> Option<c_int>;

/// A call that changes a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// `write` or `pwrite`.
    Write,
    /// `fsync` or `fdatasync`.
    Sync,
}

thread_local! {
    static CLOCKS: Cell<Option<(Duration, Duration)>> = const { Cell::new(None) };
    static FREE_BYTES: Cell<u64> = const { Cell::new(DISK_BYTES) };
    static FAULTS: Cell<Option<Faults>> = const { Cell::new(None) };
    static RANDOM: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Stops this thread's monotonic clocks at `uptime`, and its wall clock at `since_epoch`.
pub fn set_clocks(uptime: Duration, since_epoch: Duration) {
    CLOCKS.set(Some((uptime, since_epoch)));
}

/// Derives this thread's randomness from `seed`. Call it first on a new thread, because libraries cache what they draw.
pub fn seed(seed: u64) {
    RANDOM.set(Some(StdRng::seed_from_u64(seed)));
}

/// Sets the free space of every file system, for this thread.
pub fn set_free_bytes(bytes: u64) {
    FREE_BYTES.set(bytes);
}

/// Lets `faults` fail this thread's writes and syncs, except on the standard streams. Returns the previous function.
pub fn set_faults(faults: Option<Faults>) -> Option<Faults> {
    FAULTS.replace(faults)
}

/// Makes a system call, unless a fault fails it.
fn unless_failed(call: Call, file: c_int, system_call: impl FnOnce() -> c_long) -> c_long {
    let faults = FAULTS.get().filter(|_| file > libc::STDERR_FILENO);
    let Some(errno) = faults.and_then(|faults| faults(call)) else { return system_call() };
    // SAFETY: this is the address of the thread's own `errno`.
    unsafe { libc::__errno_location().write(errno) };
    -1
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(file: c_int, data: *const libc::c_void, length: usize) -> isize {
    // SAFETY: the system call has the contract of this function.
    unless_failed(Call::Write, file, || unsafe { libc::syscall(libc::SYS_write, file, data, length) })
        as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(file: c_int, data: *const u8, length: usize, offset: i64) -> c_long {
    // SAFETY: the system call has the contract of this function.
    let write = || unsafe { libc::syscall(libc::SYS_pwrite64, file, data, length, offset) };
    unless_failed(Call::Write, file, write)
}

#[unsafe(no_mangle)]
extern "C" fn fsync(file: c_int) -> c_int {
    // SAFETY: the system call uses no memory of the process.
    unless_failed(Call::Sync, file, || unsafe { libc::syscall(libc::SYS_fsync, file) }) as c_int
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(file: c_int) -> c_int {
    fsync(file)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some((uptime, since_epoch)) = CLOCKS.get() else {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let now = if matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) {
        since_epoch
    } else {
        uptime
    };
    // SAFETY: the caller passes a writable `timespec`.
    unsafe { time.write(libc::timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() }) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: c_uint) -> isize {
    RANDOM.with_borrow_mut(|random| {
        let Some(random) = random else {
            // SAFETY: the system call has the contract of this function.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
        };
        for index in 0..length {
            // SAFETY: the caller passes `length` writable bytes.
            unsafe { buffer.add(index).write(random.random()) };
        }
        length as isize
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(_path: *const c_char, found: *mut libc::statvfs) -> c_int {
    // SAFETY: the caller passes a writable `statvfs`, which has only integers.
    let found = unsafe {
        found.write_bytes(0, 1);
        &mut *found
    };
    [found.f_bsize, found.f_frsize] = [4096; 2];
    [found.f_blocks, found.f_files, found.f_ffree, found.f_favail] = [DISK_BYTES / 4096; 4];
    [found.f_bfree, found.f_bavail] = [FREE_BYTES.get() / 4096; 2];
    0
}
