//! Serves the sandbox's variables at `http://localhost:49983/envs`, where images that were made for E2B read them.

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, Read as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd as _, RawFd};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use sandkeeper_vocabulary::ports::ENVD_PORT;

use crate::config::Config;

/// One more connection closes the oldest.
const MAX_CONNECTIONS: usize = 32;
/// A longer request is disconnected.
const MAX_REQUEST_BYTES: usize = 16 * 1024;

type Envs = BTreeMap<String, String>;

/// Whether a sandbox asks for the endpoint. The option is a variable, so that an image can set it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    On,
    Off,
}

impl Switch {
    /// This is the only reader of `SANDKEEPER_SERVE_ENVS`: `1` is on, and any other value is off. Without the variable,
    /// the endpoint is on for the names that E2B's API gives to sandboxes.
    fn from_envs(envs: &Envs) -> Self {
        let is_on = match envs.get("SANDKEEPER_SERVE_ENVS") {
            Some(value) => value == "1",
            None => envs.get("SANDKEEPER_SANDBOX_NAME").is_some_and(|name| name.starts_with("e2b-")),
        };
        if is_on { Self::On } else { Self::Off }
    }
}

/// The variables that a warm instance got when it was claimed.
struct Claim {
    envs: Envs,
    /// The environment at that time. A restored copy of a virtual machine has another, to which the claim does not apply.
    base: Envs,
}

/// The variables and their endpoint. It never blocks, and needs no timer.
#[derive(Default)]
pub(super) struct Variables {
    claim: Option<Claim>,
    listener: Option<TcpListener>,
    /// The listener is left out of one poll after an error, which might otherwise repeat at once.
    is_paused: bool,
    /// Oldest first.
    clients: VecDeque<Client>,
}

impl Variables {
    /// Listens if the sandbox asks for it, and stops otherwise. A program that already has the port keeps it.
    pub(super) fn update(&mut self, config: &Config) {
        let switch = Switch::from_envs(&self.current(config));
        if switch == Switch::Off || !config.own_network {
            self.listener = None;
        } else if self.listener.is_none() {
            let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, ENVD_PORT)).ok();
            self.listener = bound.filter(|listener| listener.set_nonblocking(true).is_ok());
        }
    }

    /// Notes the arrival of a task, with its `claim_envs`.
    pub(super) fn on_task(&mut self, config: &Config, claim_envs: Envs) {
        if !claim_envs.is_empty() {
            self.claim = Some(Claim { envs: claim_envs, base: config.clone().refreshed().envs });
        }
        // A restore can change the name and the switch too.
        if self.claim.is_some() || config.envs_file.is_some() {
            self.update(config);
        }
    }

    fn current(&self, config: &Config) -> Envs {
        let mut envs = config.clone().refreshed().envs;
        if let Some(claim) = self.claim.as_ref().filter(|claim| claim.base == envs) {
            envs.extend(claim.envs.clone());
        }
        envs
    }

    pub(super) fn listener_fd(&self) -> Option<RawFd> {
        self.listener.as_ref().map(TcpListener::as_raw_fd)
    }

    /// Whether the next poll needs a deadline.
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let listener = self.listener.iter().filter(|_| !self.is_paused);
        let clients = self.clients.iter().map(|client| {
            PollFd::new(
                &client.stream,
                if client.response.is_empty() { PollFlags::IN } else { PollFlags::OUT },
            )
        });
        listener.map(|listener| PollFd::new(listener, PollFlags::IN)).chain(clients)
    }

    /// Accepts one connection, and gives each a turn.
    pub(super) fn serve(&mut self, config: &Config) {
        let accepted = self.listener.as_ref().map(TcpListener::accept);
        self.is_paused = matches!(&accepted, Some(Err(error)) if error.kind() != ErrorKind::WouldBlock);
        let mut clients = std::mem::take(&mut self.clients);
        if let Some(Ok((stream, _))) = accepted
            && stream.set_nonblocking(true).is_ok()
        {
            if clients.len() >= MAX_CONNECTIONS {
                clients.pop_front();
            }
            clients.push_back(Client { stream, request: Vec::new(), response: Vec::new() });
        }
        clients.retain_mut(|client| client.advance(|| self.current(config)));
        self.clients = clients;
    }
}

/// A connection, which carries one request.
struct Client {
    stream: TcpStream,
    request: Vec<u8>,
    /// The unsent rest. It is empty until the request is complete.
    response: Vec<u8>,
}

impl Client {
    /// Returns whether the connection stays open.
    fn advance(&mut self, envs: impl FnOnce() -> Envs) -> bool {
        if self.response.is_empty() {
            let space = MAX_REQUEST_BYTES - self.request.len();
            let read = (&self.stream).take(space as u64).read_to_end(&mut self.request);
            if !self.request.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
                return read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
            }
            self.response = respond(&self.request, envs).into_bytes();
        }
        match send(&self.stream, &self.response, SendFlags::NOSIGNAL) {
            Ok(count) => {
                self.response.drain(..count);
            }
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(_) => return false,
        }
        !self.response.is_empty()
    }
}

fn respond(request: &[u8], envs: impl FnOnce() -> Envs) -> String {
    let (status, body) = if request.starts_with(b"GET /envs ") || request.starts_with(b"GET /envs?") {
        ("200 OK", serde_json::json!(envs()).to_string())
    } else {
        (
            "404 Not Found",
            r#"{"code":404,"message":"only GET /envs is served inside the sandbox"}"#.to_owned(),
        )
    };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nCache-Control: no-store\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}
