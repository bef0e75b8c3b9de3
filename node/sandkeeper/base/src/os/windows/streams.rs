//! The standard streams.

use std::io::{self, Read as _, Write};
use std::sync::{Mutex, PoisonError};

use winapi_util::AsHandleRef;

use super::terminal;
use crate::os::console_text::ConsoleText;

const CTRL_Z: u8 = 0x1a;

static STDOUT_TEXT: Mutex<ConsoleText> = Mutex::new(ConsoleText::new());
static STDERR_TEXT: Mutex<ConsoleText> = Mutex::new(ConsoleText::new());

pub fn read_stdin(buffer: &mut [u8]) -> io::Result<usize> {
    let count = io::stdin().read(buffer)?;
    // The standard library takes Ctrl-Z for the end of the input, also when a sandbox's shell should get it.
    if count == 0 && terminal::is_raw() {
        buffer[0] = CTRL_Z;
        return Ok(1);
    }
    Ok(count)
}

pub fn write_stdout(bytes: &[u8]) -> io::Result<()> {
    write(io::stdout(), &STDOUT_TEXT, bytes)
}

pub fn write_stderr(bytes: &[u8]) -> io::Result<()> {
    write(io::stderr(), &STDERR_TEXT, bytes)
}

/// A file or a pipe gets the bytes unchanged.
fn write(mut stream: impl Write + AsHandleRef, text: &Mutex<ConsoleText>, bytes: &[u8]) -> io::Result<()> {
    if terminal::allow_escape_sequences(stream.as_handle_ref()) {
        let mut text = text.lock().unwrap_or_else(PoisonError::into_inner);
        stream.write_all(text.decode(bytes).as_bytes())?;
    } else {
        stream.write_all(bytes)?;
    }
    stream.flush()
}

/// Windows has no low limit.
pub fn allow_open_files() -> io::Result<()> {
    Ok(())
}
