//! Watches files with inotify.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::mem::{MaybeUninit, take};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use sandkeeper_archive::TEMPORARY_PREFIX;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, FileEventType};

use super::error::too_many;
use super::paths::shown;
use super::streams::CHUNK_BYTES;
use crate::connection::Connection;

/// The most directories of one recursive watch.
pub(super) const MAX_DIRECTORIES: usize = 8192;
/// About what an event costs in a message beside its path.
const EVENT_OVERHEAD: usize = 16;

const EVENT_TYPES: [(ReadFlags, FileEventType); 5] = [
    (ReadFlags::CREATE.union(ReadFlags::MOVED_TO), FileEventType::Created),
    (ReadFlags::MODIFY, FileEventType::Modified),
    (ReadFlags::DELETE.union(ReadFlags::DELETE_SELF), FileEventType::Removed),
    (ReadFlags::MOVED_FROM.union(ReadFlags::MOVE_SELF), FileEventType::Moved),
    (ReadFlags::ATTRIB, FileEventType::AttributesChanged),
];

/// Sends events until the caller disconnects, or the watched directory is removed or moved.
pub(super) fn watch(
    connection: &mut Connection,
    path: &Path,
    recursive: bool,
    limit: usize,
) -> io::Result<()> {
    let resolved = fs::canonicalize(path)?;
    let found = fs::symlink_metadata(&resolved)?;
    let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(kernel_limit)?;
    let mut watcher = Watcher {
        connection,
        inotify: &inotify,
        shown: shown(path, &resolved),
        base: resolved.clone(),
        only: None,
        is_directory: found.is_dir(),
        recursive: recursive && found.is_dir(),
        limit,
        directories: HashMap::new(),
        events: Vec::new(),
        bytes: 0,
    };
    // A file is watched through its directory, so that the watch outlives a replacement. A mounted file's events do not
    // reach that directory.
    let parent = resolved.with_file_name(".");
    if !found.is_dir() && fs::read_dir(&parent).is_ok() && fs::metadata(&parent)?.dev() == found.dev() {
        (watcher.base, watcher.only) = (parent, resolved.file_name().map(OsStr::to_owned));
    }
    let top = inotify::add_watch(&inotify, &watcher.base, watch_flags()).map_err(kernel_limit)?;
    watcher.directories.insert(top, PathBuf::new());
    watcher.add_tree(PathBuf::new(), false)?;
    watcher.flush()?;
    watcher.run(top)
}

struct Watcher<'a> {
    connection: &'a mut Connection,
    inotify: &'a OwnedFd,
    /// The watched path as it is reported.
    shown: PathBuf,
    /// The resolved path of the top-level watch.
    base: PathBuf,
    /// The only name in `base` that is reported, if a file is watched through its directory.
    only: Option<OsString>,
    is_directory: bool,
    recursive: bool,
    limit: usize,
    /// Paths relative to `base`, by watch descriptor.
    directories: HashMap<i32, PathBuf>,
    /// The events that have not been sent yet, and their size.
    events: Vec<v1::FileEvent>,
    bytes: usize,
}

