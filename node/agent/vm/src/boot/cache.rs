//! Keeps the latest file of each kind.
//!
//! A file's name includes the host's boot id. It is never used after a crash of the host, so it needs no fsync.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::context::Context;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

pub(super) fn boot_id() -> io::Result<String> {
    fs::read_to_string(BOOT_ID).cannot(format_args!("read {BOOT_ID}"))
}

/// Returns `dir/KIND-KEY`. If it is missing, removes the other files of that kind, and calls `build` with the path to
/// write. `build` may also use that path with any extension.
pub(super) fn get_or_build(
    dir: &Path,
    kind: &str,
    key: &str,
    build: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<PathBuf> {
    let lock = fs::create_dir_all(dir).and_then(|()| File::open(dir));
    let lock = lock.cannot(format_args!("open {}", dir.display()))?;
    lock.lock().cannot(format_args!("lock {}", dir.display()))?;
    let path = dir.join(format!("{kind}-{key}"));
    if path.exists() {
        return Ok(path);
    }
    let partial = dir.join(format!("{kind}-partial"));
    let built = remove_others(dir, kind, &path)
        .and_then(|()| build(&partial))
        .and_then(|()| fs::set_permissions(&partial, Permissions::from_mode(0o644)))
        .and_then(|()| fs::rename(&partial, &path));
    built.and(remove_others(dir, kind, &path)).cannot(format_args!("create {}", path.display()))?;
    Ok(path)
}

fn remove_others(dir: &Path, kind: &str, keep: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if path != keep && entry.file_name().to_string_lossy().starts_with(&format!("{kind}-")) {
            if entry.file_type()?.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_built_once_and_replaces_only_its_own_kind() {
        let dir = tempfile::tempdir().unwrap();
        let build = |kind, key| get_or_build(dir.path(), kind, key, |path| fs::write(path, key)).unwrap();
        let old = build("a", "1");
        let other = build("b", "1");
        assert_eq!(get_or_build(dir.path(), "a", "1", |_| panic!("built again")).unwrap(), old);
        let failed = get_or_build(dir.path(), "a", "2", |path| {
            fs::create_dir(path).and(Err(io::Error::other("full")))
        });
        assert!(failed.unwrap_err().to_string().ends_with("a-2: full"));
        assert_eq!(fs::read(build("a", "2")).unwrap(), b"2");
        assert!(other.exists() && fs::read_dir(dir.path()).unwrap().count() == 2);
    }
}
