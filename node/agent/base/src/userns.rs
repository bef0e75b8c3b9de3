//! Maps the user and group ids of containers to those of the host (`agent --userns`).
//!
//! Every agent uses the same range, so a volume keeps its owners when it moves between agents. The files of images and
//! volumes are stored with host ids, because containerd 1.6 and runc 1.1 have no id-mapped mounts.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::OnceLock;

use rustix::fs::{XattrFlags, lgetxattr, lremovexattr, lsetxattr};

use crate::spec::SandboxSpec;

/// The host id of container root. It is above the ranges of `/etc/subuid` and systemd.
pub const FIRST_HOST_ID: u32 = 2_000_000_000;
/// The number of ids that a container has. No id is both a container's and the host id of one.
pub const MAPPED_IDS: u32 = FIRST_HOST_ID;
/// Owns the files whose ids have no mapping. Container root could not use them otherwise.
const NOBODY: u32 = 65_534;
/// A top directory that belongs to one of the first this many host ids is shifted, even without [`SHIFTED`].
const UNMARKED_IDS: u32 = 100_000_000;
/// The extended attribute of a top directory whose tree has host ids.
const SHIFTED: &str = "trusted.sandkeeper.shifted";
/// The extended attribute with a program's file capabilities.
const CAPABILITIES: &str = "security.capability";
/// The extended attribute of a top directory whose tree is being converted.
const CONVERTING: &str = "trusted.sandkeeper.converting";
/// The setuid and setgid bits of a mode.
const SETID: u32 = 0o6000;

/// How container ids relate to host ids.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IdMap {
    /// They are the same.
    #[default]
    Identity,
    /// Containers have a user namespace whose ids start at [`FIRST_HOST_ID`].
    Shifted,
    /// The agent itself runs in a user namespace with this many ids, which its containers share.
    Rootless(u32),
}

/// The number of ids in the user namespace that this process has entered (`shim::rootless`).
pub static ROOTLESS_IDS: OnceLock<u32> = OnceLock::new();

/// Whether this process is root only in a user namespace that it has entered.
pub fn is_rootless() -> bool {
    ROOTLESS_IDS.get().is_some()
}

/// Whether this process was started as root.
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root() && !is_rootless()
}

impl IdMap {
    pub fn new(userns: bool) -> Self {
        match ROOTLESS_IDS.get() {
            Some(count) => Self::Rootless(*count),
            None if userns => Self::Shifted,
            None => Self::Identity,
        }
    }

    /// The map of one sandbox on an agent with this map. Root of a nesting container is never the host's.
    #[must_use]
    pub fn for_sandbox(self, sandbox: &SandboxSpec) -> Self {
        if self == Self::Identity && sandbox.nesting() { Self::Shifted } else { self }
    }

    /// The host id of a container's id. An id that has no mapping becomes nobody, or root if the agent is rootless.
    pub fn host(self, id: u32) -> u32 {
        match self {
            Self::Shifted if id < MAPPED_IDS => FIRST_HOST_ID + id,
            Self::Shifted => FIRST_HOST_ID + NOBODY,
            Self::Rootless(count) if id >= count => 0,
            _ => id,
        }
    }

    /// The owner that a file should have under this map, whichever map it was written under.
    fn owner(self, file: &Metadata) -> (u32, u32) {
        let convert = |id: u32| {
            let inside = id.checked_sub(FIRST_HOST_ID).filter(|inside| *inside < MAPPED_IDS);
            self.host(inside.unwrap_or(id))
        };
        (convert(file.uid()), convert(file.gid()))
    }

    /// Converts a tree if its top directory shows that it was written under the other map, or that a conversion was
    /// interrupted. Blocks.
    pub fn adopt(self, top: &Path) -> io::Result<()> {
        let found = fs::symlink_metadata(top)?;
        let has = |mark: &str| lgetxattr(top, mark, &mut [0_u8; 1][..]).is_ok();
        let set = |mark: &str| lsetxattr(top, mark, b"1", XattrFlags::empty());
        let count = if has(SHIFTED) { MAPPED_IDS } else { UNMARKED_IDS };
        let is_shifted = (FIRST_HOST_ID..FIRST_HOST_ID + count).contains(&found.uid());
        let converts = has(CONVERTING) || is_shifted != (self == Self::Shifted);
        if converts {
            set(CONVERTING)?;
            self.convert(top)?;
        }
        let marked = match (self == Self::Shifted, has(SHIFTED)) {
            (true, false) => set(SHIFTED),
            (false, true) => lremovexattr(top, SHIFTED),
            _ => Ok(()),
        };
        // Without a conversion, a full volume must not prevent the start.
        if converts {
            marked.and_then(|()| lremovexattr(top, CONVERTING))?;
        }
        Ok(())
    }

