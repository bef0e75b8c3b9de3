//! A caller that is attached to a process.

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use super::tail::{Piece, Tail};
use crate::peer::Peer;
use crate::{frame, message};

/// How long a caller that reads nothing can block a detached process. After that, it misses output.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The id of the caller that started the process. It blocks the process for as long as it stays connected.
const STARTER: u64 = 1;
/// A caller's input is not read while this much waits to be sent to it, which bounds the acknowledgements.
const MAX_QUEUED_BYTES: usize = 4 * frame::MAX_DATA_BYTES;

pub(super) struct Caller {
    pub(super) id: u64,
    pub(super) peer: Peer,
    /// The offset of the next byte to send from the tail.
    offset: u64,
    /// When the caller last read output or had none to read.
    progress: Instant,
    /// The last message is queued.
    ended: bool,
}

impl Caller {
    /// Queues the first message. The output starts at `offset` or at the oldest kept byte; by default, at the end.
    pub(super) fn new(
        id: u64,
        stream: UnixStream,
        process: &v1::Process,
        tail: &Tail,
        offset: Option<u64>,
    ) -> Self {
        let offset = offset.unwrap_or(u64::MAX).clamp(tail.start(), tail.end());
        let mut peer = Peer::new(stream);
        peer.send(message::started(Some(process.clone()), offset));
        Self { id, peer, offset, progress: Instant::now(), ended: false }
    }

    pub(super) fn accepts_input(&self) -> bool {
        self.peer.queued() < MAX_QUEUED_BYTES
    }

    pub(super) fn acknowledge(&mut self, length: usize) {
        if !self.ended {
            self.peer.send(Output::StdinTaken(length as u64));
        }
    }

    /// The time until which the process must wait, if more output would make this caller miss some.
    pub(super) fn blocks_until(&self, tail: &Tail) -> Option<Instant> {
        let until = if self.id == STARTER { Instant::now() } else { self.progress } + STALL_TIMEOUT;
        (!tail.has_capacity_after(self.offset) && Instant::now() < until).then_some(until)
    }

    /// Sends as much as the caller accepts. `exit` follows the output, and is set once there is no more.
    pub(super) fn send(&mut self, tail: &Tail, exit: Option<&v1::ExecExited>) {
        loop {
            let sent = self.peer.flush();
            if sent > 0 || self.peer.queued() == 0 {
                self.progress = Instant::now();
            }
            if self.peer.queued() > 0 || self.ended {
                return;
            }
            if self.offset < tail.start() {
                self.peer.send(Output::Skipped(tail.start() - self.offset));
                self.offset = tail.start();
            } else if let Some(Piece { stream, data }) = tail.read(self.offset) {
                self.peer.send(stream.output(Bytes::copy_from_slice(data)));
                self.offset += data.len() as u64;
            } else if let Some(exit) = exit {
                self.peer.send(Output::Exited(*exit));
                self.ended = true;
            } else {
                return;
            }
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.peer.is_gone() || (self.ended && self.peer.queued() == 0)
    }
}
