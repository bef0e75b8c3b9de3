//! Extended attributes in the namespace `user`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr, lgetxattr, llistxattr};
use rustix::io::Errno;

use super::error::invalid;

const PREFIX: &str = "user.";
/// The most bytes of names and values that describe one file.
const MAX_BYTES: usize = 4096;
/// The most bytes of names of all namespaces. A file with more has no reported attributes.
const MAX_LIST_BYTES: usize = 2 * MAX_BYTES;
/// The kernel's limit for one value.
const MAX_VALUE_BYTES: usize = 64 * 1024;

/// Returns the attributes that the user may read, that are UTF-8 and that fit the limit. It does not follow a link.
pub(super) fn read(path: &Path) -> BTreeMap<String, String> {
    let mut list = [0; MAX_LIST_BYTES];
    let length = llistxattr(path, &mut list[..]).unwrap_or(0);
    let mut left = MAX_BYTES;
    let read_one = |name: &str| {
        let mut value = [0; MAX_BYTES];
        let length = lgetxattr(path, name, &mut value[..]).ok()?;
        let value = str::from_utf8(&value[..length]).ok()?;
        left = left.checked_sub(name.len() + length)?;
        Some((name[PREFIX.len()..].to_owned(), value.to_owned()))
    };
    names(&list[..length]).filter_map(read_one).collect()
}

pub(super) fn set(file: &File, attributes: &BTreeMap<String, String>) -> io::Result<()> {
    for (name, value) in attributes {
        match fsetxattr(file, format!("{PREFIX}{name}"), value.as_bytes(), XattrFlags::empty()) {
            Err(Errno::NOTSUP) => {
                return Err(invalid("its file system does not support extended attributes"));
            }
            other => other?,
        }
    }
    Ok(())
}

pub(super) fn clear(file: &File) -> io::Result<()> {
    let mut list = [0; MAX_LIST_BYTES];
    let length = flistxattr(file, &mut list[..]).unwrap_or(0);
    Ok(names(&list[..length]).try_for_each(|name| fremovexattr(file, name))?)
}

/// Copies the attributes, unless the destination's file system does not support them.
pub(super) fn copy(from: &File, to: &File) -> io::Result<()> {
    let mut list = vec![0; MAX_LIST_BYTES];
    let length = flistxattr(from, &mut list[..]).unwrap_or(0);
    for name in names(&list[..length]) {
        let mut value = vec![0; MAX_VALUE_BYTES];
        let length = fgetxattr(from, name, &mut value[..])?;
        match fsetxattr(to, name, &value[..length], XattrFlags::empty()) {
            Err(Errno::NOTSUP) => break,
            other => other?,
        }
    }
    Ok(())
}

fn names(list: &[u8]) -> impl Iterator<Item = &str> {
    let all = list.split(|byte| *byte == 0).filter_map(|name| str::from_utf8(name).ok());
    all.filter(|name| name.starts_with(PREFIX))
}
