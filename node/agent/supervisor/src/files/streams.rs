//! The streams and results of a file task.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use bytes::{Buf as _, Bytes};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;

use crate::connection::Connection;

/// The most content in one message, and the size at which a list is split.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;

pub(super) fn send_files(connection: &mut Connection, files: Vec<v1::FileInfo>) -> io::Result<()> {
    connection.send(Output::Result(v1::TaskResult { files, ..v1::TaskResult::default() }))
}

/// The caller's input. It ends only with `end_of_stdin`; a disconnect is an error.
pub(super) struct Stdin<'a> {
    connection: &'a mut Connection,
    rest: Bytes,
    has_ended: bool,
}

impl<'a> Stdin<'a> {
    pub(super) fn new(connection: &'a mut Connection) -> Self {
        Self { connection, rest: Bytes::new(), has_ended: false }
    }
}

impl BufRead for Stdin<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.rest.is_empty() && !self.has_ended {
            match self.connection.receive()? {
                Some(Input::Stdin(bytes)) => {
                    self.connection.send(Output::StdinTaken(bytes.len() as u64))?;
                    self.rest = bytes;
                }
                Some(Input::EndOfStdin(_)) => self.has_ended = true,
                Some(_) => {}
                None => return Err(io::Error::new(ErrorKind::BrokenPipe, "the caller has disconnected")),
            }
        }
        Ok(&self.rest)
    }

    fn consume(&mut self, count: usize) {
        self.rest.advance(count);
    }
}

impl Read for Stdin<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

/// The output to the caller. Each write is one message.
pub(super) struct Stdout<'a>(pub(super) &'a mut Connection);

impl Write for Stdout<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(CHUNK_BYTES);
        self.0.send(Output::Stdout(Bytes::copy_from_slice(&bytes[..count])))?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
