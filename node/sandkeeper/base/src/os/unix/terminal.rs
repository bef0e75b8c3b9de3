//! The user's terminal.

use std::io;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use sandkeeper_client::v1;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The size of the terminal on standard input, or `None` if that is not a terminal.
pub fn size() -> Option<v1::TerminalSize> {
    let size = tcgetwinsize(io::stdin()).ok()?;
    Some(v1::TerminalSize { rows: size.ws_row.into(), columns: size.ws_col.into() })
}

/// The number of lines of the terminal on standard output, if it is one and knows its size.
pub fn height() -> Option<usize> {
    Some(tcgetwinsize(io::stdout()).ok()?.ws_row.into()).filter(|rows| *rows > 0)
}

/// Notices changes of the terminal's size.
pub struct Resizes(Signal);

impl Resizes {
    /// Must be called inside a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        signal(SignalKind::window_change()).map(Self)
    }

    /// Waits for the next change.
    pub async fn received(&mut self) {
        self.0.recv().await;
    }
}

/// A temporary mode of the terminal on standard input. Dropping it restores the terminal.
#[must_use]
pub struct TerminalMode {
    before: Termios,
    restore: OptionalActions,
}

impl TerminalMode {
    /// Passes every key through unchanged, including Ctrl-C.
    pub fn raw() -> io::Result<Self> {
        Self::enter(Termios::make_raw, OptionalActions::Now)
    }

    /// Shows only the line breaks of what is typed. Unread input is discarded at the end, so that the rest of a pasted
    /// secret does not reach the shell.
    pub fn without_echo() -> io::Result<Self> {
        let hide = |mode: &mut Termios| {
            mode.local_modes.remove(LocalModes::ECHO);
            mode.local_modes.insert(LocalModes::ECHONL);
        };
        Self::enter(hide, OptionalActions::Flush)
    }

    fn enter(change: fn(&mut Termios), restore: OptionalActions) -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut changed = before.clone();
        change(&mut changed);
        tcsetattr(io::stdin(), OptionalActions::Drain, &changed)?;
        Ok(Self { before, restore })
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // If the terminal is gone there is nothing to restore.
        let _ = tcsetattr(io::stdin(), self.restore, &self.before);
    }
}
