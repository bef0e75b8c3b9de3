//! What `/proc` shows of a process of a frozen container.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File, Metadata};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use nix::sys::signal::Signal;
use nix::sys::stat::{makedev, minor};
use procfs::process::{Process, Status};
use rustix::thread::{CapabilitySet, capabilities};

use super::obstacle::Obstacle;
use crate::runtime::supervisor::printable;

/// The device number of `/dev/tty`.
pub(super) const DEV_TTY: u64 = makedev(5, 0);
/// A process that has opened it more often cannot be saved.
const MAX_DEV_TTYS: usize = 64;

pub(super) struct Member {
    /// Its id inside the container.
    pub(super) pid: u32,
    /// The number in `/dev/pts` of its controlling terminal.
    pub(super) terminal: Option<u32>,
    /// Its descriptors of `/dev/tty`.
    pub(super) dev_ttys: Vec<Descriptor>,
    /// The device and inode of its program.
    pub(super) program: Option<(u64, u64)>,
    status: Status,
}

pub(super) struct Descriptor {
    pub(super) number: u32,
    pub(super) file: Metadata,
}

fn descriptors(host_pid: i32) -> impl Iterator<Item = Descriptor> {
    fs::read_dir(format!("/proc/{host_pid}/fd")).into_iter().flatten().flatten().filter_map(|entry| {
        Some(Descriptor {
            number: entry.file_name().to_str()?.parse().ok()?,
            file: fs::metadata(entry.path()).ok()?,
        })
    })
}

impl Member {
    /// `None` if the process has exited.
    pub(super) fn read(host_pid: i32) -> Option<Self> {
        let process = Process::new(host_pid).ok()?;
        let status = process.status().ok()?;
        let device = process.stat().ok()?.tty_nr.cast_unsigned();
        let is_dev_tty =
            |open: &Descriptor| open.file.file_type().is_char_device() && open.file.rdev() == DEV_TTY;
        Some(Self {
            pid: status.nspid.as_ref()?.last()?.cast_unsigned(),
            terminal: (device != 0).then(|| minor(device.into()) as u32),
            dev_ttys: descriptors(host_pid).filter(is_dev_tty).take(MAX_DEV_TTYS).collect(),
            program: fs::metadata(format!("/proc/{host_pid}/exe")).ok().map(|file| (file.dev(), file.ino())),
            status,
        })
    }

    /// Whether this is dash or ash with job control. Unlike Bash, they run no command once they have lost their terminal.
    pub(super) fn needs_terminal(&self) -> bool {
        let controls_jobs = self.status.sigign & (1 << (Signal::SIGTTOU as u32 - 1)) != 0;
        controls_jobs && self.terminal.is_some() && ["sh", "dash", "ash"].contains(&self.status.name.as_str())
    }

    /// Why CRIU cannot dump this process, if that is known.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        let process = self.to_string();
        let reads_limits =
            capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::SYS_RESOURCE));
        if self.status.tracerpid != 0 {
            Some(Obstacle::Traced { process })
        } else if !reads_limits && (self.status.ruid != 0 || self.status.euid != 0) {
            Some(Obstacle::OtherUser { process })
        } else if self.is_in_deleted_directory() {
            Some(Obstacle::InDeletedDirectory { process })
        } else {
            self.watches_deleted_file().then_some(Obstacle::WatchesDeletedFile { process })
        }
    }

    /// Whether a signal has stopped it. The freezer of cgroup v1 hides that from its state.
    pub(super) fn is_stopped(&self) -> bool {
        fs::read(format!("/proc/{}/wchan", self.status.pid))
            .is_ok_and(|function| function == b"do_signal_stop")
    }

    /// CRIU recognizes a deleted directory by its link count, which an overlay does not clear for one of the image.
    fn is_in_deleted_directory(&self) -> bool {
        let link = format!("/proc/{}/cwd", self.status.pid);
        let is_deleted =
            fs::read_link(&link).is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"));
        is_deleted && fs::metadata(link).is_ok_and(|directory| directory.nlink() > 0)
    }

    fn watches_deleted_file(&self) -> bool {
        let pid = self.status.pid;
        let deleted = descriptors(pid).filter(|open| open.file.nlink() == 0);
        let inodes: BTreeSet<_> = deleted.map(|open| format!("ino:{:x}", open.file.ino())).collect();
        // A watch has the line `inotify wd:NUMBER ino:INODE …`.
        descriptors(pid)
            .filter_map(|open| File::open(format!("/proc/{pid}/fdinfo/{}", open.number)).ok())
            .flat_map(|info| BufReader::new(info).lines().map_while(Result::ok))
            .any(|line| line.split(' ').nth(2).is_some_and(|field| inodes.contains(field)))
    }
}

impl fmt::Display for Member {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "process {} ({})", self.pid, printable(&self.status.name))
    }
}
