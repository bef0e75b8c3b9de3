//! Writes files as a tar stream.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sandkeeper_system::os::{FileId, hard_link_id, mode, to_posix};
use tar::{Builder, EntryType, Header};

use crate::error::ArchiveError;
use crate::os::{data_ranges, has_other_type, is_kernel, open_regular};
use crate::sparse;

/// The size of the name and link fields of a tar header.
const NAME_FIELD_BYTES: usize = 100;
/// The most bytes of a file that does not report its size, such as those in /proc. It is read into memory.
const MAX_UNSIZED_BYTES: u64 = 16 * 1024 * 1024;
/// An append changes the modification time first, and the size within this time.
const APPEND_DELAY: Duration = Duration::from_millis(20);

/// Writes the file or directory tree at `path` as a tar stream, and flushes it.
///
/// [`top_level_name`] names the first entry. Links are kept as links, except for `path` itself. Sockets, pipes, devices
/// and files that are removed meanwhile are skipped. So are the contents of `/proc` and `/sys`, unless `path` is in
/// them. A file that grows is copied up to its size when it was opened.
///
/// # Errors
/// If a file cannot be read, shrinks or is overwritten while it is read, or the stream cannot be written. The stream
/// then has no end marker, so it cannot be mistaken for a complete one.
pub fn pack(path: &Path, to: impl Write) -> Result<(), ArchiveError> {
    pack_with(path, to, &PackOptions::default())
}

/// How [`pack_with`] differs from [`pack`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PackOptions {
    /// A file that changes is written as it was read, and one that changes its type is skipped. If a file of more than
    /// 16 MiB shrinks, zeros take the place of its end, because its size is already in the stream.
    pub allow_changes: bool,
}

/// Like [`pack`], with options.
///
/// # Errors
/// As for [`pack`].
pub fn pack_with(path: &Path, to: impl Write, options: &PackOptions) -> Result<(), ArchiveError> {
    let source = fs::canonicalize(path).map_err(ArchiveError::cannot("read", path))?;
    if !source.is_dir() && !source.is_file() {
        return Err(ArchiveError::cannot("read", path)(io::Error::other(
            "it is not a regular file or a directory",
        )));
    }
    let stream = Builder::new(Sink(Some(to)));
    let mut packer = Packer {
        stream,
        linked: HashMap::new(),
        is_source_in_kernel: is_kernel(&source),
        allow_changes: options.allow_changes,
    };
    let mut waiting = vec![(source.clone(), PathBuf::from(top_level_name(path).unwrap_or(OsStr::new("."))))];
    while let Some((path, name)) = waiting.pop() {
        match packer.add(&path, &name) {
            Ok(inside) => {
                let name = name.strip_prefix(".").unwrap_or(&name);
                // The last one is taken first, so this keeps the names sorted.
                waiting.extend(inside.iter().rev().map(|entry| (path.join(entry), name.join(entry))));
            }
            // It was removed since its directory was listed.
            Err(error) if error.kind() == ErrorKind::NotFound && path != source => {}
            Err(error) if options.allow_changes && has_other_type(&error) && path != source => {}
            Err(error) => {
                // Closing the sink keeps the end marker out of the stream.
                packer.stream.get_mut().0 = None;
                return Err(ArchiveError::cannot("read", &path)(error));
            }
        }
    }
    let finished = packer.stream.into_inner().and_then(|mut sink| sink.flush());
    finished.map_err(ArchiveError::cannot("write", Path::new("the stream")))
}

/// The name of the first entry in the stream of `path`. `None` if the stream holds the contents of a directory, as for
/// a path that ends with "/.".
pub fn top_level_name(path: &Path) -> Option<&OsStr> {
    path.file_name().filter(|_| !to_posix(path).ends_with(b"/."))
}

/// A writer that can be closed. A [`Builder`] writes the end marker when it is dropped, even after an error.
struct Sink<W>(Option<W>);

impl<W: Write> Write for Sink<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_mut().ok_or(ErrorKind::BrokenPipe)?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().ok_or(ErrorKind::BrokenPipe)?.flush()
    }
}

struct Packer<W: Write> {
    stream: Builder<W>,
    /// Whether the source is in /proc or /sys.
    is_source_in_kernel: bool,
    allow_changes: bool,
    /// The first name of each file that has several.
    linked: HashMap<FileId, PathBuf>,
}

impl<W: Write> Packer<W> {
    /// Adds one entry. For a directory, it returns the sorted names in it.
    fn add(&mut self, path: &Path, name: &Path) -> io::Result<Vec<OsString>> {
        let metadata = fs::symlink_metadata(path)?;
        let mut inside = Vec::new();
        if metadata.is_dir() {
            if self.is_source_in_kernel || !is_kernel(path) {
                inside =
                    fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>()?;
                inside.sort_unstable();
            }
            self.append(header_of(&metadata, 0), name, io::empty())?;
        } else if metadata.is_symlink() {
            self.append_link(header_of(&metadata, 0), name, &fs::read_link(path)?)?;
        } else if metadata.is_file() {
            let id = hard_link_id(&metadata);
            if let Some(first) = id.and_then(|id| self.linked.get(&id)).cloned() {
                let mut header = header_of(&metadata, 0);
                header.set_entry_type(EntryType::Link);
                self.append_link(header, name, &first)?;
            } else {
                self.add_file(path, name)?;
                self.linked.extend(id.map(|id| (id, name.to_owned())));
            }
        }
        Ok(inside)
    }

