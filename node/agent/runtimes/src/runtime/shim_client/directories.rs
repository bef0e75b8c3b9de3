//! Creates sandbox directories, and removes them atomically.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_shim::{Instructions, SandboxDir};

/// The prefix of directories that are about to be deleted. No sandbox id starts with a dot.
const GONE: &str = ".gone-";

/// Creates a sandbox's directory with the files that every guard needs.
pub(in crate::runtime) fn prepare(dir: &SandboxDir, first: &Instructions) -> Result<(), FileFault> {
    create_empty_dir(dir.path())?;
    dir.write_instructions(first)?;
    dir.reserve_exit()?;
    make_fifo(&dir.alive())
}

/// Creates an empty directory, replacing whatever an earlier agent or generation left at `path`.
pub(in crate::runtime) fn create_empty_dir(path: &Path) -> Result<(), FileFault> {
    files::remove(path)?;
    fs::DirBuilder::new().mode(0o700).create(path).map_err(FileFault::of("create", path))
}

/// Creates a FIFO that only the agent's user can open.
pub(in crate::runtime) fn make_fifo(path: &Path) -> Result<(), FileFault> {
    mkfifo(path, Mode::S_IRUSR | Mode::S_IWUSR)
        .map_err(io::Error::from)
        .map_err(FileFault::of("create", path))
}

/// Removes the directory by renaming it first, so that a partial record is never seen. A missing directory is not an
/// error.
pub(in crate::runtime) fn remove_sandbox_dir(dir: &SandboxDir) -> Result<(), FileFault> {
    let path = dir.path();
    let mut gone = std::ffi::OsString::from(GONE);
    gone.push(path.file_name().unwrap_or_default());
    let gone = path.with_file_name(gone);
    files::remove(&gone)?;
    match fs::rename(path, &gone) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileFault::of("remove", path)(error)),
        _ => files::remove(&gone),
    }
}

/// The ids of the sandboxes with a directory in `parent`. Also completes interrupted deletions.
pub(in crate::runtime) fn names(parent: &Path) -> Result<Vec<String>, FileFault> {
    let mut names = Vec::new();
    for entry in fs::read_dir(parent).map_err(FileFault::of("list", parent))? {
        let entry = entry.map_err(FileFault::of("list", parent))?;
        match entry.file_name().into_string() {
            Ok(name) if name.starts_with(GONE) => files::remove(&entry.path())?,
            Ok(name) => names.push(name),
            Err(name) => tracing::warn!(?name, "ignoring a directory whose name is not a sandbox id"),
        }
    }
    names.sort();
    Ok(names)
}
