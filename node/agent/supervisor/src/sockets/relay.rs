//! Carries one connection between a socket and a caller, without blocking.
//!
//! It holds at most one message in each direction, so a side that stops reading backpressures the other.

use std::io;
use std::os::fd::OwnedFd;

use bytes::{Buf as _, Bytes};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio, read};
use rustix::net::sockopt::{set_socket_linger, set_tcp_nodelay};
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use crate::message::{self, Failure};
use crate::peer::Peer;

/// The most bytes in one message to the caller.
const READ_BYTES: usize = 64 * 1024;
/// Input is not read while this much waits for the caller. It leaves space for acknowledgements beside one message.
const MAX_QUEUED_BYTES: usize = 2 * READ_BYTES;

pub(super) struct Relay {
    caller: Peer,
    socket: OwnedFd,
    /// The rest of the caller's current message, and the length of all of it.
    unwritten: Bytes,
    input_length: usize,
    /// The directions that are still open.
    is_reading: bool,
    is_writing: bool,
    /// A socket that stops reading may have sent a response, so this is reported after the end of its output.
    error: Option<Errno>,
    /// The last message is queued.
    has_ended: bool,
}

impl Relay {
    /// Reports the start of the task.
    pub(super) fn new(mut caller: Peer, socket: OwnedFd) -> Self {
        if ioctl_fionbio(&socket, true).is_err() {
            caller.disconnect();
        }
        // A Unix socket lacks this option.
        let _ = set_tcp_nodelay(&socket, true);
        caller.send(message::started(None, 0));
        Self {
            caller,
            socket,
            unwritten: Bytes::new(),
            input_length: 0,
            is_reading: true,
            is_writing: true,
            error: None,
            has_ended: false,
        }
    }

    fn wants_input(&self) -> bool {
        self.is_writing && self.unwritten.is_empty() && self.caller.queued() < MAX_QUEUED_BYTES
    }

    fn wants_output(&self) -> bool {
        self.is_reading && self.caller.queued() == 0
    }

    /// What to wait for before the next [`Self::advance`].
    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::IN, self.wants_output());
        flags.set(PollFlags::OUT, !self.unwritten.is_empty());
        // A hangup is reported even without flags, which would make the wait spin.
        let socket = (!flags.is_empty()).then(|| PollFd::new(&self.socket, flags));
        [self.caller.poll_fd(self.wants_input())].into_iter().chain(socket)
    }

    /// Moves up to one message in each direction. Returns false once the connection is over.
    pub(super) fn advance(&mut self) -> bool {
        self.caller.flush();
        if self.wants_output() {
            self.read();
        }
        if self.wants_input() {
            self.receive();
        } else if self.caller.has_hung_up() {
            self.caller.disconnect();
        }
        self.write();
        if !self.has_ended && !self.is_reading && (!self.is_writing || self.error.is_some()) {
            self.end();
        }
        self.caller.flush();
        if self.caller.is_gone() && self.is_writing {
            // A reset tells the program that its input is incomplete.
            let _ = set_socket_linger(&self.socket, Some(std::time::Duration::ZERO));
        }
        !self.caller.is_gone() && (!self.has_ended || self.caller.queued() > 0)
    }

    fn read(&mut self) {
        let mut data = Vec::with_capacity(READ_BYTES);
        match read(&self.socket, spare_capacity(&mut data)) {
            Ok(0) => {
                self.is_reading = false;
                self.caller.send(Output::EndOfStdout(v1::EndOfOutput {}));
            }
            Ok(_) => self.caller.send(Output::Stdout(data.into())),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => {
                self.is_reading = false;
                self.error = Some(error);
            }
        }
    }

    fn receive(&mut self) {
        match self.caller.receive::<v1::ExecInput>().and_then(|message| message.input) {
            Some(Input::Stdin(data)) if data.is_empty() || self.error.is_some() => {
                self.caller.send(Output::StdinTaken(data.len() as u64));
            }
            Some(Input::Stdin(data)) => {
                self.input_length = data.len();
                self.unwritten = data;
            }
            Some(Input::EndOfStdin(_)) => {
                self.is_writing = false;
                // This fails only if the program has closed the connection already.
                let _ = shutdown(&self.socket, Shutdown::Write);
            }
            _ => {}
        }
    }

    fn write(&mut self) {
        if self.unwritten.is_empty() {
            return;
        }
        match send(&self.socket, &self.unwritten, SendFlags::NOSIGNAL) {
            Ok(count) => self.unwritten.advance(count),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => {
                self.error = Some(error);
                self.unwritten.clear();
            }
        }
        if self.unwritten.is_empty() {
            self.caller.send(Output::StdinTaken(self.input_length as u64));
        }
    }

    fn end(&mut self) {
        self.has_ended = true;
        self.is_writing = false;
        self.unwritten.clear();
        match self.error.map(io::Error::from) {
            Some(error) => {
                let reason = format!("the connection in the sandbox failed: {error}");
                self.caller.fail(Failure::new(TunnelFailureKind::Unspecified, reason));
            }
            None => self.caller.send(message::exited(0)),
        }
    }
}