    /// Changes the owners of all files in a tree to this map. Links are not followed, and nothing else may change the
    /// tree meanwhile. Blocks.
    pub fn convert(self, top: &Path) -> io::Result<()> {
        // Each path starts at its open parent, so the tree may be deeper than the longest path.
        let mut directories: Vec<(Option<Rc<File>>, PathBuf)> = vec![(None, top.to_owned())];
        while let Some((_parent, path)) = directories.pop() {
            let directory = Rc::new(File::open(path)?);
            for entry in fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
                let entry = entry?;
                let path = entry.path();
                let found = entry.metadata()?;
                self.convert_file(&path, &found)?;
                if found.is_dir() {
                    directories.push((Some(Rc::clone(&directory)), path));
                }
            }
        }
        self.convert_file(top, &fs::symlink_metadata(top)?)
    }

    fn convert_file(self, path: &Path, found: &Metadata) -> io::Result<()> {
        let (uid, gid) = self.owner(found);
        if (uid, gid) == (found.uid(), found.gid()) {
            return Ok(());
        }
        // The kernel clears a program's capabilities and setuid bits when its owner changes.
        let mut capabilities = [0_u8; 64];
        let length = found.is_file().then(|| lgetxattr(path, CAPABILITIES, &mut capabilities[..]).ok());
        lchown(path, Some(uid), Some(gid))?;
        if found.is_file() && found.mode() & SETID != 0 {
            fs::set_permissions(path, found.permissions())?;
        }
        if let Some(length) = length.flatten() {
            lsetxattr(path, CAPABILITIES, &capabilities[..length], XattrFlags::empty())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_tree_is_converted_both_ways_with_its_privileges_and_without_following_links() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        let outside = dir.path().join("outside");
        let program = top.join("bin/program");
        fs::create_dir_all(top.join("bin")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "").unwrap();
        symlink(&outside, top.join("link")).unwrap();
        fs::write(&program, "").unwrap();
        fs::hard_link(&program, top.join("same")).unwrap();
        lchown(&program, Some(1000), Some(50)).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o6755)).unwrap();
        // cap_net_raw=ep
        let net_raw = [[1, 0, 0, 2], [0, 0x20, 0, 0], [0; 4], [0; 4], [0; 4]].concat();
        lsetxattr(&program, CAPABILITIES, &net_raw, XattrFlags::empty()).unwrap();
        let owner = |path: &Path| fs::symlink_metadata(path).map(|found| (found.uid(), found.gid())).unwrap();
        for (map, root) in [(IdMap::Shifted, FIRST_HOST_ID), (IdMap::Identity, 0)] {
            map.adopt(&top).unwrap();
            assert_eq!([owner(&top), owner(&top.join("link"))], [(root, root); 2]);
            assert_eq!(owner(&program), (root + 1000, root + 50));
            assert_eq!([owner(&outside), owner(&outside.join("file"))], [(0, 0); 2]);
            assert_eq!(fs::metadata(&program).unwrap().mode() & 0o7777, 0o6755);
            let mut kept = [0_u8; 64];
            let length = lgetxattr(&program, CAPABILITIES, &mut kept[..]).unwrap();
            assert_eq!(kept[..length], net_raw);
        }
        // The top directory's owner alone does not show the map.
        for (inside, maps) in
            [(1_500_000_000, [IdMap::Shifted, IdMap::Identity]), (3_500_000_000, [IdMap::Identity; 2])]
        {
            lchown(&top, Some(inside), None).unwrap();
            for map in maps {
                map.adopt(&top).unwrap();
                assert_eq!(owner(&top).0, map.host(inside));
            }
        }
        // A conversion to the other map was interrupted.
        lsetxattr(&top, CONVERTING, b"1", XattrFlags::empty()).unwrap();
        lchown(top.join("bin"), Some(FIRST_HOST_ID), None).unwrap();
        IdMap::Identity.adopt(&top).unwrap();
        assert_eq!(owner(&top.join("bin")), (0, 0));
    }
}
