//! Catches the console's events, which stand for signals.

use std::io;
use std::task::{Context, Poll};

use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};

use crate::signal::Signal;

#[derive(Debug)]
pub(crate) enum Listener {
    Interrupt(CtrlC),
    Break(CtrlBreak),
    Close(CtrlClose),
    /// Windows has no such event.
    Never,
}

impl Listener {
    pub fn new(signal: Signal) -> io::Result<Self> {
        match signal {
            Signal::Interrupt => ctrl_c().map(Self::Interrupt),
            // A program cannot send Ctrl-C to one child, so it sends this to end it.
            Signal::Terminate => ctrl_break().map(Self::Break),
            Signal::Hangup => ctrl_close().map(Self::Close),
            Signal::Quit | Signal::User1 | Signal::User2 => Ok(Self::Never),
        }
    }

    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        match self {
            Self::Interrupt(events) => events.poll_recv(context),
            Self::Break(events) => events.poll_recv(context),
            Self::Close(events) => events.poll_recv(context),
            Self::Never => Poll::Pending,
        }
    }
}

/// Exits with the code that a shell of Unix would report.
pub(crate) fn die(signal: Signal) -> io::Result<()> {
    std::process::exit(128 + i32::from(signal.number()))
}

pub(crate) fn is_ignored(_: Signal) -> bool {
    false
}
