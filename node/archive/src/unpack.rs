//! Extracts a tar stream.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Write as _};
use std::path::{Path, PathBuf};

use sandkeeper_system::os::{from_posix, to_posix};
use tar::{Archive, Entry, EntryType, Unpacked};

use crate::attributes::{Attributes, Owner};
use crate::entry::Access;
use crate::error::ArchiveError;
use crate::os::apply;
use crate::spellings::Spellings;
use crate::staging::{Location, Staging};

/// The most bytes of headers for one entry. The tar crate keeps long names and sparse maps in memory.
const MAX_HEADER_BYTES: u64 = 16 * 1024 * 1024;
/// The longest name of an entry, which is Linux's PATH_MAX.
const MAX_NAME_BYTES: usize = 4096;
/// The most bytes of one write to a file.
const WRITE_BYTES: u64 = 128 * 1024;

/// Where a stream is extracted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place<'a> {
    /// Into this directory, which must exist.
    Into(&'a Path),
    /// Into this directory, if it is one. Otherwise the stream's single top-level entry gets this name, and replaces a
    /// file that has it. If the stream begins with `.`, that entry is the directory itself.
    At(&'a Path),
}

/// How a stream is extracted.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct UnpackOptions {
    /// Who owns the new files.
    pub owner: Owner,
    /// Keep the setuid and setgid bits of files.
    pub keep_setuid: bool,
    /// Follow existing links to directories inside the destination. Otherwise a directory on a link is an error.
    /// These links, and those in the destination's path, must belong to root, this user or the owner of their target.
    pub follow_links: bool,
    /// Reject entries outside the top-level entry of this name.
    pub only: Option<OsString>,
    /// Fail if two names differ only in case and the destination ignores case. Otherwise the later file wins.
    pub refuse_case_collisions: bool,
}

/// Extracts a stream for the current user. It follows existing links that stay inside the destination.
///
/// # Errors
/// See [`unpack_with`].
pub fn unpack(stream: impl Read, place: Place<'_>) -> Result<(), ArchiveError> {
    unpack_with(stream, place, &UnpackOptions { follow_links: true, ..UnpackOptions::default() })
}

/// Extracts a stream. Modes and modification times are kept, whatever the umask. Devices and pipes are skipped.
///
/// # Errors
/// If the stream is damaged or truncated, has a path that leaves the destination, or cannot be written. The destination
/// is then unchanged.
pub fn unpack_with(stream: impl Read, place: Place<'_>, options: &UnpackOptions) -> Result<(), ArchiveError> {
    let (Place::Into(path) | Place::At(path)) = place;
    let (directory, rename) = destination(place).map_err(ArchiveError::cannot("write to", path))?;
    let staging = Staging::new(directory, options.owner, options.follow_links);
    let staging = staging.map_err(ArchiveError::cannot("write to", path))?;
    let spellings = options.refuse_case_collisions.then(Spellings::default);
    let mut extractor = Extractor { staging, options, rename, top: None, spellings };
    let allowance = Cell::new(MAX_HEADER_BYTES);
    let mut archive = Archive::new(Source { stream, allowance: &allowance });
    for entry in archive.entries().map_err(ArchiveError::unreadable_stream)? {
        let mut entry = entry.map_err(ArchiveError::unreadable_stream)?;
        // The limit is for headers. Content is not kept in memory.
        allowance.set(u64::MAX);
        let name = name_of(&entry).map_err(ArchiveError::unreadable_stream)?;
        let shown = String::from_utf8_lossy(&name);
        extractor.extract(&mut entry, &name).map_err(ArchiveError::cannot("write", Path::new(&*shown)))?;
        allowance.set(MAX_HEADER_BYTES);
    }
    // The sender may still report a failure after the end marker.
    io::copy(&mut archive.into_inner().stream, &mut io::sink()).map_err(ArchiveError::unreadable_stream)?;
    if rename.is_some() && extractor.top.is_none() {
        return Err(ArchiveError::cannot("write to", path)(not_one_entry()));
    }
    extractor.staging.commit()
}

