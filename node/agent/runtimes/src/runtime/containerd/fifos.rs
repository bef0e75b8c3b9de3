//! The standard streams of a process that containerd starts in a running container.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};

use sandkeeper_async::blocking;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWrite;
use tokio::net::unix::pipe;
use tokio_util::sync::DropGuard;

use crate::runtime::shim_client::make_fifo;

/// The FIFOs of a process, in a directory of their own.
pub(super) struct Fifos {
    dir: PathBuf,
    terminal: bool,
    /// Keeps the input from ending before the caller has opened it.
    pub(super) stdin: Option<File>,
}

/// The read ends of a process's output.
pub(super) struct OutputPipes {
    pub(super) stdout: pipe::Receiver,
    /// `None` with a terminal.
    pub(super) stderr: Option<pipe::Receiver>,
}

impl Fifos {
    pub(super) fn make(dir: PathBuf, stdin: bool, terminal: bool) -> io::Result<Self> {
        fs::create_dir(&dir)?;
        let make = |name: &str| make_fifo(&dir.join(name)).map_err(|fault| fault.source);
        make("stdout")?;
        if !terminal {
            make("stderr")?;
        }
        let stdin = if stdin {
            make("stdin")?;
            Some(OpenOptions::new().read(true).write(true).open(dir.join("stdin"))?)
        } else {
            None
        };
        Ok(Self { dir, terminal, stdin })
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.dir.join(name).to_string_lossy().into_owned()
    }

    /// Call this before the start, and read only after it. A FIFO without a writer reads as ended.
    pub(super) fn open_outputs(&self) -> io::Result<OutputPipes> {
        let open = |name: &str| pipe::OpenOptions::new().open_receiver(self.dir.join(name));
        let stderr = if self.terminal { None } else { Some(open("stderr")?) };
        Ok(OutputPipes { stdout: open("stdout")?, stderr })
    }

    /// Call this after the start, when the FIFO has a reader.
    pub(super) fn open_input(self) -> io::Result<Option<pipe::Sender>> {
        let open = |_: &File| pipe::OpenOptions::new().open_sender(self.dir.join("stdin"));
        self.stdin.as_ref().map(open).transpose()
    }
}

/// Creates the FIFO whose writers use the relay in `dir`, and returns the first. Blocks.
pub(super) fn hold(dir: &Path) -> io::Result<OwnedFd> {
    make_fifo(&dir.join("held")).map_err(|fault| fault.source)?;
    Ok(OpenOptions::new().read(true).write(true).open(dir.join("held"))?.into())
}

/// Waits until that FIFO has no writer. Returns false if there is no such FIFO.
pub(super) async fn until_unused(dir: PathBuf) -> bool {
    let Ok(mut held) = blocking(move || pipe::OpenOptions::new().open_receiver(dir.join("held"))).await
    else {
        return false;
    };
    // A FIFO that was opened without a writer never becomes ready.
    if rustix::io::read(&held, &mut [0]).is_err() {
        let _ = held.read_u8().await;
    }
    true
}

/// A command's input. containerd's shim also holds it open, so it must be closed explicitly.
pub(super) struct Stdin {
    pub(super) pipe: pipe::Sender,
    pub(super) _closed: DropGuard,
}

impl AsyncWrite for Stdin {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(cx)
    }
}
