//! Looks up files in an image whose layers are not mounted, as overlayfs would.
//!
//! Architecture invariant: images are untrusted, so the kernel follows none of their links. They are resolved here, one
//! name at a time, and cannot lead out of the image.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, getxattr, openat, readlinkat};

/// The most bytes that are read of a file.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// The most links that one lookup follows, as in Linux.
pub const MAX_LINKS: usize = 40;
/// The deepest path that is found. Each level holds a descriptor for each layer.
const MAX_DEPTH: usize = 32;
/// The attributes of a directory that hides those below it.
const OPAQUE: [&str; 2] = ["trusted.overlay.opaque", "user.overlay.opaque"];

/// Reads a file of an image, or returns nothing if it is missing. `layers`: the uppermost first. Blocks.
pub fn read_file(layers: &[PathBuf], path: &str) -> String {
    String::from_utf8_lossy(&read_bytes(layers, path)).into_owned()
}

/// Like [`read_file`], for any content.
pub fn read_bytes(layers: &[PathBuf], path: &str) -> Vec<u8> {
    let found = locate(layers, Path::new(path));
    let mut bytes = Vec::new();
    let file = found.first().filter(|file| file.metadata().is_ok_and(|found| found.is_file()));
    let opened = file.and_then(|file| File::open(path_of(file)).ok());
    let read = opened.and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok());
    read.map_or_default(|_| bytes)
}

/// Finds `path`, and follows links. Returns a file, or the directories that are merged there, or nothing. Blocks.
pub fn locate(layers: &[PathBuf], path: &Path) -> Vec<File> {
    let root = open_layers(layers);
    let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();
    let mut entered = Vec::<Vec<File>>::new();
    let mut left = names(path);
    let mut links = 0;
    while let Some(name) = left.pop() {
        match name.as_bytes() {
            b"/" => entered.clear(),
            b"." => {}
            b".." => {
                entered.pop();
            }
            _ => {
                let found = entry(entered.last().unwrap_or(&root), &name);
                // `readlinkat` fails for anything but a link.
                match found.first().map(|top| readlinkat(top, "", Vec::new())) {
                    Some(Ok(target)) if links < MAX_LINKS => {
                        links += 1;
                        left.extend(names(Path::new(OsStr::from_bytes(target.as_bytes()))));
                    }
                    Some(Err(_)) if entered.len() < MAX_DEPTH => entered.push(found),
                    _ => return Vec::new(),
                }
            }
        }
    }
    entered.pop().unwrap_or(root)
}

/// Opens the top directories of an image's layers.
pub fn open_layers(layers: &[PathBuf]) -> Vec<File> {
    let open = |layer: &PathBuf| openat(CWD, layer, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    layers.iter().filter_map(open).map(File::from).collect()
}

/// The visible instances of `name` in these directories: one file or link, or any number of directories.
pub fn entry(directories: &[File], name: &OsStr) -> Vec<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut found = Vec::new();
    for directory in directories {
        let Ok(file) = openat(directory, name, flags, Mode::empty()).map(File::from) else { continue };
        let Ok(kind) = file.metadata().map(|found| found.file_type()) else { break };
        let hides_rest = !kind.is_dir() || is_opaque(&file);
        // A whiteout, which marks a deleted entry, is a device.
        if kind.is_dir() || (found.is_empty() && (kind.is_file() || kind.is_symlink())) {
            found.push(file);
        }
        if hides_rest {
            break;
        }
    }
    found
}

fn is_opaque(directory: &File) -> bool {
    OPAQUE.into_iter().any(|attribute| {
        let mut value = [0_u8; 1];
        getxattr(path_of(directory), attribute, &mut value[..]).is_ok() && value == *b"y"
    })
}

/// A path that leads to an open file.
pub fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn files_and_links_are_resolved_across_layers_and_never_on_the_host() {
        let dir = tempfile::tempdir().unwrap();
        let entries = [
            ("upper/etc/both", "upper"),
            ("lower/etc/both", "lower"),
            ("lower/store/users", "users"),
            ("upper/etc/absolute", "->/store/users"),
            ("upper/etc/relative", "->../../../store/./users"),
            ("lower/etc/upwards", "->/new/file"),
            ("upper/new/file", "new"),
            ("lower/etc/replaced", "->both"),
            ("upper/linked", "->store"),
            ("lower/linked/hidden", "hidden"),
            ("upper/etc/dangling", "->/missing"),
            ("lower/etc/dangling", "hidden"),
            ("upper/etc/host", "->/etc/passwd"),
            ("upper/etc/loop", "->loop"),
        ];
        for (path, content) in entries {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let link = content.strip_prefix("->");
            link.map_or_else(|| fs::write(&path, content), |target| symlink(target, &path)).unwrap();
        }
        let layers = ["upper", "lower"].map(|name| dir.path().join(name));
        for (path, expected) in [
            ("etc/both", "upper"),
            ("etc/absolute", "users"),
            ("etc/relative", "users"),
            ("etc/upwards", "new"),
            ("etc/replaced", "upper"),
            ("linked/users", "users"),
        ] {
            assert_eq!(read_file(&layers, path), expected, "{path}");
        }
        for path in ["linked/hidden", "etc/dangling", "etc/host", "etc/loop", "etc", "etc/both/x"] {
            assert_eq!(read_file(&layers, path), "", "{path}");
        }
        assert_eq!(locate(&layers, Path::new("/etc")).len(), 2);
    }
}
