//! The runner's requests to the guest. The guest may never respond, so each has a time limit.

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::channel::{Session, Stream};
use crate::protocol::{Reply, Request};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the guest has to send the rest of its output, and to power off.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A session with the guest, whose output is copied to the runner's standard output.
pub(super) struct Guest {
    pub(super) session: Session,
    /// The bytes of output that have been copied.
    copied: watch::Receiver<u64>,
    _copier: AbortOnDropHandle<()>,
}

impl Guest {
    /// Waits until the guest has booted or resumed.
    pub(super) async fn connect(port: UnixStream) -> io::Result<Self> {
        let session = Session::connect(port).await?;
        let (count, copied) = watch::channel(0);
        let copier = tokio::spawn(copy(session.output().await?, count));
        Ok(Self { session, copied, _copier: AbortOnDropHandle::new(copier) })
    }

    /// Freezes the sandbox's processes, syncs its files, and collects its pending output.
    pub(super) async fn freeze(&self) -> io::Result<()> {
        bounded(async {
            match self.session.request(Request::Freeze).await? {
                Reply::Frozen { output_bytes } => {
                    let _ = self.copied.clone().wait_for(|copied| *copied >= output_bytes).await;
                    Ok(())
                }
                reply => Err(unexpected(reply)),
            }
        })
        .await
    }

    /// Collects the rest of the output, and asks the guest to power off.
    pub(super) async fn shut_down(&self) {
        let mut copied = self.copied.clone();
        // This returns when the copier ends, and so drops the sender.
        let _ = timeout(SHUTDOWN_TIMEOUT, copied.wait_for(|_| false)).await;
        self.power_off().await;
    }

    /// Asks the guest to unmount its disks and power off.
    pub(super) async fn power_off(&self) {
        let _ = timeout(SHUTDOWN_TIMEOUT, self.session.request(Request::PowerOff)).await;
    }
}

/// Sends a request whose reply is [`Reply::Done`].
pub(super) async fn request(session: &Session, request: Request) -> io::Result<()> {
    match bounded(session.request(request)).await? {
        Reply::Done => Ok(()),
        reply => Err(unexpected(reply)),
    }
}

pub(super) async fn bounded<T>(call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| {
        Err(io::Error::new(
            ErrorKind::TimedOut,
            format!("the guest did not respond within {REQUEST_TIMEOUT:?}"),
        ))
    })
}

pub(super) fn unexpected(reply: Reply) -> io::Error {
    match reply {
        Reply::Failed(failure) => io::Error::other(failure),
        _ => io::Error::new(ErrorKind::InvalidData, "the guest sent an unexpected reply"),
    }
}

async fn copy(mut output: Stream, copied: watch::Sender<u64>) {
    let mut log = tokio::io::stdout();
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = output.read(&mut buffer).await {
        // A full disk loses output, but does not block the workload.
        let _ = log.write_all(&buffer[..count]).await;
        let _ = log.flush().await;
        copied.send_modify(|copied| *copied += count as u64);
    }
}
