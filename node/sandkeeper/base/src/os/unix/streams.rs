//! The standard streams, and the number of open files.

use std::io::{self, Read as _, Write};
use std::os::fd::AsFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS has no hard limit, and refuses a soft one above this.
const OPEN_MAX: u64 = 10_240;

/// Reads what is available. Blocks.
pub fn read_stdin(buffer: &mut [u8]) -> io::Result<usize> {
    io::stdin().read(buffer)
}

/// Writes any bytes, without a buffer. Blocks.
pub fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    Unbuffered(io::stdout().lock()).write_all(bytes)
}

/// Like [`write_stdout`].
pub fn write_stderr(bytes: &[u8]) -> io::Result<()> {
    io::stderr().write_all(bytes)
}

/// The standard library's own handle would search every chunk for line breaks.
struct Unbuffered<T>(T);

impl<T: AsFd> Write for Unbuffered<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(&self.0, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Raises the open file limit from the usual 256 or 1,024 to the hard limit.
pub fn allow_open_files() -> io::Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = maximum.or(current.map(|current| current.max(OPEN_MAX)));
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}