/// Returns the existing directory to write to, and the new name of the top-level entry if it gets one.
fn destination(place: Place<'_>) -> io::Result<(&Path, Option<&OsStr>)> {
    let (Place::Into(path) | Place::At(path)) = place;
    if path.is_dir() {
        return Ok((path, None));
    }
    let missing = |path: &Path| io::Error::other(format!("there is no directory {}", path.display()));
    let text = to_posix(path);
    let needs_directory = matches!(place, Place::Into(_)) || text.ends_with(b"/") || text.ends_with(b"/.");
    let name = path.file_name().filter(|_| !needs_directory).ok_or_else(|| missing(path))?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.is_dir() {
        return Err(missing(parent));
    }
    // A file would replace the device or pipe for everybody who uses it.
    let is_special = fs::metadata(path).is_ok_and(|found| !found.is_file());
    if is_special || fs::canonicalize(parent).is_ok_and(|parent| parent == Path::new("/dev")) {
        return Err(io::Error::other("it is a device or a pipe; use `-` to write a tar stream to it"));
    }
    Ok((parent, Some(name)))
}

fn name_of(entry: &Entry<'_, impl Read>) -> io::Result<Vec<u8>> {
    let name = entry.path_bytes();
    if name.len() > MAX_NAME_BYTES {
        return Err(io::Error::other(format!("an entry's name is longer than {MAX_NAME_BYTES} bytes")));
    }
    Ok(name.into_owned())
}

/// The names in a path of the stream. Windows would divide some of them further, so they stay bytes until they are checked.
fn parts_of(path: &[u8]) -> Vec<&[u8]> {
    path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b".")).collect()
}

fn not_one_entry() -> io::Error {
    io::Error::other("the archive does not contain exactly one entry; copy it to an existing directory")
}

struct Extractor<'a> {
    staging: Staging,
    options: &'a UnpackOptions,
    /// The new name of the top-level entry.
    rename: Option<&'a OsStr>,
    /// The name of that entry in the stream. It is empty for `.`.
    top: Option<Vec<u8>>,
    /// `None`: collisions are allowed.
    spellings: Option<Spellings>,
}

