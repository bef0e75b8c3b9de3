//! The records of the processes that start with their sandbox.
//!
//! Each is an encoded `StartTask` in the home volume, named like its process, so it goes wherever the home goes. The user
//! can change these files. A record therefore always runs as the sandbox's own user, and no link is followed. It has only
//! the caller's own variables, because those of a claim may be secrets.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use prost::Message as _;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use crate::config::Config;
use crate::message::Failure;

/// The directory of the records, in the home.
const DIRECTORY: &str = ".sandkeeper-autostart";
/// A control node puts one of these before the command, so that a supervisor without records, or without variables in them,
/// finds no program to run.
const MARKERS: [&str; 2] = [":autostart", ":autostart-envs"];
pub(crate) const MAX_RECORDS: usize = 32;
const MAX_RECORD_BYTES: usize = 64 * 1024;
/// How many entries of the directory are read.
const MAX_ENTRIES: usize = 1024;

/// The records of one sandbox. The default is that of a sandbox which cannot have any.
#[derive(Default)]
pub(crate) struct Records {
    directory: Option<PathBuf>,
    uid: Option<u32>,
    gid: Option<u32>,
}

/// The program and the arguments of a task.
pub(crate) fn words(task: &v1::StartTask) -> &[String] {
    match task.command.as_ref().map_or(&[][..], |spec| &spec.command) {
        [marker, words @ ..] if task.autostart && MARKERS.contains(&marker.as_str()) => words,
        words => words,
    }
}

/// The part of a task that is stored and started again.
fn stored(name: &str, task: &v1::StartTask) -> v1::StartTask {
    let spec = task.command.clone().unwrap_or_default();
    let command = v1::ExecCommand {
        command: words(task).to_vec(),
        envs: spec.envs,
        working_dir: spec.working_dir,
        terminal: spec.terminal,
        stdin: spec.stdin,
        ..Default::default()
    };
    let name = name.to_owned();
    v1::StartTask { command: Some(command), detach: true, timeout: task.timeout, name, ..Default::default() }
}

impl Records {
    pub(crate) fn new(config: &Config) -> Self {
        // A supervisor without a workload may start only with the first task.
        let home = config.home.as_deref().filter(|_| config.workload.is_some());
        Self {
            directory: home.map(|home| home.join(DIRECTORY)),
            uid: config.user.as_ref().map(|user| user.uid),
            gid: config.user.as_ref().map(|user| user.gid),
        }
    }

    /// The tasks to start, by name. A damaged record has an empty command, whose failure shows in the list of processes.
    pub(crate) fn load(&self) -> Vec<v1::StartTask> {
        let Some(directory) = self.open() else { return Vec::new() };
        let task = |name: &String| {
            let decoded = read(&directory, name).and_then(|bytes| v1::StartTask::decode(&bytes[..]).ok());
            stored(name, &decoded.unwrap_or_default())
        };
        names(&directory).iter().take(MAX_RECORDS).map(task).collect()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        let exists = |directory: OwnedFd| statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        !name.is_empty() && self.open().is_some_and(exists)
    }

    /// Returns whether there was a record. It waits while a checkpoint has frozen the home.
    pub(crate) fn remove(&self, name: &str) -> io::Result<bool> {
        let Some(directory) = self.open().filter(|_| !name.is_empty()) else { return Ok(false) };
        match unlinkat(directory, name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(false),
            removed => Ok(removed.map(|()| true)?),
        }
    }

