//! A machine's disk. Its faults reach the log in memory, and every file through the C library.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use nix::errno::Errno;
use sandkeeper_control_log::storage::log::DiskAccess;
use test_interpose::{Call, DISK_BYTES};

thread_local! {
    static CURRENT: RefCell<Rc<Disk>> = RefCell::default();
}

/// Faults set the public fields. Each belongs to one kind of fault.
#[derive(Default)]
pub struct Disk {
    /// The share of writes and syncs that fail with `EIO`.
    pub failing: Cell<f64>,
    /// The share of writes that fail with `ENOSPC`. The others find space in blocks that their files have.
    pub full: Cell<f64>,
    /// The free bytes, while they are few.
    pub low: Cell<Option<u64>>,
    failures: Cell<u64>,
}

impl Disk {
    /// Gives this disk to the code that runs next.
    pub fn enter(self: &Rc<Self>) {
        CURRENT.set(Rc::clone(self));
        test_interpose::set_free_bytes(free_bytes());
        test_interpose::set_faults((self.failing.get() + self.full.get() > 0.0).then_some(fault));
    }

    /// The number of calls that have failed.
    pub fn failures(&self) -> u64 {
        self.failures.get()
    }
}

/// The free space of the current machine.
pub fn free_bytes() -> u64 {
    CURRENT.with_borrow(|disk| if disk.full.get() > 0.0 { 0 } else { disk.low.get().unwrap_or(DISK_BYTES) })
}

fn fault(call: Call) -> Option<i32> {
    CURRENT.with_borrow(|disk| {
        let hits = |share: &Cell<f64>| share.get() > 0.0 && rand::random_bool(share.get());
        let errno = match call {
            Call::Write if hits(&disk.full) => Errno::ENOSPC,
            _ if hits(&disk.failing) => Errno::EIO,
            _ => return None,
        };
        disk.failures.update(|failures| failures + 1);
        Some(errno as i32)
    })
}

/// The faults of the current machine, for its log.
pub fn log_fault(access: DiskAccess) -> io::Result<()> {
    let call = if access == DiskAccess::Sync { Call::Sync } else { Call::Write };
    fault(call).map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(errno)))
}

/// Writes the simulator's own files, which are on no simulated disk.
pub fn unfailing<T>(work: impl FnOnce() -> T) -> T {
    let faults = test_interpose::set_faults(None);
    let result = work();
    test_interpose::set_faults(faults);
    result
}
