//! The standard streams, and the number of open files.

use std::io::{self, Read as _, Write};
use std::os::fd::AsFd;
use std::sync::Once;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS has no hard limit, and refuses a soft one above this.
const OPEN_MAX: u64 = 10_240;
/// The default capacity of a pipe.
const PIPE_BYTES: usize = 64 * 1024;

/// Reads what is available. Blocks.
pub fn read_stdin(buffer: &mut [u8]) -> io::Result<usize> {
    static ENLARGED: Once = Once::new();
    let count = io::stdin().read(buffer)?;
    if count >= PIPE_BYTES {
        ENLARGED.call_once(|| enlarge_pipe(io::stdin()));
    }
    Ok(count)
}

/// Writes any bytes, without a buffer. Blocks.
pub fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    static ENLARGED: Once = Once::new();
    if bytes.len() > PIPE_BYTES {
        ENLARGED.call_once(|| enlarge_pipe(io::stdout()));
    }
    Unbuffered(io::stdout().lock()).write_all(bytes)
}

/// Like [`write_stdout`].
pub fn write_stderr(bytes: &[u8]) -> io::Result<()> {
    io::stderr().write_all(bytes)
}

/// Lets a busy pipe hold a whole message, so that its two ends wake each other less often. Other files stay as they are.
#[cfg(target_os = "linux")]
fn enlarge_pipe(stream: impl AsFd) {
    use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
    const MESSAGE_BYTES: usize = 256 * 1024;
    if fcntl_getpipe_size(&stream).is_ok_and(|capacity| capacity < MESSAGE_BYTES) {
        // The kernel refuses this to a user with many large pipes, which is only slower.
        let _ = fcntl_setpipe_size(&stream, MESSAGE_BYTES);
    }
}

#[cfg(not(target_os = "linux"))]
fn enlarge_pipe(_: impl AsFd) {}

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
