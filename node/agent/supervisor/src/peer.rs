//! A non-blocking connection to the agent.

use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Instant;

use bytes::{Buf as _, BufMut as _};
use prost::Message;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendFlags, send, sendmsg};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use crate::frame::{self, Decoder};
use crate::message::{self, Failure};
use crate::system;

/// A connection with a queue of frames to send. Its owner bounds the queue.
pub(crate) struct Peer {
    stream: UnixStream,
    decoder: Decoder,
    queue: Vec<u8>,
    /// How much of `queue` has been sent.
    sent: usize,
    gone: bool,
}

impl Peer {
    pub(crate) fn new(stream: UnixStream) -> Self {
        let gone = stream.set_nonblocking(true).is_err();
        Self { stream, decoder: Decoder::default(), queue: Vec::new(), sent: 0, gone }
    }

    /// Gives up the connection. Nothing may be queued or partly received.
    pub(crate) fn into_stream(self) -> UnixStream {
        self.stream
    }

    /// Whether the agent has disconnected or sent an invalid frame.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone
    }

    /// Whether the agent has closed the connection, although messages may still be unread.
    pub(crate) fn has_hung_up(&self) -> bool {
        let events = system::wait(&mut [self.poll_fd(false)], Some(Instant::now()));
        events[0].contains(PollFlags::HUP)
    }

    /// Treats the agent as gone, although its messages have not all been read.
    pub(crate) fn disconnect(&mut self) {
        self.gone = true;
    }

    /// The number of bytes that wait to be sent.
    pub(crate) fn queued(&self) -> usize {
        self.queue.len() - self.sent
    }

    /// What to poll for. A hangup is reported even if neither direction is of interest.
    pub(crate) fn poll_fd(&self, read: bool) -> PollFd<'_> {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::IN, read);
        flags.set(PollFlags::OUT, self.queued() > 0);
        PollFd::new(&self.stream, flags)
    }

    /// Returns the next message, if all of it has arrived.
    pub(crate) fn receive<M: Message + Default>(&mut self) -> Option<M> {
        if self.gone {
            return None;
        }
        match self.decoder.read(&mut self.stream).and_then(|body| body.map(frame::decode).transpose()) {
            Ok(Some(message)) => return Some(message),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                self.fail(
                    io::Error::other(format!("the supervisor received an invalid frame: {error}")).into(),
                );
                self.flush();
            }
            Ok(None) | Err(_) => {}
        }
        self.gone = true;
        None
    }

    pub(crate) fn send(&mut self, output: Output) {
        self.push(message::output(output));
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        self.push(failure.into());
    }

    fn push(&mut self, message: v1::TunnelUp) {
        self.queue.drain(..self.sent);
        self.sent = 0;
        let mut frame = frame::split(message);
        // Of large data, only what the socket does not take is copied. After an error, `flush` gets it again.
        if !self.gone && self.queue.is_empty() && !frame.last_ref().is_empty() {
            let parts = [IoSlice::new(frame.first_ref()), IoSlice::new(frame.last_ref())];
            let sent =
                sendmsg(&self.stream, &parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL);
            frame.advance(sent.unwrap_or(0));
        }
        self.queue.put(frame);
    }

    /// Sends as much as the socket accepts, and returns how many bytes that was.
    pub(crate) fn flush(&mut self) -> usize {
        let before = self.sent;
        while !self.gone && self.queued() > 0 {
            match send(&self.stream, &self.queue[self.sent..], SendFlags::NOSIGNAL) {
                Ok(count) => self.sent += count,
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(_) => self.gone = true,
            }
        }
        self.sent - before
    }
}

impl AsFd for Peer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}
