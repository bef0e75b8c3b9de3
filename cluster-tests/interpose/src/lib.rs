//! Replaces the C library's clocks, randomness and free disk space in the program that links this crate.
//!
//! Timers, hash tables, `select!`, UUIDs and `rand` all end in these functions, so they become deterministic in the product and in
//! its dependencies alike. A thread has the real clocks until it calls [`set_clocks`], and real randomness until it calls [`seed`].

use std::cell::{Cell, RefCell};
use std::ffi::{c_char, c_int, c_uint};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    static CLOCKS: Cell<Option<(Duration, Duration)>> = const { Cell::new(None) };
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

/// Every file system has 64 GiB, all free.
#[unsafe(no_mangle)]
unsafe extern "C" fn statvfs(_path: *const c_char, found: *mut libc::statvfs) -> c_int {
    // SAFETY: the caller passes a writable `statvfs`, which has only integers.
    let found = unsafe {
        found.write_bytes(0, 1);
        &mut *found
    };
    [found.f_bsize, found.f_frsize] = [4096; 2];
    [found.f_blocks, found.f_bfree, found.f_bavail, found.f_files, found.f_ffree, found.f_favail] =
        [1 << 24; 6];
    0
}
