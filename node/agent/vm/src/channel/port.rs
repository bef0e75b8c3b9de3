//! The guest's end of the virtio-serial port.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::unix::pipe;

/// How often the port is tried while no runner is connected. It cannot be polled then.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A non-blocking descriptor that outlives its peers: a hang-up lasts only until the next runner connects.
pub(super) struct Port(File);

impl Port {
    pub(super) fn new(port: OwnedFd) -> Self {
        Self(port.into())
    }

    /// Reads at least one byte.
    pub(super) async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.transfer(Interest::READABLE, |mut file| file.read(buffer)).await
    }

    pub(super) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[self.transfer(Interest::WRITABLE, |mut file| file.write(bytes)).await?..];
        }
        Ok(())
    }

    async fn transfer(
        &self,
        interest: Interest,
        mut call: impl FnMut(&File) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match call(&self.0) {
                Ok(count @ 1..) => return Ok(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    // Each wait has its own registration, because tokio never forgets a hang-up.
                    let copy = self.0.try_clone()?;
                    let ready = if interest.is_readable() {
                        pipe::Receiver::from_file_unchecked(copy)?.ready(interest).await?
                    } else {
                        pipe::Sender::from_file_unchecked(copy)?.ready(interest).await?
                    };
                    if !ready.is_read_closed() && !ready.is_write_closed() {
                        continue;
                    }
                }
                Err(error) if error.kind() != ErrorKind::OutOfMemory => return Err(error),
                _ => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