    /// Records `task` if it asks for that, and calls `start` with it. If that fails, the records stay as they were.
    pub(crate) fn record<T>(
        &self,
        mut task: v1::StartTask,
        start: impl FnOnce(v1::StartTask) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        if !task.autostart {
            return start(task);
        }
        let name = task.name.clone();
        let refused =
            |kind, why: String| Failure::new(kind, format!("cannot start {name:?} with its sandbox: {why}"));
        let Some(path) = &self.directory else {
            let why = "that needs a container or virtual machine whose HOME is its home volume, and which has no init \
                       program of its own; create the sandbox with --home";
            return Err(refused(TunnelFailureKind::Invalid, why.to_owned()));
        };
        let failed = |error: io::Error| {
            refused(TunnelFailureKind::CanNotStart, format!("cannot write to {}: {error}", path.display()))
        };
        let mut record = stored(&name, &task);
        // The other variables may come from a claim, and be secrets.
        let is_own = |variable: &String| variable == "TERM" || task.stored_envs.contains(variable);
        record.command.get_or_insert_default().envs.retain(|variable, _| is_own(variable));
        let content = record.encode_to_vec();
        if content.len() > MAX_RECORD_BYTES {
            let why = format!(
                "its command and variables exceed {} KiB; put them into a script",
                MAX_RECORD_BYTES / 1024
            );
            return Err(refused(TunnelFailureKind::Invalid, why));
        }
        let directory = self.create(path).map_err(failed)?;
        if names(&directory).iter().filter(|other| **other != name).count() >= MAX_RECORDS {
            let why = format!("the fixed limit is {MAX_RECORDS} such processes; kill one of them");
            return Err(refused(TunnelFailureKind::TooMany, why));
        }
        let previous = read(&directory, &name);
        self.write(&directory, &name, &content).map_err(failed)?;
        // The marker is not a part of the command.
        let words = words(&task).to_vec();
        task.command.get_or_insert_default().command = words;
        start(task).inspect_err(|_| {
            // The caller gets the error of the start, whether or not the old record comes back.
            let _ = match previous {
                Some(previous) => self.write(&directory, &name, &previous),
                None => self.remove(&name).map(drop),
            };
        })
    }

    fn open(&self) -> Option<OwnedFd> {
        open_directory(self.directory.as_deref()?).ok()
    }

    fn create(&self, path: &Path) -> io::Result<OwnedFd> {
        let created = mkdirat(CWD, path, Mode::RWXU);
        let directory = open_directory(path).map_err(|error| match created {
            Ok(()) | Err(Errno::EXIST) => error,
            Err(cause) => cause,
        })?;
        if created.is_ok() {
            fchown(&directory, self.uid, self.gid)?;
        }
        Ok(directory)
    }

    fn write(&self, directory: &OwnedFd, name: &str, content: &[u8]) -> io::Result<()> {
        let temporary = format!(".{name}");
        let discard = || _ = unlinkat(directory, &temporary, AtFlags::empty());
        discard();
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(openat(directory, &temporary, flags, Mode::RUSR | Mode::WUSR)?);
        file.write_all(content)
            .and_then(|()| fchown(&file, self.uid, self.gid))
            .and_then(|()| file.sync_all())
            .and_then(|()| Ok(renameat(directory, &temporary, directory, name)?))
            .inspect_err(|_| discard())
    }
}

fn open_directory(path: &Path) -> Result<OwnedFd, Errno> {
    openat(CWD, path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

/// The sorted names of the records.
fn names(directory: &OwnedFd) -> Vec<String> {
    let entries = Dir::read_from(directory).into_iter().flatten().take(MAX_ENTRIES).flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<_> = names.filter(|name| !name.starts_with('.')).collect();
    names.sort();
    names
}

fn read(directory: &OwnedFd, name: &str) -> Option<Vec<u8>> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(openat(directory, name, flags, Mode::empty()).ok()?);
    file.metadata().ok().filter(|found| found.is_file() && found.len() <= MAX_RECORD_BYTES as u64)?;
    let mut bytes = Vec::new();
    file.take(MAX_RECORD_BYTES as u64).read_to_end(&mut bytes).ok().map(|_| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_release_0_4_0_is_read() {
        let home = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/0.4.0/home");
        let tasks = Records { directory: Some(home.join(DIRECTORY)), ..Records::default() }.load();
        assert_eq!(tasks.len(), 1);
        assert_eq!(tasks[0].name, "server");
        assert_eq!(words(&tasks[0]), ["sh", "-c", "echo \"started in $PWD\""]);
        assert_eq!(tasks[0].command.as_ref().unwrap().working_dir, "/tmp");
    }
}