impl Extractor<'_> {
    fn extract(&mut self, entry: &mut Entry<'_, impl Read>, name: &[u8]) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if matches!(kind, EntryType::Fifo | EntryType::Char | EntryType::Block | EntryType::XGlobalHeader) {
            return Ok(());
        }
        let path = self.path_of(name)?;
        self.check_spelling(&path)?;
        // Old archives mark a directory only with a trailing slash.
        let is_directory = kind.is_dir() || (kind.is_file() && name.ends_with(b"/"));
        let mode_mask = match (self.options.keep_setuid, is_directory) {
            (true, _) => 0o7777,
            (false, true) => 0o3777,
            (false, false) => 0o777,
        };
        let attributes = Attributes::from_header(entry.header(), self.options.owner, mode_mask)?;
        match kind {
            // The destination itself keeps its attributes.
            _ if path.as_os_str().is_empty() => Ok(()),
            _ if is_directory => self.staging.add_directory(&path, attributes),
            EntryType::Symlink => {
                let Location { directory, name } = self.staging.add_file(&path)?;
                directory.handle.create_symlink(&name, &link_target(entry)?, &attributes)
            }
            EntryType::Link => {
                let first = self.path_of(&link_target(entry)?)?;
                let Location { directory: from, name: first_name } = self.staging.find(&first)?;
                // GNU tar stores a file that is named twice as a link to itself.
                if first != path {
                    let Location { directory: to, name } = self.staging.add_file(&path)?;
                    from.handle.hard_link(&first_name, &to.handle, &name)?;
                }
                Ok(())
            }
            EntryType::GNUSparse => apply(&attributes, &self.write_sparse(entry, &path)?),
            EntryType::Regular | EntryType::Continuous => apply(&attributes, &self.write(entry, &path)?),
            _ => Err(io::Error::other("its type is not supported")),
        }
    }

    fn check_spelling(&mut self, path: &Path) -> io::Result<()> {
        let Some(spellings) = &mut self.spellings else { return Ok(()) };
        let is_distinct = spellings.insert(path);
        let collides = !is_distinct && self.staging.ignores_case(path)?;
        if collides {
            return Err(io::Error::other(
                "another name in the copy differs from it only in case or Unicode form, which the destination ignores",
            ));
        }
        Ok(())
    }

    /// Converts a name in the stream to a path relative to the destination.
    fn path_of(&mut self, name: &[u8]) -> io::Result<PathBuf> {
        let parts = parts_of(name);
        if parts.contains(&&b".."[..]) {
            return Err(io::Error::other("its path leads outside the destination"));
        }
        let only = self.options.only.as_ref().map(|only| only.as_encoded_bytes());
        if only.is_some_and(|only| !parts.starts_with(&parts_of(only))) {
            return Err(io::Error::other("it is not one of the requested files"));
        }
        let path = match self.rename {
            None => parts.join(&b'/'),
            Some(rename) => {
                let top = self.top.get_or_insert_with(|| parts.first().map_or_default(|top| top.to_vec()));
                let rest = parts.strip_prefix(&parts_of(top)[..]).ok_or_else(not_one_entry)?;
                [&[rename.as_encoded_bytes()], rest].concat().join(&b'/')
            }
        };
        from_posix(&path).map(Path::to_owned)
    }

    fn write(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<File> {
        // The tar crate would extract the map and the data of such a file as its content.
        if entry
            .pax_extensions()?
            .into_iter()
            .flatten()
            .flatten()
            .any(|extension| extension.key_bytes().starts_with(b"GNU.sparse."))
        {
            return Err(io::Error::other("sparse files need the GNU tar format; use `tar --format=gnu`"));
        }
        let Location { directory, name } = self.staging.add_file(path)?;
        let file = directory.handle.open_file(&name, Access::Create)?;
        let mut writer = BufWriter::with_capacity(entry.size().min(WRITE_BYTES) as usize, &file);
        io::copy(entry, &mut writer)?;
        writer.flush()?;
        drop(writer);
        Ok(file)
    }

    /// Only the tar crate knows where the holes are, and it creates files by path.
    fn write_sparse(&mut self, entry: &mut Entry<'_, impl Read>, path: &Path) -> io::Result<File> {
        let Location { directory, name } = self.staging.add_file(path)?;
        let parent = directory.handle.stable_path().unwrap_or_else(|| self.staging.absolute(&directory));
        let unpacked = entry.unpack(parent.join(&name)).map_err(|error| {
            // The crate's own message names only the temporary file.
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            cause.map_or(error, io::Error::other)
        })?;
        // Without /proc, somebody could have redirected the path meanwhile.
        directory.handle.kind(&name)?.ok_or(ErrorKind::NotFound)?;
        let Unpacked::File(file) = unpacked else { return Err(io::Error::other("it is not a file")) };
        Ok(file)
    }
}

fn link_target(entry: &Entry<'_, impl Read>) -> io::Result<Vec<u8>> {
    Ok(entry.link_name_bytes().ok_or_else(|| io::Error::other("the link has no target"))?.into_owned())
}

/// The stream up to its end marker. The tar crate would accept a stream that stops between two entries.
struct Source<'a, R> {
    stream: R,
    /// How many more bytes may be read.
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for Source<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer)?;
        if read == 0 && !buffer.is_empty() {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the archive is truncated"));
        }
        let left = self.allowance.get().checked_sub(read as u64);
        self.allowance.set(left.ok_or_else(|| io::Error::other("the headers of an entry are too large"))?);
        Ok(read)
    }
}
