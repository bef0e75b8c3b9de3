//! Ctrl-C and SIGTERM, for commands that must clean up before they exit.

use std::io;
use std::task::Poll;

use anyhow::anyhow;
use procfs::process::Process;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::CliError;

/// Catches SIGINT and SIGTERM from its creation on, so that they do not kill the process.
#[derive(Debug)]
pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupt {
    /// Must be called inside a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Waits for either signal, and returns its number.
    pub async fn received(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 2,
            _ = self.terminate.recv() => 15,
        }
    }

    /// Returns the result of `work`, unless a signal arrives first.
    pub async fn unless<T, E: Into<CliError>>(
        &mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, CliError> {
        tokio::select! {
            done = work => done.map_err(Into::into),
            _ = self.received() => Err(CliError::Failed(anyhow!("interrupted"))),
        }
    }
}

/// Catches SIGHUP, so that a closed terminal does not kill the process. Under `nohup` it is never reported.
#[derive(Debug)]
pub struct Hangup(Option<Signal>);

impl Hangup {
    /// Must be called inside a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        let is_ignored = is_ignored(SignalKind::hangup());
        // Always install a handler: children inherit an ignored signal, and `dev`'s sandboxes must receive SIGHUP.
        let handler = signal(SignalKind::hangup())?;
        Ok(Self((!is_ignored).then_some(handler)))
    }

    /// Waits until the terminal is closed.
    pub async fn received(&mut self) {
        match &mut self.0 {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    }
}

/// Catches signals that would kill the process, so that it can close its tasks first.
#[derive(Debug)]
pub struct Fatal(Vec<(Signal, SignalKind)>);

impl Fatal {
    /// Must be called inside a tokio runtime. A signal that is ignored stays ignored.
    pub fn listen(kinds: &[SignalKind]) -> io::Result<Self> {
        let fatal = kinds.iter().filter(|kind| !is_ignored(**kind));
        fatal.map(|kind| Ok((signal(*kind)?, *kind))).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for one of them.
    pub async fn received(&mut self) -> SignalKind {
        std::future::poll_fn(|cx| {
            let received =
                self.0.iter_mut().find_map(|(signal, kind)| signal.poll_recv(cx).is_ready().then_some(*kind));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Dies of a signal, as if it had not been caught.
    pub fn die(kind: SignalKind) -> io::Result<()> {
        signal_hook::low_level::emulate_default_handler(kind.as_raw_value())
    }
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = Process::myself().and_then(|this| this.status());
    // Bit 0 of the mask is signal 1.
    status.is_ok_and(|status| status.sigign & (1 << (kind.as_raw_value() - 1)) != 0)
}
