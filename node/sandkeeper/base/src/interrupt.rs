//! Ctrl-C and other signals, for commands that must clean up before they exit.

use std::io;
use std::task::Poll;

use anyhow::anyhow;

use crate::error::CliError;
use crate::os::{self, Listener};
use crate::signal::Signal;

/// Catches signals from its creation on, so that they do not kill the process. It must be created inside a tokio runtime.
#[derive(Debug)]
pub struct Signals(Vec<(Listener, Signal)>);

impl Signals {
    pub fn listen(signals: &[Signal]) -> io::Result<Self> {
        signals
            .iter()
            .map(|signal| Ok((Listener::new(*signal)?, *signal)))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// Like [`Self::listen`], but a signal that is ignored stays ignored.
    pub fn listen_unless_ignored(signals: &[Signal]) -> io::Result<Self> {
        let fatal: Vec<_> = signals.iter().copied().filter(|signal| !os::is_ignored(*signal)).collect();
        Self::listen(&fatal)
    }

    /// Waits for one of them.
    pub async fn received(&mut self) -> Signal {
        std::future::poll_fn(|context| {
            let received = self
                .0
                .iter_mut()
                .find_map(|(listener, signal)| listener.poll(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Dies of a signal, as if it had not been caught.
pub fn die(signal: Signal) -> io::Result<()> {
    os::die(signal)
}

/// Catches SIGINT and SIGTERM.
#[derive(Debug)]
pub struct Interrupt(Signals);

impl Interrupt {
    /// Must be called inside a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        Signals::listen(&[Signal::Interrupt, Signal::Terminate]).map(Self)
    }

    /// Waits for either signal, and returns its number.
    pub async fn received(&mut self) -> u8 {
        self.0.received().await.number()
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
pub struct Hangup(Option<Signals>);

impl Hangup {
    /// Must be called inside a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        let is_ignored = os::is_ignored(Signal::Hangup);
        // Always install a handler: children inherit an ignored signal, and `dev`'s sandboxes must receive SIGHUP.
        let handler = Signals::listen(&[Signal::Hangup])?;
        Ok(Self((!is_ignored).then_some(handler)))
    }

    /// Waits until the terminal is closed.
    pub async fn received(&mut self) {
        match &mut self.0 {
            Some(handler) => _ = handler.received().await,
            None => std::future::pending().await,
        }
    }
}
