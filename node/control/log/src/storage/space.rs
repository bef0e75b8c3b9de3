//! The free space of the data directory, and when it is too low for new work.
//!
//! Every decision is written to the disks of a majority. While those are nearly full the leader refuses new work, which leaves
//! space for terminations, agent reports, housekeeping, membership changes and snapshots. See
//! `docs/develop/decisions/018-full-and-hung-disks.md`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use sandkeeper_async::try_blocking;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::storage::StorageError;
use crate::storage::files::failed;

/// The default low-water mark. Essential work needs far less: about 500 bytes for a termination, 50 MiB for a log database with
/// its journal, and a few hundred bytes per sandbox for a snapshot. The margin gives an operator about half a day.
pub const LOW_WATER: u64 = 512 << 20;
/// The default mark is at most this fraction of a small disk.
const MARK_DIVISOR: u64 = 10;
/// History takes at most this fraction of the disk, whatever the retention.
const HISTORY_DIVISOR: u64 = 4;
/// The polling interval. A node writes at most about 50 MiB of log in this time.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// One measurement of the file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The size of the file system, in bytes.
    pub total: u64,
    /// The bytes available to this process.
    pub free: u64,
    /// The low-water mark, in bytes.
    pub mark: u64,
    /// Free space fell below the mark and has not yet recovered to a quarter above it.
    pub low: bool,
}

impl DiskUsage {
    /// The usage after a new measurement. Hysteresis keeps a disk at the mark from flapping.
    fn next(self, free: u64, total: u64, setting: Option<u64>) -> Self {
        let mark = setting.unwrap_or(LOW_WATER.min(total / MARK_DIVISOR));
        let low = free < mark || (self.low && free < mark.saturating_add(mark / 4));
        Self { total, free, mark, low }
    }
}

/// The last measured disk usage of this node's data directory. Clones share it.
#[derive(Clone, Debug)]
pub struct DiskSpace {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    node: String,
    data_dir: PathBuf,
    setting: Option<u64>,
    usage: Mutex<DiskUsage>,
    /// What the other voters reported. Empty unless this node leads.
    others: Mutex<Others>,
}

#[derive(Debug, Default)]
struct Others {
    voters: usize,
    low: Vec<LowNode>,
}

/// Optional data always leaves this many bytes free: two log databases.
const LEAST_LEFT: u64 = 64 << 20;

impl DiskSpace {
    /// Takes the first measurement. Blocks.
    ///
    /// # Errors
    /// If the file system cannot be queried.
    pub fn open(node: &str, data_dir: &Path, setting: Option<u64>) -> Result<Self, StorageError> {
        let inner = Inner {
            node: node.to_owned(),
            data_dir: data_dir.to_owned(),
            setting,
            usage: Mutex::default(),
            others: Mutex::default(),
        };
        let space = Self { inner: Arc::new(inner) };
        space.measure().map_err(failed("check the free space of", &space.inner.data_dir))?;
        Ok(space)
    }

    /// The name of this node.
    pub fn node(&self) -> &str {
        &self.inner.node
    }

    /// The most bytes that history may take.
    pub fn for_history(&self) -> u64 {
        self.room().total / HISTORY_DIVISOR
    }

    /// The bytes available for optional data: what exceeds both twice the mark and `LEAST_LEFT`.
    pub fn to_spare(&self) -> u64 {
        let DiskUsage { free, mark, .. } = self.room();
        free.saturating_sub(mark.saturating_mul(2).max(LEAST_LEFT))
    }

    /// The last measurement.
    pub fn room(&self) -> DiskUsage {
        *self.inner.usage.lock()
    }

