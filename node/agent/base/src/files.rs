//! Creates, replaces and removes the agent's files, also on a full disk. Everything here blocks.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
pub use sandkeeper_system::FileFault;

/// The suffix of the temporary file for a replacement.
const NEXT: &str = ".new";

/// Whether a file has to survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// It is on disk before the call returns.
    Durable,
    /// It survives a process crash, but not a host crash. For data that is useless after a reboot.
    UntilReboot,
}

/// `path` with the suffix `end`.
fn beside(path: &Path, end: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(end);
    path.with_file_name(name)
}

/// Opens a file for writing, readable only by the agent's user. An existing file keeps its blocks, because the disk may
/// be full.
fn open_for_content(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// Creates a directory that only the agent's user may enter, unless it exists. Missing parents get the default mode.
pub fn create_private_directory(path: &Path) -> Result<(), FileFault> {
    let parents = path.parent().map_or(Ok(()), fs::create_dir_all);
    let created = parents.and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(path));
    created.map_err(FileFault::of("create", path))
}

/// Writes a world-readable file regardless of the umask, because container users read it.
pub fn write_for_all(path: &Path, content: impl AsRef<[u8]>) -> Result<(), FileFault> {
    let written =
        fs::write(path, content).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)));
    written.map_err(FileFault::of("write", path))
}

/// Reserves disk space for the first [`replace`] of `path`, if its content is smaller than a block.
pub fn reserve(path: &Path) -> Result<(), FileFault> {
    let next = beside(path, NEXT);
    open_for_content(&next).and_then(|mut file| file.write_all(b" ")).map_err(FileFault::of("create", &next))
}

/// Removes whatever has the name of the temporary file that [`replace`] writes, which may be a symbolic link.
pub fn discard_replacement(path: &Path) -> Result<(), FileFault> {
    remove(&beside(path, NEXT))
}

/// Replaces `path` by `content`: a reader sees the old content or the new one.
pub fn replace(path: &Path, content: &[u8], durability: Durability) -> Result<(), FileFault> {
    let temporary = beside(path, NEXT);
    let mut file = open_for_content(&temporary).map_err(FileFault::of("create", &temporary))?;
    let written = file.write_all(content).and_then(|()| file.set_len(content.len() as u64));
    written.map_err(FileFault::of("write", &temporary))?;
    if durability == Durability::Durable {
        file.sync_all().map_err(FileFault::of("fsync", &temporary))?;
    }
    fs::rename(&temporary, path).map_err(FileFault::of("replace", path))?;
    if durability == Durability::Durable {
        let dir = path.parent().unwrap_or(Path::new("."));
        sync_dir(dir)?;
    }
    Ok(())
}

