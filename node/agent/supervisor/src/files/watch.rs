//! Watches files with inotify.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use sandkeeper_archive::TEMPORARY_PREFIX;
use sandkeeper_proto::v1::{self, FileEventType};

use super::error::too_many;
use super::info::Describer;
use super::paths::shown;

/// The most directories of one recursive watch.
pub(super) const MAX_DIRECTORIES: usize = 8192;

const EVENT_TYPES: [(ReadFlags, FileEventType); 5] = [
    (ReadFlags::CREATE.union(ReadFlags::MOVED_TO), FileEventType::Created),
    (ReadFlags::MODIFY, FileEventType::Modified),
    (ReadFlags::DELETE.union(ReadFlags::DELETE_SELF), FileEventType::Removed),
    (ReadFlags::MOVED_FROM.union(ReadFlags::MOVE_SELF), FileEventType::Moved),
    (ReadFlags::ATTRIB, FileEventType::AttributesChanged),
];

/// Receives the events of a watch.
pub(super) trait Sink {
    fn push(&mut self, event: v1::FileEvent) -> io::Result<()>;
}

/// An active watch. Its descriptor is readable when [`Self::read`] has work.
pub(super) struct Watch<S> {
    pub(super) sink: S,
    inotify: Rc<OwnedFd>,
    /// The watch descriptor of `base`.
    top: i32,
    /// The watched path as it is reported, and without links.
    shown: PathBuf,
    resolved: PathBuf,
    /// The resolved path of the top-level watch.
    base: PathBuf,
    /// The only name in `base` that is reported, if a file is watched through its directory.
    only: Option<OsString>,
    is_directory: bool,
    recursive: bool,
    limit: usize,
    /// Set if events describe their files.
    describer: Option<Describer>,
    /// Paths relative to `base`, by watch descriptor.
    directories: HashMap<i32, PathBuf>,
    /// The cookie of the last rename of a temporary file.
    staged: Option<u32>,
    has_ended: bool,
}

impl<S> AsFd for Watch<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inotify.as_fd()
    }
}

impl<S: Sink> Watch<S> {
    /// `limit` is the most directories of a recursive watch.
    pub(super) fn open(path: &Path, options: v1::WatchOperation, limit: usize, sink: S) -> io::Result<Self> {
        let resolved = fs::canonicalize(path)?;
        let found = fs::symlink_metadata(&resolved)?;
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(kernel_limit)?;
        // A file is watched through its directory, so that the watch outlives a replacement. A mounted file's events do
        // not reach that directory.
        let parent = resolved.with_file_name(".");
        let (base, only) = if !found.is_dir()
            && fs::read_dir(&parent).is_ok()
            && fs::metadata(&parent)?.dev() == found.dev()
        {
            (parent, resolved.file_name().map(OsStr::to_owned))
        } else {
            (resolved.clone(), None)
        };
        let top = inotify::add_watch(&inotify, &base, watch_flags()).map_err(kernel_limit)?;
        let mut watch = Self {
            sink,
            inotify: Rc::new(inotify),
            top,
            shown: shown(path, &resolved),
            resolved,
            base,
            only,
            is_directory: found.is_dir(),
            recursive: options.recursive && found.is_dir(),
            limit,
            describer: options.describe.then(Describer::new),
            directories: HashMap::from([(top, PathBuf::new())]),
            staged: None,
            has_ended: false,
        };
        watch.add_tree(PathBuf::new(), false)?;
        Ok(watch)
    }

    /// Describes the watched file or directory.
    pub(super) fn describe_top(&self) -> io::Result<v1::FileInfo> {
        Ok(Describer::new().describe(&self.shown, &self.resolved, &fs::symlink_metadata(&self.resolved)?))
    }

    /// Whether the watched directory was removed or moved.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Passes one buffer of the kernel's events to the sink, without waiting. Returns false if there were none.
    pub(super) fn read(&mut self) -> io::Result<bool> {
        let mut buffer = vec![MaybeUninit::uninit(); 64 * 1024];
        let mut reader = inotify::Reader::new(Rc::clone(&self.inotify), &mut buffer);
        loop {
            let event = match reader.next() {
                Ok(event) => event,
                Err(Errno::AGAIN | Errno::INTR) => return Ok(false),
                Err(error) => return Err(error.into()),
            };
            let descriptor = event.wd();
            let flags = event.events();
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            match name.filter(|name| !name.is_empty()) {
                _ if flags.contains(ReadFlags::QUEUE_OVERFLOW) => {
                    // The lost events may have created directories, which need watches.
                    self.add_tree(PathBuf::new(), false)?;
                    self.report(FileEventType::Overflow, Path::new(""), self.is_directory, false)?;
                }
                Some(name) if is_temporary(name) && flags.contains(ReadFlags::MOVED_FROM) => {
                    self.staged = Some(event.cookie());
                }
                Some(name) => self.handle(descriptor, flags, name, self.staged == Some(event.cookie()))?,
                None if descriptor == self.top => {
                    self.has_ended =
                        flags.intersects(ReadFlags::DELETE_SELF | ReadFlags::MOVE_SELF | ReadFlags::IGNORED);
                    if let Some(kind) = event_type(flags).filter(|_| self.has_ended || self.only.is_none()) {
                        self.report(kind, Path::new(""), self.is_directory, false)?;
                    }
                }
                None if flags.contains(ReadFlags::IGNORED) => {
                    self.directories.remove(&descriptor);
                }
                // The parent of a subdirectory reports the same event.
                None => {}
            }
            if self.has_ended || reader.is_buffer_empty() {
                return Ok(true);
            }
        }
    }

    /// `was_staged`: the event is the rename of a temporary file to its final name.
    fn handle(
        &mut self,
        descriptor: i32,
        flags: ReadFlags,
        name: &OsStr,
        was_staged: bool,
    ) -> io::Result<()> {
        let Some(directory) = self.directories.get(&descriptor) else { return Ok(()) };
        let Some(kind) = event_type(flags) else { return Ok(()) };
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
        self.report(kind, &path, is_directory, was_staged && !is_directory)?;
        match kind {
            FileEventType::Created if is_directory => self.add_tree(path, true)?,
            FileEventType::Moved if is_directory && self.recursive => {
                for (descriptor, _) in self.directories.extract_if(|_, watched| watched.starts_with(&path)) {
                    // The directory may have been removed since.
                    let _ = inotify::remove_watch(&self.inotify, descriptor);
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
            match inotify::add_watch(&self.inotify, &path, watch_flags() | WatchFlags::ONLYDIR) {
                Ok(descriptor) => {
                    self.directories.insert(descriptor, directory.clone());
                }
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
                    let has_content = entry.metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
                    self.report(FileEventType::Created, &path, is_directory, has_content)?;
                }
                if is_directory {
                    waiting.push(path);
                }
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

    fn report(
        &mut self,
        kind: FileEventType,
        relative: &Path,
        is_directory: bool,
        has_content: bool,
    ) -> io::Result<()> {
        let below = |top: &Path| top.iter().chain(relative).collect::<PathBuf>();
        let path = below(&self.shown);
        let resolved = below(&self.resolved);
        let is_there =
            !matches!(kind, FileEventType::Removed | FileEventType::Moved | FileEventType::Overflow);
        let file = self.describer.as_mut().filter(|_| is_there).and_then(|describer| {
            Some(describer.describe(&path, &resolved, &fs::symlink_metadata(&resolved).ok()?))
        });
        let path = path.to_string_lossy().into_owned();
        self.sink.push(v1::FileEvent { r#type: kind.into(), path, is_directory, has_content, file })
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
