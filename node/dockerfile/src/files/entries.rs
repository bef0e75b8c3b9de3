//! What contexts and layers have in common as tar streams.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use sandkeeper_system::os;
use tar::{Builder, EntryType, Header};

use super::owner::Owner;

/// The most uncompressed bytes of a context or layer.
pub const MAX_BYTES: u64 = 64 << 30;
/// The most memory for the names of hard links. Beyond it, a build stores separate files.
pub const MAX_LINK_BYTES: usize = 32 << 20;
/// About what remembering a hard link costs beside its name.
pub const LINK_OVERHEAD_BYTES: usize = 64;
pub const BUFFER_BYTES: usize = 128 << 10;

/// The header of an empty regular file.
pub fn header(Owner { uid, gid }: Owner, mode: u32, mtime: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    header.set_mode(mode);
    header.set_mtime(mtime);
    header.set_size(0);
    header
}

/// Refuses a name that a layer would read as a whiteout.
pub fn check_name(name: &Path) -> io::Result<()> {
    if name.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".wh.")) {
        return Err(io::Error::other("an image cannot hold a name that starts with .wh.; rename the file"));
    }
    Ok(())
}

/// Refuses a stream of this many bytes if it is too large.
pub fn check_size(bytes: u64) -> io::Result<()> {
    if bytes > MAX_BYTES {
        return Err(io::Error::other(format!("the files exceed the limit of {} GiB", MAX_BYTES >> 30)));
    }
    Ok(())
}

/// Adds a file whose content has `size` bytes.
pub fn append_file(
    tar: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    content: &mut dyn Read,
    size: u64,
) -> io::Result<()> {
    header.set_size(size);
    let mut content = content.take(size);
    let buffer = size.min(BUFFER_BYTES as u64) as usize;
    tar.append_data(&mut header, name, BufReader::with_capacity(buffer, &mut content))?;
    if content.limit() > 0 {
        return Err(io::Error::other("the file shrank while it was read; try again"));
    }
    Ok(())
}

/// Adds a symbolic link.
pub fn append_symlink(
    tar: &mut Builder<impl Write>,
    mut header: Header,
    name: &Path,
    target: &Path,
) -> io::Result<()> {
    header.set_entry_type(EntryType::Symlink);
    // `append_link` would normalize a short target.
    match header.set_link_name_literal(os::to_posix(target)) {
        Ok(()) => tar.append_data(&mut header, name, io::empty()),
        Err(_) => tar.append_link(&mut header, name, target),
    }
}
