//! The copy of this program that containers run as their supervisor.
//!
//! ```text
//! DATA/supervisors/<name>/   sandkeeper, and unless it is static: ld.so and its libraries
//! ```
//! A container sees its copy read-only at [`MOUNT`]. It needs nothing of the image, cannot write to a file that the host
//! runs, and is unaffected by an upgrade.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use parking_lot::Mutex;

use crate::files::{self, FileFault};
use crate::shim;

/// Where a container sees its copy.
pub(super) const MOUNT: &str = "/.sandkeeper";
const PROGRAM: &str = "sandkeeper";
const LOADER: &str = "ld.so";
/// The name of a copy while it is created or removed.
const PARTIAL: &str = "partial";
/// Ends the name of a copy that has no loader.
const STATIC: &str = "-static";
/// glibc's loader always loads the libraries that this file lists. In a container they would be the image's.
const PRELOAD_LIST: &[u8] = b"/etc/ld.so.preload";
/// Replaces that path in the copy of the loader. It has the same length, and does not exist.
const NO_PRELOAD_LIST: &[u8] = b"/.sandkeeper/empty";

/// The copies in an agent's data directory.
#[derive(Debug)]
pub(super) struct Copies {
    parent: PathBuf,
    program: PathBuf,
    boot_id: String,
    /// The name of the copy of the running program, once it is needed. Locked while copies are created or removed.
    current: Mutex<Option<String>>,
}

impl Copies {
    pub(super) fn new(data_dir: &Path, program: &Path, boot_id: &str) -> Self {
        let (program, boot_id) = (program.to_owned(), boot_id.to_owned());
        Self { parent: data_dir.join("supervisors"), program, boot_id, current: Mutex::default() }
    }

