//! From files to a stream.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{PROC_SUPER_MAGIC, SYSFS_MAGIC, statfs};
use tar::{Builder, EntryType, Header};

use crate::ArchiveError;

/// Writes what is at `path`, with everything in it, and the end of the stream. The last part of the path names the first
/// entry; a path that ends with "/." gives what is in the directory. Links are kept as links, but for `path` itself. Sockets,
/// pipes and devices are left out, as is what is removed meanwhile, and what is in `/proc` and `/sys`, unless `path` is there: that is
/// no file of anybody's, and some of it cannot be read.
///
/// # Errors
/// If something cannot be read, or the stream cannot be written.
pub fn pack(path: &Path, to: impl Write) -> Result<(), ArchiveError> {
    let source = fs::canonicalize(path).map_err(ArchiveError::of("read", path))?;
    let takes_kernel = is_kernel(&source);
    let mut packer = Packer { stream: Builder::new(to), linked: HashMap::new(), takes_kernel };
    let mut waiting = vec![(source, name_of(path))];
    while let Some((path, name)) = waiting.pop() {
        match packer.add(&path, &name) {
            Ok(inside) => {
                waiting.extend(inside.into_iter().map(|entry| (path.join(&entry), name.join(&entry))))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(ArchiveError::of("read", &path)(error)),
        }
    }
    packer.stream.finish().map_err(ArchiveError::of("write", Path::new("the stream")))
}

/// The name of the first entry.
fn name_of(path: &Path) -> PathBuf {
    let whole = path.as_os_str().as_encoded_bytes();
    let contents = whole == b"." || whole.ends_with(b"/.");
    path.file_name().filter(|_| !contents).map_or_else(|| PathBuf::from("."), PathBuf::from)
}

/// Whether a path is in a file system that shows what the kernel knows.
fn is_kernel(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| [PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&found.filesystem_type()))
}

struct Packer<W: Write> {
    stream: Builder<W>,
    /// Also what the kernel shows.
    takes_kernel: bool,
    /// Files with several names, by device and inode, under the first of them.
    linked: HashMap<(u64, u64), PathBuf>,
}

impl<W: Write> Packer<W> {
    /// Adds one entry. If it is a directory: what is in it.
    fn add(&mut self, path: &Path, name: &Path) -> io::Result<Vec<PathBuf>> {
        let metadata = fs::symlink_metadata(path)?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        let kind = metadata.file_type();
        if kind.is_dir() {
            // Listed first: if that fails, the stream goes on without it.
            let inside = if self.takes_kernel || !is_kernel(path) {
                fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<_>>()?
            } else {
                Vec::new()
            };
            self.stream.append_data(&mut header, name, io::empty())?;
            return Ok(inside);
        }
        if kind.is_symlink() {
            header.set_size(0);
            self.stream.append_link(&mut header, name, fs::read_link(path)?)?;
        } else if kind.is_file() {
            self.add_file(path, name, header, &metadata)?;
        }
        Ok(Vec::new())
    }

    fn add_file(
        &mut self,
        path: &Path,
        name: &Path,
        mut header: Header,
        metadata: &Metadata,
    ) -> io::Result<()> {
        let id = (metadata.dev(), metadata.ino());
        if let Some(first) = self.linked.get(&id) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            return self.stream.append_link(&mut header, name, first);
        }
        let file = File::open(path)?;
        let size = file.metadata()?.len();
        header.set_size(size);
        // The header has said how long it is: what it grows by is left out, and zeros take the place of what it loses.
        self.stream.append_data(&mut header, name, file.chain(io::repeat(0)).take(size))?;
        if metadata.nlink() > 1 {
            self.linked.insert(id, name.to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_kernel_shows_is_only_copied_by_itself() {
        let random = Path::new("/proc/sys/kernel/random");
        for takes_kernel in [false, true] {
            let mut packer =
                Packer { stream: Builder::new(Vec::new()), linked: HashMap::new(), takes_kernel };
            assert_eq!(packer.add(random, Path::new("random")).unwrap().is_empty(), !takes_kernel);
        }
        let mut stream = Vec::new();
        pack(random, &mut stream).unwrap();
        assert!(tar::Archive::new(&stream[..]).entries().unwrap().count() > 1);
    }
}