impl Watcher<'_> {
    fn run(&mut self, top: i32) -> io::Result<()> {
        let mut buffer = vec![MaybeUninit::uninit(); 64 * 1024];
        let mut reader = inotify::Reader::new(self.inotify, &mut buffer);
        let mut has_ended = false;
        while !has_ended {
            if reader.is_buffer_empty() && !self.wait()? {
                return Ok(());
            }
            let event = match reader.next() {
                Ok(event) => event,
                Err(Errno::AGAIN | Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            let (descriptor, flags) = (event.wd(), event.events());
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            match name.filter(|name| !name.is_empty()) {
                _ if flags.contains(ReadFlags::QUEUE_OVERFLOW) => {
                    self.add_tree(PathBuf::new(), false)?;
                    self.report(FileEventType::Overflow, Path::new(""), self.is_directory)?;
                }
                Some(name) => self.handle(descriptor, flags, name)?,
                None if descriptor == top => {
                    has_ended =
                        flags.intersects(ReadFlags::DELETE_SELF | ReadFlags::MOVE_SELF | ReadFlags::IGNORED);
                    if let Some(kind) = event_type(flags).filter(|_| has_ended || self.only.is_none()) {
                        self.report(kind, Path::new(""), self.is_directory)?;
                    }
                }
                None if flags.contains(ReadFlags::IGNORED) => drop(self.directories.remove(&descriptor)),
                // The parent of a subdirectory reports the same event.
                None => {}
            }
        }
        self.flush()
    }

    /// Sends what is pending and waits. Returns false if the caller has disconnected.
    fn wait(&mut self) -> io::Result<bool> {
        if !self.events.is_empty() {
            self.flush()?;
        }
        let mut waiting =
            [PollFd::new(&*self.connection, PollFlags::IN), PollFd::new(self.inotify, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut waiting, None))?;
        let has_input = !waiting[0].revents().is_empty();
        Ok(!has_input || self.connection.receive()?.is_some())
    }

    fn handle(&mut self, descriptor: i32, flags: ReadFlags, name: &OsStr) -> io::Result<()> {
        let (Some(directory), Some(kind)) = (self.directories.get(&descriptor), event_type(flags)) else {
            return Ok(());
        };
        let is_directory = flags.contains(ReadFlags::ISDIR);
        let path = match &self.only {
            Some(only) if only == name => PathBuf::new(),
            None if !is_temporary(name) => directory.join(name),
            _ => return Ok(()),
        };
        // The kernel reports changes to a file that has no name yet (O_TMPFILE) under "#INODE".
        if matches!(kind, FileEventType::Modified | FileEventType::AttributesChanged)
            && name.as_bytes().strip_prefix(b"#").is_some_and(|rest| rest.iter().all(u8::is_ascii_digit))
            && !self.base.join(&path).exists()
        {
            return Ok(());
        }
        self.report(kind, &path, is_directory)?;
        match kind {
            FileEventType::Created if is_directory => self.add_tree(path, true)?,
            FileEventType::Moved if is_directory && self.recursive => {
                for (descriptor, _) in self.directories.extract_if(|_, watched| watched.starts_with(&path)) {
                    // The directory may have been removed since.
                    let _ = inotify::remove_watch(self.inotify, descriptor);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Watches a directory and those below it. If it is new, its contents are reported, because they may have been
    /// created before the watch.
    fn add_tree(&mut self, top: PathBuf, is_new: bool) -> io::Result<()> {
        let mut waiting = if self.recursive { vec![top] } else { Vec::new() };
        while let Some(directory) = waiting.pop() {
            let path = self.base.join(&directory);
            match inotify::add_watch(self.inotify, &path, watch_flags() | WatchFlags::ONLYDIR) {
                Ok(descriptor) => drop(self.directories.insert(descriptor, directory.clone())),
                Err(error @ (Errno::NOSPC | Errno::NOMEM)) => return Err(kernel_limit(error)),
                // It is gone already, or the user may not read it.
                Err(_) => continue,
            }
            for entry in fs::read_dir(path).into_iter().flatten().map_while(Result::ok) {
                if is_temporary(&entry.file_name()) {
                    continue;
                }
                let path = directory.join(entry.file_name());
                let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
                if is_new {
                    self.report(FileEventType::Created, &path, is_directory)?;
                }
                waiting.extend(is_directory.then_some(path));
                self.check_limit(waiting.len())?;
            }
            self.check_limit(self.directories.len())?;
        }
        Ok(())
    }

    fn check_limit(&self, directories: usize) -> io::Result<()> {
        if directories > self.limit {
            return Err(too_many(format!(
                "it has more than {} directories; watch a smaller tree",
                self.limit
            )));
        }
        Ok(())
    }

    fn report(&mut self, kind: FileEventType, relative: &Path, is_directory: bool) -> io::Result<()> {
        let path: PathBuf = self.shown.iter().chain(relative).collect();
        let event =
            v1::FileEvent { r#type: kind.into(), path: path.to_string_lossy().into_owned(), is_directory };
        if self.events.last() != Some(&event) {
            self.bytes += event.path.len() + EVENT_OVERHEAD;
            self.events.push(event);
        }
        if self.bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.bytes = 0;
        let file_events = take(&mut self.events);
        self.connection.send(Output::Result(v1::TaskResult { file_events, ..v1::TaskResult::default() }))
    }
}

fn watch_flags() -> WatchFlags {
    let entries =
        WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MODIFY | WatchFlags::ATTRIB;
    entries
        | WatchFlags::DELETE_SELF
        | WatchFlags::MOVE_SELF
        | WatchFlags::DONT_FOLLOW
        | WatchFlags::EXCL_UNLINK
}

fn event_type(flags: ReadFlags) -> Option<FileEventType> {
    EVENT_TYPES.iter().find(|(mask, _)| flags.intersects(*mask)).map(|(_, kind)| *kind)
}

/// Writes and copies appear as the creation of their final names.
fn is_temporary(name: &OsStr) -> bool {
    name.as_bytes().starts_with(TEMPORARY_PREFIX.as_bytes())
}

fn kernel_limit(error: Errno) -> io::Error {
    match error {
        Errno::NOSPC | Errno::MFILE => {
            too_many("the host has reached its inotify limit (sysctl fs.inotify)".to_owned())
        }
        other => other.into(),
    }
}
