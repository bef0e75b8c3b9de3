//! Catches signals.

use std::io;
use std::task::{Context, Poll};

use tokio::signal::unix::{self, SignalKind};

use crate::signal::Signal;

/// Catches one signal from its creation on.
#[derive(Debug)]
pub(crate) struct Listener(unix::Signal);

impl Listener {
    pub fn new(signal: Signal) -> io::Result<Self> {
        unix::signal(native(signal)).map(Self)
    }

    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<()>> {
        self.0.poll_recv(context)
    }
}

/// macOS numbers some signals differently.
fn native(signal: Signal) -> SignalKind {
    match signal {
        Signal::User1 => SignalKind::user_defined1(),
        Signal::User2 => SignalKind::user_defined2(),
        same => SignalKind::from_raw(same.number().into()),
    }
}

/// Dies of a signal, as if it had not been caught.
pub(crate) fn die(signal: Signal) -> io::Result<()> {
    signal_hook::low_level::emulate_default_handler(native(signal).as_raw_value())
}

/// Whether this process ignores the signal, as it does SIGHUP under `nohup`.
#[cfg(target_os = "linux")]
pub(crate) fn is_ignored(signal: Signal) -> bool {
    let status = procfs::process::Process::myself().and_then(|this| this.status());
    // Bit 0 of the mask is signal 1.
    status.is_ok_and(|status| status.sigign & (1 << (signal.number() - 1)) != 0)
}

/// Without /proc, only unsafe code could ask the kernel. But a child inherits an ignored signal, and survives it. That takes
/// a few milliseconds, so it is done only for `nohup`.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_ignored(signal: Signal) -> bool {
    let mut shell = std::process::Command::new("/bin/sh");
    signal == Signal::Hangup
        && shell.args(["-c", "kill -HUP $$"]).status().is_ok_and(|status| status.success())
}
