//! Copies a program with its loader and libraries, so that it runs in a sandbox without any file of the image.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The program's name in a copy.
pub const PROGRAM: &str = "sandkeeper";
/// The loader's name in a copy.
pub const LOADER: &str = "ld.so";
/// Ends the name of a copy that has no loader.
pub const STATIC: &str = "-static";
/// glibc's loader always loads the libraries that this file lists. In a container they would be the image's.
const PRELOAD_LIST: &[u8] = b"/etc/ld.so.preload";
/// Replaces that path in the copy of the loader. It has the same length, and does not exist.
const NO_PRELOAD_LIST: &[u8] = b"/.sandkeeper/empty";

/// A program and its runtime dependencies.
#[derive(Debug)]
pub struct Source {
    program: File,
    /// Where the last segment ends. Only symbols and debug information follow.
    length: u64,
    loader: Option<PathBuf>,
    /// The libraries, by the names under which they are loaded.
    libraries: Vec<(String, PathBuf)>,
}

impl Source {
    /// Reads the ELF program headers, which have this host's word size and byte order.
    pub fn open(path: &Path) -> io::Result<Self> {
        const WORD: u64 = size_of::<usize>() as u64;
        const PT_INTERP: u32 = 3;
        let program = File::open(path)?;
        if read_at(&program, 0)? != *b"\x7fELF" {
            return Err(io::Error::other("it is not an ELF file"));
        }
        let word = |offset| read_at(&program, offset).map(|bytes| usize::from_ne_bytes(bytes) as u64);
        let half = |offset| read_at(&program, offset).map(|bytes| u64::from(u16::from_ne_bytes(bytes)));
        let table = word(24 + WORD)?;
        let entry_size = half(30 + 3 * WORD)?;
        let entries = half(32 + 3 * WORD)?;
        let mut length = 0;
        let mut loader = None;
        for header in (0..entries).map(|index| table + index * entry_size) {
            let offset = word(header + WORD)?;
            let size = word(header + 4 * WORD)?;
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
    pub fn name(&self, boot_id: &str) -> io::Result<String> {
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

    /// Creates `dir` with the copy. Every user may read it, because the root of a user namespace is not the host's.
    pub fn copy_to(&self, dir: &Path) -> io::Result<()> {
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
