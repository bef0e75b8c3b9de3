//! The user's console.

use std::fs::File;
use std::io;
use std::time::Duration;

use sandkeeper_client::v1;
use tokio::time::sleep;
use winapi_util::{AsHandleRef, HandleRef, console};

const ENABLE_PROCESSED_INPUT: u32 = 0x1;
const ENABLE_LINE_INPUT: u32 = 0x2;
const ENABLE_ECHO_INPUT: u32 = 0x4;
const ENABLE_VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
const ENABLE_VIRTUAL_TERMINAL_PROCESSING: u32 = 0x4;
const DISABLE_NEWLINE_AUTO_RETURN: u32 = 0x8;

/// A console reports a new size only among its input events, which reading text discards. So it is polled, as by Docker.
const RESIZE_INTERVAL: Duration = Duration::from_millis(250);

pub fn size() -> Option<v1::TerminalSize> {
    console::mode(io::stdin()).ok()?;
    // Only the screen has a size, and standard output may be redirected.
    window_size(File::options().read(true).write(true).open("CONOUT$").ok()?)
}

pub fn height() -> Option<usize> {
    Some(window_size(io::stdout())?.rows as usize).filter(|rows| *rows > 0)
}

fn window_size(screen: impl AsHandleRef) -> Option<v1::TerminalSize> {
    let window = console::screen_buffer_info(screen).ok()?.window_rect();
    let rows = u32::try_from(window.bottom - window.top + 1).ok()?;
    let columns = u32::try_from(window.right - window.left + 1).ok()?;
    Some(v1::TerminalSize { rows, columns })
}

/// The terminal of Git Bash passes for one, but is a pipe.
fn input_mode() -> io::Result<u32> {
    let advice =
        "this terminal is not a Windows console; use Windows Terminal, or put `winpty` before the command";
    console::mode(io::stdin()).map_err(|error| io::Error::new(error.kind(), advice))
}

pub(super) fn is_raw() -> bool {
    console::mode(io::stdin()).is_ok_and(|mode| mode & ENABLE_LINE_INPUT == 0)
}

/// Makes a console interpret escape sequences, if it can. Returns whether the stream is a console.
pub(super) fn allow_escape_sequences(stream: HandleRef) -> bool {
    let Ok(mode) = console::mode(&stream) else { return false };
    if mode & ENABLE_VIRTUAL_TERMINAL_PROCESSING == 0 {
        let _ = console::set_mode(stream, mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING);
    }
    true
}

pub struct Resizes(Option<v1::TerminalSize>);

impl Resizes {
    pub fn listen() -> io::Result<Self> {
        Ok(Self(size()))
    }

    pub async fn received(&mut self) {
        while size() == self.0 {
            sleep(RESIZE_INTERVAL).await;
        }
        self.0 = size();
    }
}

#[must_use]
pub struct TerminalMode {
    input: u32,
    output: Option<u32>,
    /// Without echo, the console does not show the line break either.
    ends_line: bool,
}

impl TerminalMode {
    pub fn raw() -> io::Result<Self> {
        let input = input_mode()?;
        let raw = input & !(ENABLE_PROCESSED_INPUT | ENABLE_LINE_INPUT | ENABLE_ECHO_INPUT);
        // The legacy console has no escape sequences.
        console::set_mode(io::stdin(), raw | ENABLE_VIRTUAL_TERMINAL_INPUT)
            .or_else(|_| console::set_mode(io::stdin(), raw))?;
        let output = console::mode(io::stdout()).ok();
        if let Some(mode) = output {
            let _ = console::set_mode(
                io::stdout(),
                mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING | DISABLE_NEWLINE_AUTO_RETURN,
            );
        }
        Ok(Self { input, output, ends_line: false })
    }

    pub fn without_echo() -> io::Result<Self> {
        let input = input_mode()?;
        console::set_mode(io::stdin(), input & !ENABLE_ECHO_INPUT)?;
        Ok(Self { input, output: None, ends_line: true })
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // If the console is gone there is nothing to restore.
        let _ = console::set_mode(io::stdin(), self.input);
        if let Some(mode) = self.output {
            let _ = console::set_mode(io::stdout(), mode);
        }
        if self.ends_line {
            let _ = io::Write::write_all(&mut io::stderr(), b"\n");
        }
    }
}
