//! Asks the agent for missing contents, and decides when their readers stop waiting.
//!
//! The shim and the agent exchange lines of JSON: a [`Hello`], and then [`Request`]s and [`Response`]s. The shim reconnects
//! to a new agent and repeats its requests, so a restart only delays readers. Agents of later releases must understand it.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use parking_lot::{Condvar, Mutex};
use rustix::net::{SendFlags, send};
use serde::{Deserialize, Serialize};

/// How long a reader waits while no agent responds. An agent that is downloading says so.
const SILENCE_LIMIT: Duration = Duration::from_mins(3);
/// How often waiting readers are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The shim's first message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hello {
    pub sandbox_id: String,
    pub namespace: String,
    /// The store's name of the image.
    pub image: String,
    /// The directory of the image's uppermost layer.
    pub top_layer: PathBuf,
}

/// A message to the agent, with the name of a content.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// It was opened, and was there already.
    Read(String),
    /// A reader is waiting for it.
    Fetch(String),
}

/// A message to the shim.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// This content has arrived, or the agent has given up.
    Done(String),
    /// Downloads are going on.
    Working,
}

/// Lets a reader continue.
type Release = Box<dyn FnOnce() + Send>;

struct Reader {
    content: String,
    thread: u32,
    /// When it began to wait, or the agent last sent a message.
    heard: Instant,
    /// The current connection has its request.
    is_sent: bool,
    release: Release,
}

#[derive(Default)]
struct State {
    /// Each is a thread of the container, so the container's limit of processes bounds them.
    readers: Vec<Reader>,
    agent: Option<UnixStream>,
}

impl State {
    fn release(&mut self, is_done: impl Fn(&Reader) -> bool) {
        for reader in self.readers.extract_if(.., |reader| is_done(reader)) {
            (reader.release)();
        }
    }

    fn send_requests(&mut self) {
        let Some(agent) = &self.agent else { return };
        for reader in self.readers.iter_mut().filter(|reader| !reader.is_sent) {
            reader.is_sent = try_send(agent, &Request::Fetch(reader.content.clone())).is_ok();
        }
    }
}

pub(super) struct Requests {
    contents: Vec<PathBuf>,
    socket: PathBuf,
    hello: Hello,
    state: Mutex<State>,
    has_readers: Condvar,
}

impl Requests {
    pub(super) fn new(contents: Vec<PathBuf>, socket: PathBuf, hello: Hello) -> Self {
        Self { contents, socket, hello, state: Mutex::default(), has_readers: Condvar::new() }
    }

    /// Starts the threads.
    pub(super) fn start(self: &Arc<Self>) -> io::Result<()> {
        // With a connection from the start, the agent learns of the first reads too.
        let first = self.connect().ok();
        let own = Arc::clone(self);
        thread::Builder::new().name("responses".to_owned()).spawn(move || own.receive_responses(first))?;
        let own = Arc::clone(self);
        thread::Builder::new().name("readers".to_owned()).spawn(move || own.check_readers()).map(drop)
    }

    /// Calls `release` once a content is there, or will not come in time. `thread` is the reader.
    pub(super) fn wait_for(&self, content: &str, thread: u32, release: Release) {
        let content = content.to_owned();
        if self.has(&content) {
            release();
            if let Some(agent) = &self.state.lock().agent {
                // It is only a hint for later starts.
                let _ = try_send(agent, &Request::Read(content));
            }
            return;
        }
        let mut state = self.state.lock();
        state.readers.push(Reader { content, thread, heard: Instant::now(), is_sent: false, release });
        state.send_requests();
        self.has_readers.notify_one();
    }

    fn has(&self, content: &str) -> bool {
        self.contents.iter().any(|directory| directory.join(content).exists())
    }

    /// The kernel waits for a lookup even after SIGKILL. It reports only the first signal, which may be a harmless one that
    /// must not fail the lookup, so this polls.
    fn check_readers(&self) -> ! {
        let mut state = self.state.lock();
        loop {
            self.has_readers.wait_while(&mut state, |state| state.readers.is_empty());
            parking_lot::MutexGuard::unlocked(&mut state, || thread::sleep(CHECK_INTERVAL));
            state.release(|reader| {
                reader.heard.elapsed() > SILENCE_LIMIT
                    || is_being_killed(reader.thread)
                    || self.has(&reader.content)
            });
            state.send_requests();
        }
    }

    fn receive_responses(&self, mut first: Option<UnixStream>) -> ! {
        loop {
            if let Some(agent) = first.take().or_else(|| self.connect().ok()) {
                for line in BufReader::new(agent).lines().map_while(Result::ok) {
                    let mut state = self.state.lock();
                    state.readers.iter_mut().for_each(|reader| reader.heard = Instant::now());
                    if let Ok(Response::Done(content)) = serde_json::from_str(&line) {
                        state.release(|reader| reader.content == content);
                    }
                }
                self.state.lock().agent = None;
            }
            thread::sleep(RECONNECT_PAUSE);
        }
    }

    /// Returns the connection's reading end.
    fn connect(&self) -> io::Result<UnixStream> {
        let agent = connect(&self.socket)?;
        try_send(&agent, &self.hello)?;
        let mut state = self.state.lock();
        state.agent = Some(agent.try_clone()?);
        state.readers.iter_mut().for_each(|reader| reader.is_sent = false);
        state.send_requests();
        Ok(agent)
    }
}

fn connect(socket: &Path) -> io::Result<UnixStream> {
    let (directory, name) = socket.parent().zip(socket.file_name()).ok_or(ErrorKind::InvalidInput)?;
    // The descriptor gives the socket a path that is short enough.
    let directory = File::open(directory)?;
    UnixStream::connect(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name))
}

/// Never waits for an agent that has stopped reading. A socket takes such a short message whole or not at all.
fn try_send(agent: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    send(agent, &line, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)?;
    Ok(())
}

/// The kernel turns every fatal signal into SIGKILL for each thread.
fn is_being_killed(thread: u32) -> bool {
    let status = procfs::process::Process::new(thread.cast_signed()).and_then(|thread| thread.status());
    status.is_ok_and(|status| (status.sigpnd | status.shdpnd) & (1 << (Signal::SIGKILL as u32 - 1)) != 0)
}
