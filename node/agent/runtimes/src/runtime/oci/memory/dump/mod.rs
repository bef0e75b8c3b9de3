//! Adjusts and checks CRIU's files while the container is still whole. Everything here blocks.
//!
//! CRIU dumps some states that it cannot restore. Each known one is either rewritten into a state that it can restore, or
//! refused as an [`Obstacle`]. Only the files change, so a refused container continues exactly as it was.

mod entries;
mod member;
mod obstacle;
mod open_files;
mod terminals;
mod tree;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use nix::unistd::Pid;
use sandkeeper_agent_shim::freezer::Freezer;

use self::entries::{Entries, FILES, FileEntry};
use self::member::Member;
use self::obstacle::Obstacle;

/// The dump of a frozen container.
pub(super) struct Dump<'a> {
    dir: &'a Path,
    /// The host's id of process 1.
    first: i32,
    members: Vec<Member>,
}

impl<'a> Dump<'a> {
    /// Inspects the processes that CRIU is about to dump into `dir`.
    pub(super) fn new(dir: &'a Path, first: i32, members: &[Pid]) -> Self {
        Self { dir, first, members: members.iter().filter_map(|pid| Member::read(pid.as_raw())).collect() }
    }

    /// Fails if CRIU would hang. It cannot attach to a stopped process that cgroup v1 has frozen.
    pub(super) fn check_attachable(&self, freezer: &Freezer) -> io::Result<()> {
        let stopped =
            self.members.iter().find(|member| matches!(freezer, Freezer::V1(_)) && member.is_stopped());
        stopped.map_or(Ok(()), |member| Err(Obstacle::Stopped { process: member.to_string() }.into()))
    }

    /// The options that CRIU needs for these processes.
    pub(super) fn options(&self) -> BTreeSet<String> {
        terminals::options(&self.members)
    }

    /// Adds the likely cause to an error of CRIU.
    pub(super) fn explain(&self, error: io::Error) -> io::Error {
        match self.members.iter().find_map(Member::obstacle) {
            Some(obstacle) => io::Error::new(error.kind(), format!("{obstacle} ({error})")),
            None => error,
        }
    }

    /// The processes that run the same program as process 1.
    fn supervisors(&self) -> BTreeSet<u32> {
        let program =
            self.members.iter().find(|member| member.pid == tree::INIT).and_then(|init| init.program);
        let same = self.members.iter().filter(|member| program.is_some() && member.program == program);
        same.map(|member| member.pid).collect()
    }

    /// Fails unless a restore is expected to work afterwards.
    pub(super) fn make_restorable(&self) -> io::Result<()> {
        let mut entries = Entries::read(self.dir, "pstree.img")?;
        let mut tasks: Vec<tree::Task> = entries.decode()?;
        tree::move_orphans(&mut tasks, &self.supervisors());
        terminals::adjust(self.dir, &self.members, &mut tasks)?;
        if let Some(pid) = tree::find_unrestorable(&tasks) {
            let member = self.members.iter().find(|member| member.pid == pid);
            let process = member.map_or_else(|| format!("process {pid}"), Member::to_string);
            return Err(Obstacle::ForeignSession { process }.into());
        }
        for (index, task) in tasks.iter().enumerate() {
            entries.update(index, task);
        }
        entries.write()?;
        open_files::check(self.dir, self.first)
    }

    /// The inodes of the Unix sockets that have a peer. CRIU recreates one whose peer had closed, and its restore hangs if
    /// that socket is also inherited.
    pub(super) fn sockets_with_peer(&self) -> io::Result<BTreeSet<u64>> {
        let files: Vec<FileEntry> = Entries::read(self.dir, FILES)?.decode()?;
        let sockets = files.into_iter().filter_map(|file| file.socket);
        Ok(sockets.filter(|socket| socket.peer != 0).map(|socket| socket.inode).collect())
    }
}
