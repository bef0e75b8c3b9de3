//! Delivers the events of a watch: as a stream, or to callers that poll.

use std::io;
use std::mem::take;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, FileEventType};

use super::error::cannot;
use super::info::cost;
use super::streams::{CHUNK_BYTES, send_files};
use super::watch::{Sink, Watch};
use crate::connection::Connection;
use crate::control::{Control, Received};
use crate::message::{self, Failure};
use crate::system;

/// The approximate size of an event in a message, excluding its path and its file.
const EVENT_OVERHEAD: usize = 16;
/// The most events that a watcher keeps, and their size. The control node merges them into one response.
pub(super) const MAX_KEPT_EVENTS: usize = 8192;
const MAX_KEPT_BYTES: usize = 1024 * 1024;
/// A watcher stops if it is not polled for this long.
pub(super) const WATCHER_LIFETIME: Duration = Duration::from_hours(1);
/// How long a poll's caller may leave its response unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// How many buffers of the kernel's events are read at once, so that a busy directory cannot delay a poll forever.
const READS_PER_TURN: usize = 64;

/// Events that have not been sent yet.
#[derive(Default)]
struct Batch {
    events: Vec<v1::FileEvent>,
    bytes: usize,
}

impl Batch {
    /// An event that repeats the last one replaces it.
    fn add(&mut self, event: v1::FileEvent) {
        let repeats = |last: &mut v1::FileEvent| last.r#type == event.r#type && last.path == event.path;
        if let Some(last) = self.events.pop_if(repeats) {
            self.bytes -= size(&last);
        }
        self.bytes += size(&event);
        self.events.push(event);
    }

    fn send(&mut self, connection: &mut Connection) -> io::Result<()> {
        let file_events = take(self).events;
        connection.send(Output::Result(v1::TaskResult { file_events, ..v1::TaskResult::default() }))
    }
}

fn size(event: &v1::FileEvent) -> usize {
    EVENT_OVERHEAD + event.path.len() + event.file.as_ref().map_or(0, cost)
}

/// Sends events in messages of bounded size.
struct Streamed<'a> {
    connection: &'a mut Connection,
    batch: Batch,
}

impl Streamed<'_> {
    fn flush(&mut self) -> io::Result<()> {
        if self.batch.events.is_empty() { Ok(()) } else { self.batch.send(self.connection) }
    }
}

impl Sink for Streamed<'_> {
    fn push(&mut self, event: v1::FileEvent) -> io::Result<()> {
        self.batch.add(event);
        if self.batch.bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }
}

/// Sends events until the caller disconnects, or the watched directory is removed or moved.
pub(super) fn stream(
    connection: &mut Connection,
    path: &Path,
    options: v1::WatchOperation,
    limit: usize,
) -> io::Result<()> {
    let mut watch = Watch::open(path, options, limit, Streamed { connection, batch: Batch::default() })?;
    watch.sink.batch.send(watch.sink.connection)?;
    while !watch.has_ended() {
        let mut waiting =
            [PollFd::new(&*watch.sink.connection, PollFlags::IN), PollFd::new(&watch, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut waiting, None))?;
        let has_input = !waiting[0].revents().is_empty();
        if has_input && watch.sink.connection.receive()?.is_none() {
            break;
        }
        watch.read()?;
        watch.sink.flush()?;
    }
    Ok(())
}

/// Keeps events up to a limit, and notes whether any were lost.
#[derive(Default)]
struct Kept {
    batch: Batch,
    has_overflowed: bool,
}

impl Sink for Kept {
    fn push(&mut self, event: v1::FileEvent) -> io::Result<()> {
        self.has_overflowed |=
            self.batch.events.len() >= MAX_KEPT_EVENTS || self.batch.bytes >= MAX_KEPT_BYTES;
        if !self.has_overflowed {
            self.batch.add(event);
        }
        Ok(())
    }
}

/// A watch whose events wait until they are polled.
pub(super) struct Watcher {
    watch: Watch<Kept>,
    /// The watched file or directory, as it was at the start.
    file: v1::FileInfo,
    /// Why the watch has stopped. Polls report it after the last events.
    failure: Option<Failure>,
}

impl Watcher {
    /// Starts the watch, and sends its id.
    pub(super) fn open(
        connection: &mut Connection,
        watcher_id: String,
        path: &Path,
        options: v1::WatchOperation,
        limit: usize,
    ) -> io::Result<Self> {
        let watch = Watch::open(path, options, limit, Kept::default())?;
        let file = watch.describe_top()?;
        let result = v1::TaskResult { watcher_id, files: vec![file.clone()], ..v1::TaskResult::default() };
        connection.send(Output::Result(result))?;
        Ok(Self { watch, file, failure: None })
    }

    /// Serves the polls that arrive at `control`, until the server closes it or none has arrived for `lifetime`.
    pub(super) fn run(mut self, control: &Control, lifetime: Duration) {
        let mut deadline = Instant::now() + lifetime;
        loop {
            let mut waiting = vec![PollFd::new(control, PollFlags::IN)];
            waiting.extend(self.is_active().then(|| PollFd::new(&self.watch, PollFlags::IN)));
            system::wait(&mut waiting, Some(deadline));
            let received = control.receive::<v1::WatcherRef>();
            // This follows the receipt of a poll, so the response has every change that preceded the poll.
            self.collect();
            match received {
                Received::Message(_, Some(caller)) => {
                    // A disconnected caller loses the events of its poll.
                    let _ = self.respond(caller);
                    deadline = Instant::now() + lifetime;
                }
                Received::Closed => return,
                _ if Instant::now() >= deadline => return,
                _ => {}
            }
        }
    }

    fn is_active(&self) -> bool {
        self.failure.is_none() && !self.watch.has_ended()
    }

    fn collect(&mut self) {
        for _ in 0..READS_PER_TURN {
            if !self.is_active() {
                return;
            }
            match self.watch.read() {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => self.failure = Some(cannot(&format!("watch {}", self.file.path), &error)),
            }
        }
    }

    fn respond(&mut self, caller: OwnedFd) -> io::Result<()> {
        let stream = UnixStream::from(caller);
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(SEND_TIMEOUT))?;
        let mut connection = Connection::new(stream);
        if let Some(failure) = self.failure.clone().filter(|_| self.watch.sink.batch.events.is_empty()) {
            return connection.send_message(&failure.into());
        }
        connection.send(message::started(None, 0))?;
        send_files(&mut connection, vec![self.file.clone()])?;
        let Kept { batch, has_overflowed } = take(&mut self.watch.sink);
        let overflow = has_overflowed.then(|| v1::FileEvent {
            r#type: FileEventType::Overflow.into(),
            path: self.file.path.clone(),
            is_directory: self.file.r#type() == v1::FileType::Directory,
            ..v1::FileEvent::default()
        });
        let mut response = Streamed { connection: &mut connection, batch: Batch::default() };
        batch.events.into_iter().chain(overflow).try_for_each(|event| response.push(event))?;
        response.flush()?;
        connection.send(message::exited(0))
    }
}
