//! Sends the workload's output to the runner. Between sessions it waits in its pipe.

use std::io::{self, ErrorKind, PipeReader};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;

use crate::channel::Stream;

pub(super) struct Output {
    pipe: pipe::Receiver,
    /// The bytes taken from the pipe for the latest stream.
    taken: AtomicU64,
}

impl Output {
    pub(super) fn new(pipe: PipeReader) -> io::Result<Self> {
        Ok(Self { pipe: pipe::Receiver::from_owned_fd(pipe.into())?, taken: AtomicU64::new(0) })
    }

    /// Returns when the sandbox's last process is gone.
    pub(super) async fn send(&self, mut stream: Stream) -> io::Result<()> {
        self.taken.store(0, Relaxed);
        let mut buffer = vec![0; 64 << 10];
        loop {
            self.pipe.readable().await?;
            match self.pipe.try_read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => {
                    self.taken.fetch_add(count as u64, Relaxed);
                    stream.write_all(&buffer[..count]).await?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// How many bytes the latest stream will have carried once the pipe is empty.
    pub(super) fn total(&self) -> io::Result<u64> {
        Ok(self.taken.load(Relaxed) + rustix::io::ioctl_fionread(&self.pipe)?)
    }
}
