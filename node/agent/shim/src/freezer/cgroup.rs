//! The cgroup freezer. In version 1, a frozen process does not die of SIGKILL until it is thawed.

use std::path::{Path, PathBuf};
use std::{fs, io};

use procfs::process::{MountInfo, Process};

use crate::cgroup::tree::{ignore_missing, walk};
use crate::cgroup::{FREEZER_STATE, Group, THAWED};

/// The control file of version 2.
const FREEZE: &str = "cgroup.freeze";

/// A control group that can freeze its processes, including those of nested groups.
#[derive(Debug, PartialEq, Eq)]
pub enum Freezer {
    V1(PathBuf),
    V2(PathBuf),
}

impl Freezer {
    fn at(path: &Path) -> Option<Self> {
        if path.join(FREEZER_STATE).exists() {
            return Some(Self::V1(path.to_owned()));
        }
        path.join(FREEZE).exists().then(|| Self::V2(path.to_owned()))
    }

    /// The freezer among a sandbox's groups.
    pub fn among(groups: &[Group]) -> Option<Self> {
        groups.iter().find_map(|group| Self::at(&group.path))
    }

    /// The freezer that contains this process and is named after its container. Version 1 is preferred, as by runc.
    pub fn of_container(pid: i32, container_id: &str) -> Option<Self> {
        let groups = Process::new(pid).and_then(|process| process.cgroups()).ok()?.0;
        let mounts = Process::myself().and_then(|process| process.mountinfo()).ok()?.0;
        let v1 = groups.iter().find(|group| group.controllers.iter().any(|name| name == "freezer"));
        let group = v1.or_else(|| groups.iter().find(|group| group.hierarchy == 0))?;
        let own = Path::new(&group.pathname).ancestors().find(|path| path.ends_with(container_id))?;
        let is_its_hierarchy = |mount: &&MountInfo| match v1 {
            Some(_) => mount.fs_type == "cgroup" && mount.super_options.contains_key("freezer"),
            None => mount.fs_type == "cgroup2",
        };
        let mut mounts = mounts.iter().filter(is_its_hierarchy);
        mounts.find_map(|mount| Self::at(&mount.mount_point.join(own.strip_prefix(&mount.root).ok()?)))
    }

    /// Starts the freeze. [`Self::is_frozen`] reports when it is complete.
    pub(super) fn freeze(&self) -> io::Result<()> {
        match self {
            Self::V1(path) => fs::write(path.join(FREEZER_STATE), "FROZEN"),
            Self::V2(path) => fs::write(path.join(FREEZE), "1"),
        }
    }

    /// Whether all processes are frozen.
    pub fn is_frozen(&self) -> io::Result<bool> {
        let (file, frozen) = match self {
            Self::V1(path) => (path.join(FREEZER_STATE), "FROZEN"),
            Self::V2(path) => (path.join("cgroup.events"), "frozen 1"),
        };
        Ok(fs::read_to_string(file)?.lines().any(|line| line == frozen))
    }

    /// Whether a freeze was requested, even if it is not complete.
    fn is_freezing(&self) -> io::Result<bool> {
        let (file, thawed) = match self {
            Self::V1(path) => (path.join(FREEZER_STATE), THAWED),
            Self::V2(path) => (path.join(FREEZE), "0"),
        };
        Ok(fs::read_to_string(file)?.trim() != thawed)
    }

    /// Whether any thread is running, or ready to run.
    pub(super) fn has_running_thread(&self) -> io::Result<bool> {
        let (path, list) = match self {
            Self::V1(path) => (path, "tasks"),
            Self::V2(path) => (path, "cgroup.threads"),
        };
        let is_running = |id: &str| {
            let stat = id.parse().ok().and_then(|id| Process::new(id).and_then(|thread| thread.stat()).ok());
            stat.is_some_and(|stat| stat.state == 'R')
        };
        let mut found = false;
        walk(path, |group| {
            found = found || fs::read_to_string(group.join(list))?.lines().any(is_running);
            Ok(())
        })?;
        Ok(found)
    }

    /// Kills the processes if they are frozen, and thaws them so that they die. They run no more code.
    pub fn kill_and_thaw(&self) -> io::Result<()> {
        let (Self::V1(path) | Self::V2(path)) = self;
        let group = Group::without_limits(path.clone());
        let killed = if self.is_freezing().unwrap_or(false) { group.kill().map(drop) } else { Ok(()) };
        match self {
            // A nesting container may have paused containers of its own.
            Self::V1(_) => walk(path, |group| Self::V1(group.to_owned()).thaw()),
            Self::V2(_) => self.thaw(),
        }
        .and(killed)
    }

    /// Thaws the processes. A group that has been removed is not an error.
    pub fn thaw(&self) -> io::Result<()> {
        ignore_missing(match self {
            Self::V1(path) => fs::write(path.join(FREEZER_STATE), THAWED),
            Self::V2(path) => fs::write(path.join(FREEZE), "0"),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// The runtime tests use version 1 on a hybrid host, whose unified hierarchy can still freeze.
    #[test]
    #[ignore = "needs root"]
    fn version_2_freezes_and_thaws() {
        let mounts = Process::myself().unwrap().mountinfo().unwrap().0;
        let mount = mounts.iter().find(|mount| mount.fs_type == "cgroup2").expect("cgroup v2 is mounted");
        let path = mount.mount_point.join(format!("sandkeeper-test-{}", uuid::Uuid::new_v4()));
        let groups = [Group { path: path.clone(), settings: Vec::new() }];
        groups[0].make().unwrap();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        fs::write(path.join("cgroup.procs"), child.id().to_string()).unwrap();
        let freezer = Freezer::among(&groups).unwrap();
        let frozen = freezer.freeze().and_then(|()| crate::freezer::wait_until(|| freezer.is_frozen()));
        let thawed = freezer.thaw().and_then(|()| freezer.is_frozen());
        child.kill().unwrap();
        child.wait().unwrap();
        groups[0].remove().unwrap();
        assert_eq!(freezer, Freezer::V2(path));
        frozen.unwrap();
        assert!(!thawed.unwrap());
        freezer.thaw().expect("a removed group counts as thawed");
    }
}
