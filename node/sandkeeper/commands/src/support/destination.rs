//! Where `cluster backup` and `image export` write. Nothing arrives there before the whole download is verified.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_system::os::{self, Directory};
use tempfile::NamedTempFile;

/// The names of standard output.
const STDOUT: [&str; 4] = ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// The destination of a download.
pub enum Destination {
    NewFile(PathBuf),
    Pipe(PathBuf),
    Stdout,
}

impl Destination {
    /// `what` names the content in errors.
    pub fn new(path: &Path, what: &str) -> Result<Self, CliError> {
        let refused = |why: &str| Err(CliError::Usage(format!("cannot write {what}: {why}")));
        if STDOUT.iter().any(|name| path == Path::new(name)) {
            if io::stdout().is_terminal() {
                return refused("standard output is a terminal; redirect it, or name a file");
            }
            return Ok(Self::Stdout);
        }
        match path.metadata() {
            Ok(found) if os::is_fifo(&found) => Ok(Self::Pipe(path.to_owned())),
            Ok(_) => refused(&format!("{} already exists; choose another file", path.display())),
            Err(_) => Ok(Self::NewFile(path.to_owned())),
        }
    }

    pub fn is_stream(&self) -> bool {
        !matches!(self, Self::NewFile(_))
    }

    /// A file for the download: next to a new file, or else a private one in `TMPDIR`. Dropping it removes it.
    pub fn temporary_file(&self) -> Result<NamedTempFile> {
        let Self::NewFile(file) = self else {
            return NamedTempFile::new().context("cannot create a temporary file; TMPDIR sets the directory");
        };
        let prefix = format!("{}.", file.file_name().unwrap_or_default().to_string_lossy());
        let mut builder = tempfile::Builder::new();
        // A backup holds every sandbox's environment, and only its owner can read a temporary file.
        let part = builder.prefix(&prefix).suffix(".part");
        part.tempfile_in(parent_dir(file)).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Renames or copies the verified download. Blocks. A reader that exits early is an error, as the data is lost.
    pub fn deliver(self, part: NamedTempFile, what: &str) -> Result<()> {
        let failed = |path: &Path| format!("cannot write {what} to {}", path.display());
        match self {
            Self::NewFile(file) => {
                part.persist_noclobber(&file).with_context(|| failed(&file))?;
                let synced = Directory::open(parent_dir(&file)).and_then(|dir| dir.sync());
                synced.with_context(|| format!("cannot sync {what} to disk"))
            }
            // `into_file` removes the name first, so nothing is left if the process is killed while it waits.
            Self::Pipe(pipe) => {
                let mut data = part.into_file();
                let opened = File::options().write(true).open(&pipe);
                opened
                    .and_then(|mut to| io::copy(&mut data, &mut to))
                    .map(drop)
                    .with_context(|| failed(&pipe))
            }
            Self::Stdout => {
                let mut to = io::stdout();
                let copied = io::copy(&mut part.into_file(), &mut to).and_then(|_| to.flush());
                copied.with_context(|| format!("cannot write {what} to standard output"))
            }
        }
    }
}

fn parent_dir(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
