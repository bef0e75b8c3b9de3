//! From a stream to files.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use tar::{Archive, Entry, EntryType};

use crate::ArchiveError;

/// The owner may write.
const OWNER_WRITES: u32 = 0o200;

/// Where a stream goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place<'a> {
    /// Into this directory, which must be there.
    Into(&'a Path),
    /// Into this directory, if it is one. Else the one thing that the stream has gets this name, once all of it has come; a
    /// file that had it is replaced. Of a stream that begins with `.`, the contents of a directory, that one thing is the directory.
    At(&'a Path),
}

/// Makes files of a stream. Times and permissions are kept, but for set-user-ID and the like; owners are not.
///
/// # Errors
/// If the stream is damaged or ends early, has a path that leads out, or something cannot be written. What has been written
/// into an existing directory stays.
pub fn unpack(stream: impl Read, place: Place<'_>) -> Result<(), ArchiveError> {
    let (Place::Into(path) | Place::At(path)) = place;
    if path.is_dir() {
        let directory = fs::canonicalize(path).map_err(ArchiveError::of("write to", path))?;
        return unpack_into(stream, &directory).map(drop);
    }
    let names_directory = path.as_os_str().as_encoded_bytes().ends_with(b"/");
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => Path::new("/"),
    };
    if matches!(place, Place::Into(_)) || names_directory || !parent.is_dir() {
        let missing = if matches!(place, Place::Into(_)) || names_directory { path } else { parent };
        return Err(ArchiveError::new(format!("cannot write to {}", path.display()), &no_directory(missing)));
    }
    check_no_device(path, parent)?;
    // Beside its place, so that it can be moved there in one step.
    let temporary = tempfile::Builder::new().prefix(".sandkeeper-cp-").tempdir_in(parent);
    let temporary = temporary.map_err(ArchiveError::of("write to", parent))?;
    let inside = temporary.path().join("inside");
    fs::create_dir(&inside).map_err(ArchiveError::of("write to", parent))?;
    let written = match unpack_into(stream, &inside)? {
        Some(mode) => fs::set_permissions(&inside, Permissions::from_mode(mode)).map(|()| inside),
        None => only_entry(&inside),
    };
    move_to(&written.map_err(ArchiveError::of("write to", parent))?, path)
        .map_err(ArchiveError::of("write", path))
}

/// A directory that cannot be written to cannot be moved elsewhere either, as its entry `..` changes.
fn move_to(written: &Path, path: &Path) -> io::Result<()> {
    let there = fs::symlink_metadata(written)?;
    let closed = there.is_dir() && there.permissions().mode() & OWNER_WRITES == 0;
    if !closed {
        return fs::rename(written, path);
    }
    fs::set_permissions(written, Permissions::from_mode(there.permissions().mode() | OWNER_WRITES))?;
    fs::rename(written, path)?;
    fs::set_permissions(path, there.permissions())
}

/// A file would take the place of a device or a pipe, for everybody who uses it.
fn check_no_device(path: &Path, parent: &Path) -> Result<(), ArchiveError> {
    let special = fs::metadata(path).is_ok_and(|there| !there.is_file() && !there.is_dir());
    let in_dev = fs::canonicalize(parent).is_ok_and(|parent| parent == Path::new("/dev"));
    if !special && !in_dev {
        return Ok(());
    }
    Err(ArchiveError::new(
        format!("cannot write to {}", path.display()),
        "it is a device or a pipe; use `-` to write a tar stream to it",
    ))
}

fn no_directory(path: &Path) -> String {
    format!("there is no directory {}", path.display())
}

/// What is to get the name: the one thing that is there.
fn only_entry(directory: &Path) -> io::Result<PathBuf> {
    let mut entries = fs::read_dir(directory)?;
    match (entries.next(), entries.next()) {
        (Some(only), None) => Ok(only?.path()),
        _ => Err(io::Error::other(
            "the archive does not contain exactly one entry; copy it to an existing directory",
        )),
    }
}

/// `directory`: without links in its path. The permissions of `.`, if the stream has it.
fn unpack_into(stream: impl Read, directory: &Path) -> Result<Option<u32>, ArchiveError> {
    let damaged = || ArchiveError::of("read", Path::new("the stream"));
    let mut archive = Archive::new(Ending { stream, ended: false });
    archive.set_overwrite(true);
    let (mut directories, mut whole) = (Vec::new(), None);
    for entry in archive.entries().map_err(damaged())? {
        let entry = entry.map_err(damaged())?;
        if entry.header().entry_type() == EntryType::Directory {
            if entry.path().is_ok_and(|path| path.components().eq([Component::CurDir])) {
                whole = Some(entry.header().mode().map_err(damaged())? & 0o777);
            }
            directories.push(entry);
        } else {
            put(entry, directory)?;
        }
    }
    // Afterwards, the innermost first: permissions of a directory must not keep out what belongs into it.
    directories.sort_by(|a, b| b.path_bytes().cmp(&a.path_bytes()));
    directories.into_iter().try_for_each(|entry| put(entry, directory))?;
    let mut stream = archive.into_inner();
    if stream.ended {
        return Err(damaged()(io::Error::new(ErrorKind::UnexpectedEof, "the archive is truncated")));
    }
    // Whoever writes it is not cut off before its end.
    io::copy(&mut stream, &mut io::sink()).map_err(damaged())?;
    Ok(whole)
}

fn put<R: Read>(mut entry: Entry<'_, R>, directory: &Path) -> Result<(), ArchiveError> {
    let name = entry.path().map_err(ArchiveError::of("read", Path::new("the stream")))?.into_owned();
    match entry.header().entry_type() {
        // They mean nothing elsewhere, and a stranger's device is no gift.
        EntryType::Fifo | EntryType::Char | EntryType::Block => return Ok(()),
        // The only kind that does not replace what is there.
        EntryType::Link => make_room(directory, &name).map_err(ArchiveError::of("replace", &name))?,
        _ => {}
    }
    let leads_out = || {
        ArchiveError::new(
            format!("cannot write {}", name.display()),
            "its path leads outside the destination",
        )
    };
    let is_file = entry.header().entry_type().is_file();
    let inside = entry.unpack_in(directory).map_err(|error| {
        if is_file {
            // What is incomplete must not look complete.
            let _ = make_room(directory, &name);
        }
        ArchiveError::of("write", &name)(error)
    })?;
    if inside { Ok(()) } else { Err(leads_out()) }
}

/// Removes a file, unless the way to it leads out.
fn make_room(directory: &Path, name: &Path) -> io::Result<()> {
    let normal = name.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    let path = directory.join(normal.collect::<PathBuf>());
    let parent = path.parent().map(fs::canonicalize);
    match parent {
        Some(Ok(parent)) if parent.starts_with(directory) && path.is_file() => fs::remove_file(&path),
        _ => Ok(()),
    }
}

/// Records whether the reader reached end of file. A complete tar stream has an end marker before that.
struct Ending<R> {
    stream: R,
    ended: bool,
}

impl<R: Read> Read for Ending<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        self.ended |= read == 0 && !buffer.is_empty();
        Ok(read)
    }
}