    fn add_file(&mut self, path: &Path, name: &Path) -> io::Result<()> {
        let mut file = open_regular(path)?;
        let before = file.metadata()?;
        let size = before.len();
        if !before.is_file() {
            return Err(if self.allow_changes { ErrorKind::NotFound.into() } else { changed() });
        }
        if self.allow_changes && !self.is_source_in_kernel && size <= MAX_UNSIZED_BYTES {
            let mut content = Vec::new();
            file.take(MAX_UNSIZED_BYTES).read_to_end(&mut content)?;
            return self.append(header_of(&before, content.len() as u64), name, &content[..]);
        }
        if size == 0 || self.is_source_in_kernel {
            let mut content = Vec::new();
            if file.take(MAX_UNSIZED_BYTES + 1).read_to_end(&mut content)? as u64 > MAX_UNSIZED_BYTES {
                return Err(io::Error::other("it does not report its size, and is too large to buffer"));
            }
            return self.append(header_of(&before, content.len() as u64), name, &content[..]);
        }
        let ranges = data_ranges(&file, &before);
        let mut header = header_of(&before, size);
        // A compressed file also takes fewer blocks than its size.
        let is_complete = if let Some(ranges) = ranges.filter(|ranges| ranges[0] != (0..size)) {
            self.set_name(&mut header, name)?;
            sparse::write(self.stream.get_mut(), header, &file, &ranges)?
        } else {
            file.rewind()?;
            let mut content = (&file).take(size);
            let padding = io::repeat(0).take(if self.allow_changes { size } else { 0 });
            self.append(header, name, (&mut content).chain(padding).take(size))?;
            content.limit() == 0
        };
        if self.allow_changes || (is_complete && is_same_or_longer(&before, &file)?) {
            Ok(())
        } else {
            Err(changed())
        }
    }

    fn append_link(&mut self, mut header: Header, name: &Path, target: &Path) -> io::Result<()> {
        self.append_long(EntryType::GNULongLink, target)?;
        fill(&mut header.as_old_mut().linkname, target);
        self.append(header, name, io::empty())
    }

    fn append(&mut self, mut header: Header, name: &Path, content: impl Read) -> io::Result<()> {
        self.set_name(&mut header, name)?;
        header.set_cksum();
        self.stream.append(&header, content)
    }

    /// Names are written byte for byte. The tar crate normalizes link targets, and rejects some long names that are not
    /// UTF-8.
    fn set_name(&mut self, header: &mut Header, name: &Path) -> io::Result<()> {
        fill(&mut header.as_old_mut().name, name);
        self.append_long(EntryType::GNULongName, name)
    }

    /// Writes a GNU extension entry if `text` does not fit into a header.
    fn append_long(&mut self, kind: EntryType, text: &Path) -> io::Result<()> {
        let text = &*to_posix(text);
        if text.len() < NAME_FIELD_BYTES {
            return Ok(());
        }
        let mut header = Header::new_gnu();
        fill(&mut header.as_old_mut().name, Path::new("././@LongLink"));
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(text.len() as u64 + 1);
        header.set_cksum();
        self.stream.append(&header, text.chain(&b"\0"[..]))
    }
}

fn header_of(metadata: &Metadata, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    // The tar crate makes up other modes there than Docker does.
    if cfg!(windows) {
        header.set_mode(mode(metadata));
    }
    header.set_size(size);
    header
}

fn fill(field: &mut [u8; NAME_FIELD_BYTES], text: &Path) {
    field.iter_mut().zip(&*to_posix(text)).for_each(|(slot, byte)| *slot = *byte);
}

fn is_same(before: &Metadata, after: &Metadata) -> bool {
    before.len() == after.len() && before.modified().ok() == after.modified().ok()
}

fn is_same_or_longer(before: &Metadata, file: &File) -> io::Result<bool> {
    let after = file.metadata()?;
    if is_same(before, &after) || after.len() > before.len() {
        return Ok(true);
    }
    std::thread::sleep(APPEND_DELAY);
    Ok(after.len() == before.len() && file.metadata()?.len() > before.len())
}

fn changed() -> io::Error {
    io::Error::other("it changed while it was being copied; stop its writer or try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_files_are_copied_only_when_named() {
        let random = Path::new("/proc/sys/kernel/random");
        for is_source_in_kernel in [false, true] {
            let mut packer = Packer {
                stream: Builder::new(Vec::new()),
                linked: HashMap::new(),
                is_source_in_kernel,
                allow_changes: false,
            };
            assert_eq!(packer.add(random, Path::new("random")).unwrap().is_empty(), !is_source_in_kernel);
        }
        let mut stream = Vec::new();
        pack(&random.join("boot_id"), &mut stream).unwrap();
        let mut archive = tar::Archive::new(&stream[..]);
        let entry = archive.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(io::read_to_string(entry).unwrap(), fs::read_to_string(random.join("boot_id")).unwrap());
    }
}
