//! A listener's process: it announces each connection to its caller, who accepts it with a task of its own.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::net::{SocketFlags, acceptfrom_with};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::address::Bound;
use super::relay::Relay;
use crate::control::{Control, Received};
use crate::message::{self, Failure};
use crate::peer::Peer;
use crate::system;

/// The most connections, announced or accepted. Further ones wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 256;
/// An announced connection is closed unless it is accepted within this time.
const ACCEPT_TIMEOUT: Duration = Duration::from_mins(1);

struct Listener {
    caller: Peer,
    bound: Bound,
    control: Control,
    /// Oldest first.
    announced: VecDeque<Announced>,
    last_id: u64,
}

struct Announced {
    id: u64,
    socket: OwnedFd,
    deadline: Instant,
}

/// Returns when the caller is gone, and all accepted connections have ended.
pub(super) fn run(mut caller: Peer, listener_id: String, bound: Bound, control: Control) {
    if bound.sockets.iter().any(|socket| ioctl_fionbio(socket, true).is_err()) {
        return;
    }
    caller.send(message::started(None, 0));
    caller.send(event(v1::ListenerEvent {
        listener_id,
        port: bound.port.into(),
        path: bound.shown_path(),
        ..Default::default()
    }));
    let mut listener = Some(Listener { caller, bound, control, announced: VecDeque::new(), last_id: 0 });
    let mut relays: Vec<Relay> = Vec::new();
    while listener.is_some() || !relays.is_empty() {
        let mut fds = Vec::new();
        // A relay has one or two descriptors. This has the index after those of each.
        let mut ends = Vec::new();
        for relay in &relays {
            fds.extend(relay.poll_fds());
            ends.push(fds.len());
        }
        fds.extend(listener.iter().flat_map(|listener| listener.poll_fds(relays.len())));
        let oldest = listener.as_ref().and_then(|listener| listener.announced.front());
        let events = system::wait(&mut fds, oldest.map(|oldest| oldest.deadline));

        let mut ends = ends.into_iter();
        let mut start = 0;
        relays.retain_mut(|relay| {
            let end = ends.next().unwrap_or(start);
            let is_idle = events[start..end].iter().all(PollFlags::is_empty);
            start = end;
            is_idle || relay.advance()
        });
        let is_over = match &mut listener {
            Some(listener) => !listener.advance(&mut relays),
            None => false,
        };
        if is_over && let Some(ended) = listener.take() {
            ended.close();
        }
    }
}

impl Listener {
    fn has_space(&self, relays: usize) -> bool {
        relays + self.announced.len() < MAX_CONNECTIONS && self.caller.queued() == 0
    }

    fn poll_fds(&self, relays: usize) -> Vec<PollFd<'_>> {
        let mut fds = vec![self.caller.poll_fd(true), PollFd::new(&self.control, PollFlags::IN)];
        if self.has_space(relays) {
            fds.extend(self.bound.sockets.iter().map(|socket| PollFd::new(socket, PollFlags::IN)));
        }
        fds
    }

    /// Returns false once the listener is over.
    fn advance(&mut self, relays: &mut Vec<Relay>) -> bool {
        let now = Instant::now();
        self.announced.retain(|announced| announced.deadline > now);
        match self.control.receive() {
            Received::Message(accept, Some(caller)) => {
                relays.extend(self.hand_over(&accept, Peer::new(caller.into())));
            }
            Received::Message(..) | Received::Nothing => {}
            Received::Closed => return false,
        }
        for index in 0..self.bound.sockets.len() {
            if self.has_space(relays.len()) {
                self.announce(index);
            }
        }
        let input = self.caller.receive::<v1::ExecInput>().and_then(|message| message.input);
        self.caller.flush();
        !self.caller.is_gone() && !matches!(input, Some(Input::EndOfStdin(_)))
    }

    /// Frees the address, and then confirms that to a caller who still reads.
    fn close(self) {
        let Self { mut caller, bound, control, .. } = self;
        drop((bound, control));
        caller.send(message::exited(0));
        caller.flush();
    }

    fn announce(&mut self, index: usize) {
        let (socket, origin) = match acceptfrom_with(&self.bound.sockets[index], SocketFlags::CLOEXEC) {
            Ok(accepted) => accepted,
            Err(Errno::AGAIN | Errno::INTR | Errno::CONNABORTED) => return,
            // The socket stays readable, for example while there are too many open files.
            Err(_) => return std::thread::sleep(system::RETRY_DELAY),
        };
        let origin = origin.and_then(|origin| SocketAddr::try_from(origin).ok());
        self.last_id += 1;
        let deadline = Instant::now() + ACCEPT_TIMEOUT;
        self.announced.push_back(Announced { id: self.last_id, socket, deadline });
        self.caller.send(event(v1::ListenerEvent {
            connection_id: self.last_id,
            origin: origin.map_or_default(|origin| origin.to_string()),
            ..Default::default()
        }));
    }

    fn hand_over(&mut self, accept: &v1::AcceptConnection, mut caller: Peer) -> Option<Relay> {
        let index = self.announced.iter().position(|announced| announced.id == accept.connection_id);
        if let Some(announced) = index.and_then(|index| self.announced.remove(index)) {
            return Some(Relay::new(caller, announced.socket));
        }
        let reason = format!(
            "connection {} does not exist: it was accepted before, or has waited for more than {} s",
            accept.connection_id,
            ACCEPT_TIMEOUT.as_secs()
        );
        caller.fail(Failure::new(TunnelFailureKind::NotFound, reason));
        caller.flush();
        None
    }
}

fn event(event: v1::ListenerEvent) -> Output {
    Output::Result(v1::TaskResult { listener: Some(Box::new(event)), ..Default::default() })
}