    /// Measures periodically until `stop`. If the disk hangs, the last measurement stays in effect.
    pub async fn watch(self, stop: CancellationToken) {
        let polls = async {
            loop {
                sleep(POLL_INTERVAL).await;
                let space = self.clone();
                match try_blocking(move || space.measure()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        warn!(path = %self.inner.data_dir.display(), %error, "cannot check the free disk space");
                    }
                    Err(error) => warn!(%error, "the disk space check failed"),
                }
            }
        };
        stop.run_until_cancelled(polls).await;
    }

    /// Why a leader must refuse new work: its own disk is low, or the voters with enough space are not a majority. A single
    /// follower with a full disk stops only itself.
    pub fn refusal(&self) -> Option<LowDisks> {
        let DiskUsage { free, mark, low, .. } = self.room();
        let others = self.inner.others.lock();
        let low_count = others.low.len() + usize::from(low);
        let lacks_majority =
            others.voters > 0 && others.voters - low_count.min(others.voters) <= others.voters / 2;
        if !low && !lacks_majority {
            return None;
        }
        let own = low.then(|| LowNode { node: self.inner.node.clone(), free, mark });
        Some(LowDisks(own.into_iter().chain(others.low.iter().cloned()).collect()))
    }

    /// Records the number of voters, and the other voters whose disks are low.
    pub fn note_others(&self, voters: usize, low: Vec<LowNode>) {
        *self.inner.others.lock() = Others { voters, low };
    }

    fn measure(&self) -> io::Result<()> {
        let found = statvfs(&self.inner.data_dir).map_err(io::Error::from)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
        self.note(bytes(found.blocks_available()), bytes(found.blocks()));
        Ok(())
    }

    fn note(&self, free: u64, total: u64) {
        let (before, now) = {
            let mut usage = self.inner.usage.lock();
            let before = *usage;
            *usage = before.next(free, total, self.inner.setting);
            (before, *usage)
        };
        let path = self.inner.data_dir.display();
        if now.low && !before.low {
            warn!(
                %path,
                "this node's disk is nearly full: {} free, and the low-water mark is {}. Free disk space. While this \
                 node is the leader, it refuses creates, resets and adoptions; other operations continue",
                Size(free),
                Size(now.mark)
            );
        } else if before.low && !now.low {
            info!(%path, "this node's disk has enough space again: {} free; accepting new work", Size(free));
        }
    }
}

/// A node whose disk is low.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LowNode {
    /// Its name.
    pub node: String,
    /// Its free space, in bytes.
    pub free: u64,
    /// Its low-water mark, bytes.
    pub mark: u64,
}

/// The reason why the leader refuses new work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "new work is refused because a disk is nearly full: {}. Free disk space there (see docs/operate/disks.md); sandboxes can \
     still be terminated",
    Nodes(.0)
)]
pub struct LowDisks(pub Vec<LowNode>);

struct Nodes<'a>(&'a [LowNode]);

impl fmt::Display for Nodes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, LowNode { node, free, mark }) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(
                f,
                "{separator}node {node} has {} free, and its low-water mark is {}",
                Size(*free),
                Size(*mark)
            )?;
        }
        Ok(())
    }
}

/// A number of bytes, displayed with a unit.
pub struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0..1024 => write!(f, "{} B", self.0),
            1024..1_048_576 => write!(f, "{} KiB", self.0 >> 10),
            _ => write!(f, "{} MiB", self.0 >> 20),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(setting: Option<u64>) -> DiskSpace {
        let directory = tempfile::tempdir().unwrap();
        DiskSpace::open("n1", directory.path(), setting).unwrap()
    }

    #[test]
    fn usage_matches_the_file_system() {
        let space = space(None);
        assert!(space.room().free > 0 && space.room().mark <= LOW_WATER, "{:?}", space.room());
        assert!(DiskSpace::open("n1", Path::new("/nowhere"), None).is_err());
    }

    #[test]
    fn the_mark_scales_down_on_small_disks_unless_configured() {
        let mark = |total, setting| DiskUsage::default().next(total, total, setting).mark;
        assert_eq!(mark(1 << 40, None), 512 * MIB);
        assert_eq!(mark(100 * MIB, None), 10 * MIB);
        assert_eq!(mark(100 * MIB, Some(60 * MIB)), 60 * MIB);
        assert!(!DiskUsage::default().next(0, 100 * MIB, Some(0)).low, "0 turns it off");
        let off = space(Some(0));
        off.note(LEAST_LEFT + 5, 1 << 40);
        assert_eq!(off.to_spare(), 5, "what is fetched must not fill the disk all the same");
    }

    #[test]
    fn a_low_disk_recovers_only_above_the_mark() {
        let space = space(Some(100 * MIB));
        for (free, low) in
            [(100, false), (99, true), (100, true), (124, true), (125, false), (100, false), (99, true)]
        {
            space.note(free * MIB, 1 << 40);
            assert_eq!((space.room().low, space.refusal().is_some()), (low, low), "{free} MiB");
        }
        let why = space.refusal().unwrap().to_string();
        assert!(why.contains("node n1 has 99 MiB free, and its low-water mark is 100 MiB"), "{why}");
    }

    #[test]
    fn the_leader_and_a_majority_need_disk_space() {
        let low = |name: &str| LowNode { node: name.into(), free: 1, mark: 2 };
        let space = space(Some(100 * MIB));
        space.note(200 * MIB, 1 << 40);
        space.note_others(3, vec![low("n2")]);
        assert_eq!(space.refusal(), None, "two of three have room");
        space.note_others(3, vec![low("n2"), low("n3")]);
        assert_eq!(space.refusal(), Some(LowDisks(vec![low("n2"), low("n3")])));
        space.note_others(5, vec![low("n2"), low("n3")]);
        assert_eq!(space.refusal(), None, "three of five have room");
        space.note_others(0, Vec::new());
        assert_eq!(space.refusal(), None, "it leads no more");
    }
}
