//! Spares a start a wait for the kernel (`docs/develop/decisions/044-the-cgroup-lock-is-primed.md`).
//!
//! Moving a process into a control group takes the host-wide lock `cgroup_threadgroup_rwsem`. The first writer after a
//! pause waits for an RCU grace period, but one that follows within another period does not (Linux,
//! `kernel/rcu/sync.c`). The agent takes that wait while the container is still being prepared, by moving itself into its
//! current group.

use std::fs::OpenOptions;
use std::io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::ProcessCGroup;
use procfs::process::{MountInfo, Process};
use sandkeeper_agent_shim::cgroup::{Controller, Hierarchy};
use sandkeeper_async::blocking;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// The interval between moves. It is less than a grace period, which is at least two kernel ticks (8 ms at 250 Hz).
const MOVE_INTERVAL: Duration = Duration::from_millis(5);
/// runc needs the lock about 40 ms into a start. A much longer start is waiting for its image or for other starts.
const LONGEST_PRIMING: Duration = Duration::from_millis(100);
/// The version 1 hierarchy for the moves. Only a counter depends on it.
const CONTROLLER: &str = "pids";

/// Primes the kernel's cgroup lock.
#[derive(Debug)]
pub(in crate::runtime) struct CgroupLock {
    /// None: the agent has no control groups.
    mount: Option<MountInfo>,
    /// One start primes the lock for all. Closed if priming is impossible.
    turn: Semaphore,
}

impl CgroupLock {
    /// Blocks.
    pub(in crate::runtime) fn find(hierarchy: &Hierarchy) -> Self {
        let own = match hierarchy {
            Hierarchy::V1(groups) => {
                groups.iter().find(|(of, _)| *of == Controller::Pids).map(|(_, own)| own)
            }
            Hierarchy::V2(own) => Some(own),
            Hierarchy::Unavailable(_) => None,
        };
        let has_own_group = |mount: &MountInfo| {
            mount.fs_type.starts_with("cgroup") && own.is_some_and(|own| own.starts_with(&mount.mount_point))
        };
        let mounts = Process::myself().and_then(|process| process.mountinfo());
        // A later mount hides an earlier one.
        Self { mount: mounts.into_iter().flatten().rfind(has_own_group), turn: Semaphore::new(1) }
    }

    /// Keeps the lock primed while a container starts.
    pub(in crate::runtime) async fn primed_for<T>(&self, start: impl Future<Output = T>) -> T {
        let mut start = std::pin::pin!(start);
        tokio::select! {
            started = &mut start => started,
            _ = timeout(LONGEST_PRIMING, self.keep_primed()) => start.await,
        }
    }

    async fn keep_primed(&self) {
        let Ok(_permit) = self.turn.acquire().await else { return };
        let Some(mount) = &self.mount else { return };
        loop {
            let mount = mount.clone();
            if let Err(error) = blocking(move || move_in_place(&mount)).await {
                tracing::info!(%error, "cannot write to the agent's control group; container starts will take a few \
                 milliseconds longer");
                // A lack of memory or descriptors is temporary.
                if matches!(error.kind(), NotFound | PermissionDenied | ReadOnlyFilesystem) {
                    self.turn.close();
                }
                return;
            }
            sleep(MOVE_INTERVAL).await;
        }
    }
}

/// Moves this process into its current group. That is looked up each time, because an operator may change it. Blocks.
fn move_in_place(mount: &MountInfo) -> io::Result<()> {
    let groups = Process::myself().and_then(|process| process.cgroups()).map_err(io::Error::other)?;
    let own = own_group(mount, &groups.0)
        .ok_or_else(|| io::Error::new(NotFound, "the control group is not mounted"))?;
    let mut processes = OpenOptions::new().write(true).open(own.join("cgroup.procs"))?;
    processes.write_all(std::process::id().to_string().as_bytes())
}

/// The directory of the group in `groups` that belongs to this hierarchy. `None`: the mount does not show it.
fn own_group(mount: &MountInfo, groups: &[ProcessCGroup]) -> Option<PathBuf> {
    let group = groups.iter().find(|group| match mount.fs_type.as_str() {
        "cgroup2" => group.hierarchy == 0,
        _ => group.controllers.iter().any(|controller| controller == CONTROLLER),
    })?;
    let below = Path::new(&group.pathname).strip_prefix(&mount.root).ok()?;
    (!below.starts_with("..")).then(|| mount.mount_point.join(below))
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead as _, ProcessCGroups};

    use super::*;

    fn mount(kind: &str, root: &str, at: &str) -> MountInfo {
        MountInfo::from_line(&format!("30 25 0:26 {root} {at} rw - {kind} cgroup rw,pids")).unwrap()
    }

    #[test]
    fn the_agent_never_moves_into_another_group_than_its_own() {
        for (kind, root, groups, expected) in [
            ("cgroup2", "/", "0::/system.slice/agent.service", Some("/cg/system.slice/agent.service")),
            ("cgroup", "/", "4:memory:/a\n3:pids:/b\n0::/c", Some("/cg/b")),
            // In a container that sees only its own subtree.
            ("cgroup", "/docker/1", "3:pids:/docker/1", Some("/cg")),
            ("cgroup", "/docker/1", "3:pids:/docker/12", None),
            // In a cgroup namespace with the host's mount, and after a move out of that namespace.
            ("cgroup2", "/../..", "0::/", None),
            ("cgroup2", "/", "0::/../other", None),
        ] {
            let known = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
            assert_eq!(
                own_group(&mount(kind, root, "/cg"), &known.0),
                expected.map(PathBuf::from),
                "{groups}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn priming_is_bounded_and_its_failure_does_not_stop_a_start() {
        let dir = tempfile::tempdir().unwrap();
        let groups = Process::myself().unwrap().cgroups().unwrap().0;
        let mounts = ["cgroup2", "cgroup"].map(|kind| mount(kind, "/", dir.path().to_str().unwrap()));
        let (own, mount) =
            mounts.into_iter().find_map(|mount| Some((own_group(&mount, &groups)?, mount))).unwrap();
        let processes = own.join("cgroup.procs");
        std::fs::create_dir_all(own).unwrap();
        std::fs::write(&processes, "").unwrap();
        let lock = CgroupLock { mount: Some(mount), turn: Semaphore::new(1) };
        lock.primed_for(async {
            sleep(2 * LONGEST_PRIMING).await;
            assert_eq!(std::fs::read_to_string(&processes).unwrap(), std::process::id().to_string());
            std::fs::remove_file(&processes).unwrap();
            sleep(LONGEST_PRIMING).await;
        })
        .await;
        assert!(!lock.turn.is_closed(), "it had stopped before the file was gone");
        lock.primed_for(sleep(LONGEST_PRIMING)).await;
        assert!(lock.turn.is_closed());
    }
}
