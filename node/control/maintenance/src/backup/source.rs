//! Opens a backup that is a file, a pipe or standard input.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use sandkeeper_control_log::storage::snapshot::MAGIC;

/// The name for standard input.
const STDIN: &str = "-";
/// The most that is copied from a pipe. The largest state that the limits allow is several times smaller.
const MAX_PIPED_BYTES: u64 = 32 << 30;

/// The name of a backup in messages.
pub(super) fn name(path: &Path) -> &Path {
    if path == Path::new(STDIN) { Path::new("standard input") } else { path }
}

/// The backup as a regular file, because its checksum is at the end. A pipe is copied to an unnamed temporary file.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let mut input = if path == Path::new(STDIN) {
        io::stdin().as_fd().try_clone_to_owned()?.into()
    } else {
        File::open(path)?
    };
    if input.is_terminal() {
        return Err(io::Error::other("it is a terminal"));
    }
    let mut start = Vec::new();
    Read::by_ref(&mut input).take(MAGIC.len() as u64).read_to_end(&mut start)?;
    if start.is_empty() {
        return Err(io::Error::other("it is empty"));
    }
    if start != MAGIC {
        let why = "it does not start like a backup; if it is compressed or encrypted, decode it first";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    if input.metadata()?.is_file() {
        return Ok(input);
    }
    copy(&start, input).map_err(|error| {
        let what = format!("cannot copy the pipe to a temporary file (TMPDIR sets the directory): {error}");
        io::Error::new(error.kind(), what)
    })
}

fn copy(start: &[u8], rest: File) -> io::Result<File> {
    let mut copy = tempfile::tempfile()?;
    copy.write_all(start)?;
    if io::copy(&mut rest.take(MAX_PIPED_BYTES), &mut copy)? == MAX_PIPED_BYTES {
        return Err(io::Error::other(format!("it exceeds the limit of {} GiB", MAX_PIPED_BYTES >> 30)));
    }
    Ok(copy)
}
