//! The disk space and inodes that files take. Everything here blocks.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use sandkeeper_agent_shim::cgroup::Group;

/// A scan opens a directory with a longer path, and continues from there. The kernel refuses paths of 4,096 bytes.
const LONGEST_PATH: usize = 3_800;
/// The most directories that a scan keeps open.
const MAX_ANCHORS: u32 = 256;

/// What some files take of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    pub bytes: u64,
    pub inodes: u64,
}

impl Footprint {
    /// The longest measurement of one sandbox or build for an eviction or a limit.
    pub(in crate::runtime) const TIME_LIMIT: Duration = Duration::from_secs(10);

    pub(crate) fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, inodes: self.inodes + other.inodes }
    }

    /// The files below directories of one file system, without other file systems and the targets of links. After `limit`,
    /// it returns what it has found so far.
    pub(in crate::runtime) fn below(tops: Vec<PathBuf>, limit: Duration) -> Self {
        let device = tops.iter().find_map(|top| Some(fs::symlink_metadata(top).ok()?.dev()));
        let began = Instant::now();
        let mut bytes = 0;
        let mut inodes = 0.0_f64;
        let mut pending: Vec<_> = tops.into_iter().map(|top| (top, None::<Rc<File>>, 0)).collect();
        'scan: while let Some((mut dir, mut anchor, mut anchors)) = pending.pop() {
            if dir.as_os_str().len() > LONGEST_PATH
                && anchors < MAX_ANCHORS
                && let Ok(open) = File::options().read(true).custom_flags(nix::libc::O_DIRECTORY).open(&dir)
            {
                dir = format!("/proc/self/fd/{}", open.as_raw_fd()).into();
                anchor = Some(Rc::new(open));
                anchors += 1;
            }
            // The sandbox may remove files meanwhile.
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if began.elapsed() > limit {
                    break 'scan;
                }
                let Some(found) = entry.metadata().ok().filter(|found| Some(found.dev()) == device) else {
                    continue;
                };
                // Each hard link counts for its share.
                let names = if found.is_dir() { 1 } else { found.nlink().max(1) };
                bytes += found.blocks() * 512 / names;
                inodes += 1.0 / names as f64;
                pending.extend(found.is_dir().then(|| (entry.path(), anchor.clone(), anchors)));
            }
        }
        Self { bytes, inodes: inodes as u64 }
    }

    /// The deleted files that the processes of `group` keep open on the file system of `disk`.
    pub(crate) fn unlinked(group: &Group, disk: &Path) -> Self {
        // An overlay has device numbers of its own, but reports the size of the file system below it.
        let size = |path: &Path| rustix::fs::statvfs(path).ok().map(|found| found.f_blocks);
        let began = Instant::now();
        let ours = size(disk);
        let members = group.members().unwrap_or_default();
        let open = members.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
        let files: HashMap<u64, u64> = open
            .take_while(|_| began.elapsed() < Self::TIME_LIMIT)
            .map(|entry| entry.path())
            .filter(|path| {
                fs::read_link(path).is_ok_and(|name| name.to_string_lossy().ends_with(" (deleted)"))
            })
            .filter_map(|path| {
                fs::metadata(&path).ok().filter(|found| found.nlink() == 0 && size(&path) == ours)
            })
            .map(|found| (found.ino(), found.blocks() * 512))
            .collect();
        Self { bytes: files.values().sum(), inodes: files.len() as u64 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_reaches_files_beyond_the_longest_path() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        let outer = dir.path().join("outer");
        fs::write(&tree, "x").unwrap();
        for _ in 0..60 {
            fs::create_dir(&outer).unwrap();
            fs::rename(&tree, outer.join("n".repeat(255))).unwrap();
            fs::rename(&outer, &tree).unwrap();
        }
        assert_eq!(Footprint::below(vec![tree], Footprint::TIME_LIMIT).inodes, 60);
    }
}
