//! The sizes of a sandbox's memory-backed file systems. All runtimes share this.
//!
//! Their files count towards the memory limit, and killing a process does not free them. If they could take all of the
//! memory, the kernel would kill one process after the other, and finally the sandbox. Together they therefore stay below
//! the limit, and a write that does not fit fails with `ENOSPC`.

/// An inode takes about 1 KiB of memory that the size does not count. There is one for this many bytes.
const BYTES_PER_INODE: u64 = 8 << 10;
const MIN_INODES: u64 = 2_048;
/// The usual size of `/dev` in a container.
const MAX_DEV_BYTES: u64 = 64 << 20;

/// The size of one tmpfs, in a sandbox whose memory is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tmpfs(u64);

impl Tmpfs {
    /// `/dev/shm` gets half of the memory, as on a Linux host.
    pub fn shm(memory_bytes: u64) -> Self {
        Self(memory_bytes / 2)
    }

    /// `/dev` holds little but devices.
    pub fn dev(memory_bytes: u64) -> Self {
        Self(MAX_DEV_BYTES.min(memory_bytes / 32))
    }

    /// One of `count` others, which share a quarter of the memory.
    pub fn scratch(memory_bytes: u64, count: usize) -> Self {
        Self(memory_bytes / 4 / count.max(1) as u64)
    }

    /// Never 0, which would mean no limit.
    pub fn bytes(self) -> u64 {
        self.0.max(1)
    }

    /// The mount options.
    pub fn options(self) -> [String; 2] {
        [format!("size={}", self.bytes()), format!("nr_inodes={}", MIN_INODES.max(self.0 / BYTES_PER_INODE))]
    }
}
