//! Accepts connections, also when the table of descriptors is full.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Instant;

use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::geteuid;
use rustix::event::{PollFd, PollFlags};

use crate::system::RETRY_DELAY;

/// Enough descriptors for a connection and a scan of /proc.
const RESERVED_FDS: usize = 4;

pub(super) struct Listener {
    socket: UnixListener,
    /// Descriptors that are closed when no others are left, so that a caller can still list and signal processes.
    reserve: Vec<OwnedFd>,
    /// After a failure, the socket is not polled until this time.
    retry_at: Option<Instant>,
}

impl Listener {
    pub(super) fn new(socket: UnixListener) -> Self {
        Self { socket, reserve: Vec::new(), retry_at: None }
    }

    /// Restores the reserve. Call it before keeping another descriptor for long.
    pub(super) fn reserve(&mut self) -> io::Result<()> {
        while self.reserve.len() < RESERVED_FDS {
            self.reserve.push(self.socket.as_fd().try_clone_to_owned()?);
        }
        Ok(())
    }

    /// Frees the reserve for immediate use.
    pub(super) fn release(&mut self) {
        self.reserve.clear();
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.socket, if self.retry_at.is_some() { PollFlags::empty() } else { PollFlags::IN })
    }

    /// Returns the next connection, if there is one and its peer is allowed.
    pub(super) fn accept(&mut self) -> Option<UnixStream> {
        self.retry_at = None;
        match self.socket.accept() {
            Ok((stream, _)) => return is_allowed(&stream).then_some(stream),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) if self.reserve.is_empty() => self.retry_at = Some(Instant::now() + RETRY_DELAY),
            Err(_) => self.release(),
        }
        None
    }
}

/// A peer can run commands as any user, so it must be outside the PID namespace or already be the supervisor's user.
fn is_allowed(stream: &UnixStream) -> bool {
    getsockopt(stream, sockopt::PeerCredentials)
        .is_ok_and(|peer| peer.pid() == 0 || peer.uid() == geteuid().as_raw())
}