/// Like [`replace`], but works on a full disk. The replaced file is kept as `PATH.spare`, and the next content
/// overwrites it. For files that the agent cannot run without. The content must be smaller than a disk block.
pub fn swap(path: &Path, content: &[u8], durability: Durability) -> Result<(), FileFault> {
    let spare = beside(path, ".spare");
    let write = |to: &Path| -> io::Result<()> {
        let mut file = open_for_content(to)?;
        file.write_all(content)?;
        file.set_len(content.len() as u64)?;
        if durability == Durability::Durable { file.sync_all() } else { Ok(()) }
    };
    write(&spare).map_err(FileFault::of("write", &spare))?;
    if renameat_with(CWD, &spare, CWD, path, RenameFlags::EXCHANGE).is_err() {
        // The file did not exist, or this file system cannot exchange files.
        fs::rename(&spare, path).map_err(FileFault::of("replace", path))?;
        write(&spare).map_err(FileFault::of("write", &spare))?;
    }
    if durability == Durability::Durable {
        sync_dir(path.parent().unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Makes the names in `dir` durable.
pub fn sync_dir(dir: &Path) -> Result<(), FileFault> {
    File::open(dir).and_then(|handle| handle.sync_all()).map_err(FileFault::of("fsync", dir))
}

/// The content of `path`; `None` if there is no such file.
pub fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, FileFault> {
    match fs::read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(source) => Err(FileFault { action: "read", path: path.to_owned(), source }),
    }
}

/// Removes an untrusted tree, which may be too deep for recursion and may have read-only directories. Each subdirectory
/// is moved to the top before it is read.
fn remove_tree(top: &Path) -> io::Result<()> {
    let make_accessible = |dir: &Path| unless_gone(fs::set_permissions(dir, Permissions::from_mode(0o700)));
    make_accessible(top)?;
    let mut moved = 0_u64;
    loop {
        let mut is_empty = true;
        for entry in fs::read_dir(top)? {
            let entry = entry?;
            is_empty = false;
            if !entry.file_type()?.is_dir() {
                unless_gone(fs::remove_file(entry.path()))?;
                continue;
            }
            make_accessible(&entry.path())?;
            for inner in fs::read_dir(entry.path())? {
                let inner = inner?;
                if inner.file_type()?.is_dir() {
                    // Moving a directory needs write permission on it.
                    make_accessible(&inner.path())?;
                    bring_up(&inner.path(), top, &mut moved)?;
                } else {
                    unless_gone(fs::remove_file(inner.path()))?;
                }
            }
            unless_gone(fs::remove_dir(entry.path()))?;
        }
        if is_empty {
            return fs::remove_dir(top);
        }
    }
}

/// The errors of a rename onto a file or a non-empty directory. XFS reports the latter as `EEXIST`.
const TAKEN: [ErrorKind; 3] =
    [ErrorKind::NotADirectory, ErrorKind::DirectoryNotEmpty, ErrorKind::AlreadyExists];

/// Moves a directory to the top, under an unused name.
fn bring_up(dir: &Path, top: &Path, moved: &mut u64) -> io::Result<()> {
    loop {
        *moved += 1;
        match fs::rename(dir, top.join(format!(".removed-{moved}"))) {
            Err(error) if TAKEN.contains(&error.kind()) => {}
            renamed => return unless_gone(renamed),
        }
    }
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Removes a file or a directory tree. A missing path is not an error.
pub fn remove(path: &Path) -> Result<(), FileFault> {
    let result = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => remove_tree(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(FileFault { action: "remove", path: path.to_owned(), source: error })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::OFlags;

    use super::*;

    #[test]
    fn replace_is_atomic_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace(&path, b"one", Durability::Durable).unwrap();
        replace(&path, b"two", Durability::UntilReboot).unwrap();
        assert_eq!(read_if_there(&path).unwrap().unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert_eq!(read_if_there(&path).unwrap(), None);
    }

    #[test]
    fn deep_and_read_only_directories_are_removed() {
        const LEVELS: usize = 20_000;
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir_all(top.join("closed/inside")).unwrap();
        fs::create_dir_all(top.join(".removed-2/full")).unwrap();
        fs::write(top.join(".removed-1"), "a name that is taken").unwrap();
        fs::write(top.join("closed/inside/file"), "").unwrap();
        fs::set_permissions(top.join("closed/inside"), Permissions::from_mode(0o500)).unwrap();
        fs::set_permissions(top.join("closed"), Permissions::from_mode(0o0)).unwrap();
        std::os::unix::fs::symlink(dir.path(), top.join("link")).unwrap();
        let mut deepest = File::open(&top).unwrap();
        for _ in 0..LEVELS {
            rustix::fs::mkdirat(&deepest, "a", 0o755.into()).unwrap();
            let flags = OFlags::RDONLY | OFlags::DIRECTORY;
            deepest = rustix::fs::openat(&deepest, "a", flags, 0.into()).unwrap().into();
        }
        remove(&top).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn swap_replaces_the_whole_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        for content in ["one", "the second", "3", "", "five"] {
            swap(&path, content.as_bytes(), Durability::Durable).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_fault_names_the_path_and_the_cause() {
        let fault = replace(Path::new("/proc/none/f"), b"x", Durability::Durable).unwrap_err();
        assert!(fault.to_string().contains("/proc/none/f"));
        assert_eq!(fault.source.kind(), ErrorKind::NotFound);
    }
}
