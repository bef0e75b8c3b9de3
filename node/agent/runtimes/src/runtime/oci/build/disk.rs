//! The disk space of one build, and its limit.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_agent_shim::cgroup::Group;

use crate::runtime::stats::Footprint;

/// The result of a scan is reused for this many times its duration, and at least for the interval.
const REUSE_FACTOR: u32 = 5;
const SHORTEST_INTERVAL: Duration = Duration::from_millis(50);
/// The disk limit allows one inode for this many bytes, so that it also bounds inodes.
const BYTES_PER_INODE: u64 = 4_096;

/// The directories of a build: its contexts, layers, cache mounts and temporary files.
#[derive(Debug)]
pub(in crate::runtime::oci) struct BuildDisk {
    /// 0: unlimited.
    max_bytes: u64,
    /// The control group of its steps.
    group: Option<Group>,
    directories: Mutex<BTreeSet<PathBuf>>,
    /// Until when the build counts as within its limit.
    passes_until: Mutex<Instant>,
}

impl BuildDisk {
    pub(super) fn new(max_bytes: u64, group: Option<Group>) -> Self {
        Self { max_bytes, group, directories: Mutex::default(), passes_until: Mutex::new(Instant::now()) }
    }

    pub(super) fn limit(&self) -> Footprint {
        Footprint { bytes: self.max_bytes, inodes: self.max_bytes / BYTES_PER_INODE }
    }

    pub(super) fn add(&self, directory: &Path) {
        self.directories.lock().insert(directory.to_owned());
    }

    pub(super) fn directories(&self) -> Vec<PathBuf> {
        self.directories.lock().iter().cloned().collect()
    }

    /// Like [`Self::check_now`], at a bounded share of the time.
    pub(super) fn check(&self) -> io::Result<()> {
        if Instant::now() < *self.passes_until.lock() {
            return Ok(());
        }
        self.check_now()
    }

    /// Fails if the build exceeds its limit. Blocks.
    pub(super) fn check_now(&self) -> io::Result<()> {
        if self.max_bytes == 0 {
            return Ok(());
        }
        let began = Instant::now();
        let directories = self.directories();
        let holders = self.group.as_ref().zip(directories.first().and_then(|first| first.parent()));
        let unlinked = holders.map_or_default(|(group, disk)| Footprint::unlinked(group, disk));
        let used = Footprint::below(directories, Footprint::TIME_LIMIT).plus(unlinked);
        if used.bytes > self.max_bytes || used.inodes > self.limit().inodes {
            let reason = format!(
                "the build uses more than its {} MiB of disk space; write less, or ask an operator to raise the \
                 namespace's --max-build-disk",
                self.max_bytes >> 20
            );
            return Err(io::Error::new(ErrorKind::StorageFull, reason));
        }
        *self.passes_until.lock() = Instant::now() + SHORTEST_INTERVAL.max(began.elapsed() * REUSE_FACTOR);
        Ok(())
    }
}
