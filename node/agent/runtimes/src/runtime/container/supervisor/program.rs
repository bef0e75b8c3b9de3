//! The copy of a program that containers run as their supervisor: [`small_program`], or else this whole program.
//!
//! ```text
//! DATA/supervisors/<name>/   sandkeeper, and unless it is static: ld.so and its libraries
//! ```
//! A container sees its copy read-only at [`MOUNT`]. It needs nothing of the image, cannot write to a file that the host
//! runs, and is unaffected by an upgrade.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_shim::{self as shim, small_program};
use sandkeeper_supervisor::program::{LOADER, PROGRAM, STATIC, Source};

use crate::runtime::container::layers::path_of;

/// Where a container sees its copy.
pub(in crate::runtime) const MOUNT: &str = "/.sandkeeper";
/// The name of a copy while it is created or removed.
const PARTIAL: &str = "partial";

/// The copies in an agent's data directory.
#[derive(Debug)]
pub(in crate::runtime) struct Copies {
    parent: PathBuf,
    program: PathBuf,
    boot_id: String,
    /// Locked while copies are created or removed.
    current: Mutex<Current>,
}

/// The names of this run's copies, once they are needed.
#[derive(Debug, Default)]
struct Current {
    supervisor: Option<String>,
    whole: Option<String>,
}

impl Current {
    fn has(&self, name: &str) -> bool {
        self.supervisor.iter().chain(&self.whole).any(|current| current == name)
    }
}

impl Copies {
    pub(in crate::runtime) fn new(data_dir: &Path, program: &Path, boot_id: &str) -> Self {
        let program = program.to_owned();
        let boot_id = boot_id.to_owned();
        Self { parent: data_dir.join("supervisors"), program, boot_id, current: Mutex::default() }
    }

    /// The directory of a copy.
    pub(in crate::runtime) fn path(&self, name: &str) -> PathBuf {
        self.parent.join(name)
    }

    /// Returns the name of the copy for new containers, and creates it if necessary. Blocks.
    pub(in crate::runtime) fn current(&self) -> Result<String, FileFault> {
        let mut current = self.current.lock();
        if let Some(name) = current.supervisor.as_ref().filter(|name| self.path(name).exists()) {
            return Ok(name.clone());
        }
        let small = Self::small_program();
        let name = self.copy(&small.as_ref().map_or_else(|| self.program.clone(), path_of))?;
        Ok(current.supervisor.insert(name).clone())
    }

    /// Like [`Self::current`], for the stages that the small program lacks.
    pub(in crate::runtime) fn whole(&self) -> Result<String, FileFault> {
        let mut current = self.current.lock();
        let name = self.copy(&self.program)?;
        Ok(current.whole.insert(name).clone())
    }

    fn small_program() -> Option<File> {
        const EFFECT: &str =
            "containers run a copy of this whole program, which takes more memory and disk space";
        match small_program::find() {
            Ok(Some(program)) => return Some(program),
            Ok(None) => tracing::info!("{EFFECT}; install {} beside it", small_program::NAME),
            Err(error) => tracing::warn!(%error, "{EFFECT}"),
        }
        None
    }

    /// Returns the name of the copy of `program`, and creates it if necessary.
    fn copy(&self, program: &Path) -> Result<String, FileFault> {
        let source = Source::open(program).map_err(FileFault::of("inspect", program))?;
        let name = source.name(&self.boot_id).map_err(FileFault::of("inspect", program))?;
        let path = self.path(&name);
        let partial = self.path(PARTIAL);
        if !path.exists() {
            files::create_private_directory(&self.parent)?;
            files::remove(&partial)?;
            if let Err(error) = source.copy_to(&partial).and_then(|()| fs::rename(&partial, &path)) {
                files::remove(&partial)?;
                return Err(FileFault::of("copy the supervisor to", &path)(error));
            }
        }
        Ok(name)
    }

    /// The names of all copies but the current ones. Blocks.
    pub(in crate::runtime) fn others(&self) -> Vec<String> {
        let current = self.current.lock();
        let entries = fs::read_dir(&self.parent).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| !current.has(name)).collect()
    }

    /// Removes the copies that are neither in use nor current. Blocks.
    pub(in crate::runtime) fn remove_unused(&self, used: &HashSet<String>) -> Result<(), FileFault> {
        let others = self.others();
        let partial = self.path(PARTIAL);
        let current = self.current.lock();
        files::remove(&partial)?;
        for name in others {
            if name != PARTIAL && !used.contains(&name) && !current.has(&name) {
                // A copy must never be found incomplete under its name.
                let path = self.path(&name);
                fs::rename(&path, &partial).map_err(FileFault::of("remove", &path))?;
                files::remove(&partial)?;
            }
        }
        Ok(())
    }
}

/// The command that runs a stage of [`shim::guest`] from the copy `name`, inside a container.
pub(in crate::runtime) fn command(name: &str, stage: &str) -> Vec<String> {
    let loader = [format!("{MOUNT}/{LOADER}"), "--library-path".to_owned(), MOUNT.to_owned()];
    let loader = loader.into_iter().filter(|_| !name.ends_with(STATIC));
    loader.chain([format!("{MOUNT}/{PROGRAM}"), shim::GUEST.to_owned(), stage.to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::process::Command;

    use test_wait::blocking::eventually;

    use super::*;

    const PRELOAD_LIST: &[u8] = b"/etc/ld.so.preload";

    #[test]
    fn a_copy_runs_with_its_own_libraries_and_is_removed_when_unused() {
        let dir = tempfile::tempdir().unwrap();
        let copies = |boot_id| Copies::new(dir.path(), Path::new("/bin/sh"), boot_id);
        let old = copies("first");
        let new = copies("second");
        let old_name = old.current().unwrap();
        let name = new.current().unwrap();
        assert_eq!(copies("second").current().unwrap(), name, "a restarted agent finds its copy");

        let path = new.path(&name);
        let loader = fs::read(path.join(LOADER)).unwrap();
        assert!(!loader.windows(PRELOAD_LIST.len()).any(|bytes| bytes == PRELOAD_LIST));
        let mut shell = Command::new(path.join(LOADER));
        shell.arg("--library-path").arg(&path).arg(path.join(PROGRAM)).args(["-c", "cat /proc/$$/maps; :"]);
        // A child that another test forks may briefly hold the new file open for writing.
        let output = eventually("the copy can be executed", || match shell.output() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => None,
            output => Some(output.unwrap()),
        });
        let maps = String::from_utf8(output.stdout).unwrap();
        let libraries: Vec<_> = maps.lines().filter(|line| line.contains(".so")).collect();
        assert!(!libraries.is_empty() && libraries.iter().all(|line| line.contains(&name)), "{maps}");

        new.remove_unused(&HashSet::from([old_name.clone()])).unwrap();
        assert_eq!(new.others(), [old_name]);
        new.remove_unused(&HashSet::new()).unwrap();
        assert!(new.others().is_empty() && path.exists());
    }
}
