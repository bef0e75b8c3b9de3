//! Ctrl-C and SIGTERM, for commands that have to leave something in order.

use std::io;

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
    /// Inside of a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Returns when one of them has come: its number.
    pub async fn received(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 2,
            _ = self.terminate.recv() => 15,
        }
    }

    /// What comes of `work`, unless a signal comes first.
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
    /// Inside of a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        let bit = 1 << (SignalKind::hangup().as_raw_value() - 1);
        let status = Process::myself().and_then(|this| this.status());
        let is_ignored = status.is_ok_and(|status| status.sigign & bit != 0);
        // Always, as children inherit what is ignored: sandboxes of `dev` are to get theirs.
        let heard = signal(SignalKind::hangup())?;
        Ok(Self((!is_ignored).then_some(heard)))
    }

    /// Returns when the terminal is gone.
    pub async fn received(&mut self) {
        match &mut self.0 {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    }
}
