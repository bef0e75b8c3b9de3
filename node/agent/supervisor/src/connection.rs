//! A blocking connection to the agent, for a task that has a process to itself.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;

use crate::{frame, message};

/// The connection of one task, after its `ExecTask` has been read. It does not read ahead, so it can be polled.
pub(crate) struct Connection {
    stream: UnixStream,
    buffer: Vec<u8>,
}

impl Connection {
    /// `stream` must be in blocking mode.
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Waits for the next input, and skips inputs of unknown kinds. Returns `None` if the caller has disconnected.
    pub(crate) fn receive(&mut self) -> io::Result<Option<Input>> {
        while let Some(v1::ExecInput { input }) = frame::read(&mut self.stream)? {
            if input.is_some() {
                return Ok(input);
            }
        }
        Ok(None)
    }

    /// Sends one output. Its data must not exceed [`frame::MAX_DATA_BYTES`].
    pub(crate) fn send(&mut self, output: Output) -> io::Result<()> {
        self.send_message(&message::output(output))
    }

    pub(crate) fn send_message(&mut self, message: &v1::TunnelUp) -> io::Result<()> {
        self.buffer.clear();
        frame::encode(message, &mut self.buffer);
        self.stream.write_all(&self.buffer)
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}