    /// The directory of a copy.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.parent.join(name)
    }

    /// Returns the name of the copy of the running program, and creates it if necessary. Blocks.
    pub(super) fn current(&self) -> Result<String, FileFault> {
        let mut current = self.current.lock();
        if let Some(name) = current.as_ref().filter(|name| self.path(name).exists()) {
            return Ok(name.clone());
        }
        let source = Source::open(&self.program).map_err(FileFault::of("inspect", &self.program))?;
        let name = source.name(&self.boot_id).map_err(FileFault::of("inspect", &self.program))?;
        let (path, partial) = (self.path(&name), self.path(PARTIAL));
        if !path.exists() {
            files::create_private_directory(&self.parent)?;
            files::remove(&partial)?;
            if let Err(error) = source.copy_to(&partial).and_then(|()| fs::rename(&partial, &path)) {
                files::remove(&partial)?;
                return Err(FileFault::of("copy the supervisor to", &path)(error));
            }
        }
        Ok(current.insert(name).clone())
    }

    /// The names of all copies but the current one. Blocks.
    pub(super) fn others(&self) -> Vec<String> {
        let current = self.current.lock();
        let entries = fs::read_dir(&self.parent).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| current.as_ref() != Some(name)).collect()
    }

    /// Removes the copies that are neither in use nor current. Blocks.
    pub(super) fn remove_unused(&self, used: &HashSet<String>) -> Result<(), FileFault> {
        let (others, partial) = (self.others(), self.path(PARTIAL));
        let current = self.current.lock();
        files::remove(&partial)?;
        for name in others {
            if name != PARTIAL && !used.contains(&name) && current.as_ref() != Some(&name) {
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
pub(super) fn command(name: &str, stage: &str) -> Vec<String> {
    let loader = [format!("{MOUNT}/{LOADER}"), "--library-path".to_owned(), MOUNT.to_owned()];
    let loader = loader.into_iter().filter(|_| !name.ends_with(STATIC));
    loader.chain([format!("{MOUNT}/{PROGRAM}"), shim::GUEST.to_owned(), stage.to_owned()]).collect()
}

/// A program and what it needs in order to run.
struct Source {
    program: File,
    /// Where the last segment ends. Only symbols and debug information follow.
    length: u64,
    loader: Option<PathBuf>,
    /// The libraries, by the names under which they are loaded.
    libraries: Vec<(String, PathBuf)>,
}

impl Source {
    /// Reads the ELF program headers, which have this host's word size and byte order.
    fn open(path: &Path) -> io::Result<Self> {
        const WORD: u64 = size_of::<usize>() as u64;
        const PT_INTERP: u32 = 3;
        let program = File::open(path)?;
        if read_at(&program, 0)? != *b"\x7fELF" {
            return Err(io::Error::other("it is not an ELF file"));
        }
        let word = |offset| read_at(&program, offset).map(|bytes| usize::from_ne_bytes(bytes) as u64);
        let half = |offset| read_at(&program, offset).map(|bytes| u64::from(u16::from_ne_bytes(bytes)));
        let (table, entry_size, entries) = (word(24 + WORD)?, half(30 + 3 * WORD)?, half(32 + 3 * WORD)?);
        let (mut length, mut loader) = (0, None);
        for header in (0..entries).map(|index| table + index * entry_size) {
            let (offset, size) = (word(header + WORD)?, word(header + 4 * WORD)?);
            length = length.max(offset + size);
            if u32::from_ne_bytes(read_at(&program, header)?) == PT_INTERP {
                // Without the final NUL.
                let mut name = vec![0; size.saturating_sub(1) as usize];
                program.read_exact_at(&mut name, offset)?;
                loader = Some(PathBuf::from(OsStr::from_bytes(&name)));
            }
        }
        let libraries = loader.as_ref().map(|loader| libraries(loader, &program)).transpose()?;
        Ok(Self { program, length, loader, libraries: libraries.unwrap_or_default() })
    }

    /// A name that changes with any of the files. It also changes with each boot, so the copy needs no fsync.
    fn name(&self, boot_id: &str) -> io::Result<String> {
        let others = self.loader.iter().chain(self.libraries.iter().map(|(_, path)| path));
        let mut hasher = crc32fast::Hasher::new();
        for metadata in [self.program.metadata()].into_iter().chain(others.map(fs::metadata)) {
            let metadata = metadata?;
            let identity = (metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec());
            hasher.update(format!("{boot_id}{identity:?}").as_bytes());
        }
        let linkage = if self.loader.is_some() { "" } else { STATIC };
        Ok(format!("{:08x}-{:x}{linkage}", hasher.finalize(), self.length))
    }

    /// Every user may read the copy, because the root of a user namespace is not the host's.
    fn copy_to(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        let create = |name: &str| {
            let file = File::create_new(dir.join(name))?;
            file.set_permissions(Permissions::from_mode(0o555)).map(|()| file)
        };
        // Between files, this uses copy_file_range(2).
        io::copy(&mut (&self.program).take(self.length), &mut create(PROGRAM)?)?;
        for (name, path) in &self.libraries {
            io::copy(&mut File::open(path)?, &mut create(name)?)?;
        }
        let Some(loader) = &self.loader else { return Ok(()) };
        let mut loader = fs::read(loader)?;
        while let Some(at) = loader.windows(PRELOAD_LIST.len()).position(|bytes| bytes == PRELOAD_LIST) {
            loader[at..at + PRELOAD_LIST.len()].copy_from_slice(NO_PRELOAD_LIST);
        }
        create(LOADER)?.write_all_at(&loader, 0)
    }
}

fn read_at<const N: usize>(file: &File, offset: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

/// Asks the loader which libraries a program needs, as `ldd` does. The program's file may have been replaced by now.
fn libraries(loader: &Path, program: &File) -> io::Result<Vec<(String, PathBuf)>> {
    let mut command = Command::new(loader);
    command.args(["--list", "/proc/self/fd/0"]).env_remove("LD_PRELOAD").stdin(program.try_clone()?);
    let output = command.output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{} cannot list its libraries: {}",
            loader.display(),
            reason.trim()
        )));
    }
    // Each line reads "libc.so.6 => /lib/libc.so.6 (0x7f0000000000)".
    let library = |line: &str| {
        let (name, rest) = line.trim().split_once(" => ").filter(|(name, _)| !name.contains('/'))?;
        Some((name.to_owned(), PathBuf::from(rest.rsplit_once(" (")?.0)))
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(library).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_runs_with_its_own_libraries_and_is_removed_when_unused() {
        let dir = tempfile::tempdir().unwrap();
        let copies = |boot_id| Copies::new(dir.path(), Path::new("/bin/sh"), boot_id);
        let (old, new) = (copies("first"), copies("second"));
        let (old_name, name) = (old.current().unwrap(), new.current().unwrap());
        assert_eq!(copies("second").current().unwrap(), name, "a restarted agent finds its copy");

        let path = new.path(&name);
        let loader = fs::read(path.join(LOADER)).unwrap();
        assert!(!loader.windows(PRELOAD_LIST.len()).any(|bytes| bytes == PRELOAD_LIST));
        let mut shell = Command::new(path.join(LOADER));
        shell.arg("--library-path").arg(&path).arg(path.join(PROGRAM)).args(["-c", "cat /proc/$$/maps; :"]);
        // A child that another test forks may briefly hold the new file open for writing.
        let output = loop {
            match shell.output() {
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => std::thread::yield_now(),
                output => break output.unwrap(),
            }
        };
        let maps = String::from_utf8(output.stdout).unwrap();
        let libraries: Vec<_> = maps.lines().filter(|line| line.contains(".so")).collect();
        assert!(!libraries.is_empty() && libraries.iter().all(|line| line.contains(&name)), "{maps}");

        new.remove_unused(&HashSet::from([old_name.clone()])).unwrap();
        assert_eq!(new.others(), [old_name]);
        new.remove_unused(&HashSet::new()).unwrap();
        assert!(new.others().is_empty() && path.exists());
    }
}
