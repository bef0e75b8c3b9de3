//! Removes what differs between two unpacked copies of one image. Everything here blocks.
//!
//! - A directory that a layer changes without listing it has the time of the unpacking. Every directory therefore gets
//!   the time of the newest file below it.
//! - containerd sets a file's extended attributes in random order, and the root image keeps their order.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr, utimensat,
};
use rustix::io::Errno;

/// The kernel's limit for the value of an extended attribute and for the list of their names, in bytes.
const MAX_XATTR: usize = 64 * 1024;

struct Directory {
    path: PathBuf,
    /// The index of its parent.
    parent: usize,
    /// The time of the newest file below it, in Unix seconds.
    newest: i64,
}

/// Normalizes the tree at `root`, without following symbolic links. `check` can abort the walk.
pub(super) fn normalize(root: &Path, check: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; MAX_XATTR];
    // Changing a file copies it to the upper layer under one name. Its other names are linked to that copy.
    let mut copies = HashMap::<(u64, u64), PathBuf>::new();
    // Parents precede their children. Recursion would let an image overflow the stack.
    let mut directories = vec![Directory { path: root.to_owned(), parent: 0, newest: 0 }];
    let mut index = 0;
    while index < directories.len() {
        // Changing an entry copies it to the upper layer, which must not disturb the listing.
        for entry in fs::read_dir(&directories[index].path)?.collect::<io::Result<Vec<_>>>()? {
            check()?;
            let path = entry.path();
            let metadata = entry.metadata()?;
            let inode = (metadata.dev(), metadata.ino());
            let is_linked = !metadata.is_dir() && metadata.nlink() > 1;
            if let Some(copy) = copies.get(&inode).filter(|_| is_linked) {
                fs::remove_file(&path)?;
                fs::hard_link(copy, &path)?;
            } else {
                let was_copied = sort_xattrs(&path, &mut buffer)?;
                if was_copied && is_linked {
                    copies.insert(inode, path.clone());
                }
            }
            if metadata.is_dir() {
                directories.push(Directory { path, parent: index, newest: 0 });
            } else {
                directories[index].newest = directories[index].newest.max(metadata.mtime());
            }
        }
        index += 1;
    }
    while let Some(Directory { path, parent, newest }) = directories.pop() {
        check()?;
        let time = Timespec { tv_sec: newest, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        utimensat(CWD, &path, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        if let Some(parent) = directories.get_mut(parent) {
            parent.newest = parent.newest.max(newest);
        }
    }
    Ok(())
}

/// Sets the extended attributes of a file again in the order of their names, if it has several. Returns whether it has.
fn sort_xattrs(path: &Path, buffer: &mut [u8]) -> io::Result<bool> {
    let length = match llistxattr(path, &mut *buffer) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    // The host's SELinux label cannot be removed.
    let names = buffer[..length].split(|byte| *byte == 0);
    let mut names: Vec<Vec<u8>> =
        names.filter(|name| !name.is_empty() && *name != b"security.selinux").map(<[u8]>::to_vec).collect();
    if names.len() < 2 {
        return Ok(false);
    }
    names.sort();
    let mut values = Vec::new();
    for name in &names {
        let length = lgetxattr(path, name.as_slice(), &mut *buffer)?;
        values.push(buffer[..length].to_vec());
        lremovexattr(path, name.as_slice())?;
    }
    for (name, value) in names.iter().zip(values) {
        lsetxattr(path, name.as_slice(), &value, XattrFlags::empty())?;
    }
    Ok(true)
}
