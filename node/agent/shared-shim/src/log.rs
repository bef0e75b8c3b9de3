//! The log of a shared shim: its warnings and errors, in the file that the agent has made its standard error.
//!
//! Libraries may quote a sandbox's host names, and the message of a panic may quote any data. Neither is logged.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use sandkeeper_agent_base::logs;
use sandkeeper_redaction::text;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;

/// The file is rotated at this size, and one older file is kept.
const FILE_BYTES: u64 = 1 << 20;
/// The lines that wait for the disk. Further ones are counted and dropped.
const QUEUED_LINES: usize = 256;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

enum Message {
    Line(String),
    /// A flush request. Its sender is dropped once the earlier lines are written.
    Flush(SyncSender<()>),
}

/// The queue of the thread that writes the log.
#[derive(Clone)]
pub(super) struct Log {
    queue: SyncSender<Message>,
    dropped: Arc<AtomicU64>,
}

/// Opens the file that all shims of one kind share. Blocks.
pub fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

impl Log {
    /// Logs this process's warnings, errors and panics.
    pub(super) fn install() -> io::Result<Self> {
        let log = Self::start(io::stderr().as_fd().try_clone_to_owned()?.into())?;
        tracing::subscriber::set_global_default(log.subscriber()).map_err(io::Error::other)?;
        std::panic::set_hook(Box::new(|panic| {
            tracing::error!(location = panic.location().map(ToString::to_string), "a thread has panicked");
        }));
        Ok(log)
    }

    fn start(file: File) -> io::Result<Self> {
        let (queue, messages) = sync_channel(QUEUED_LINES);
        let log = Self { queue, dropped: Arc::default() };
        let dropped = Arc::clone(&log.dropped);
        std::thread::Builder::new()
            .name("log".into())
            .spawn(move || write_lines(&file, messages, &dropped))?;
        Ok(log)
    }

    fn subscriber(&self) -> impl tracing::Subscriber + Send + Sync + use<> {
        let log = self.clone();
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || log.clone());
        tracing_subscriber::registry().with(lines).with(Targets::new().with_target("sandkeeper", Level::WARN))
    }

    /// Waits briefly until the queued lines are written.
    pub(super) fn finish(self) {
        let (written, done) = sync_channel(0);
        // If the queue is full, this drops `written`, and nothing is waited for.
        drop(self.queue.try_send(Message::Flush(written)));
        let _ = done.recv_timeout(FLUSH_TIMEOUT);
    }
}

impl Write for Log {
    /// The subscriber writes each event with one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = text::error(&text::escape_line(String::from_utf8_lossy(event).trim_end()));
        if self.queue.try_send(Message::Line(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(mut file: &File, messages: Receiver<Message>, dropped: &AtomicU64) {
    for message in messages {
        let line = match message {
            Message::Line(line) => line,
            Message::Flush(written) => {
                drop(written);
                continue;
            }
        };
        let text = match dropped.swap(0, Ordering::Relaxed) {
            0 => format!("{line}\n"),
            count => format!("{line}\n{count} lines were dropped, because the disk is too slow\n"),
        };
        // These errors cannot be reported.
        let _ = rotate(file);
        let _ = file.write_all(text.as_bytes());
    }
}

/// Copies and truncates a full file, because the shims of earlier runs have it open too.
fn rotate(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() < FILE_BYTES {
        return Ok(());
    }
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let copied = fs::copy(&path, logs::older(&path));
    // The copy may fail on a full disk. The file is emptied all the same, or it would grow without a bound.
    file.set_len(0)?;
    copied.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_keeps_our_newest_warnings_without_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shim.err");
        fs::write(&path, vec![b'x'; FILE_BYTES as usize]).unwrap();
        let log = Log::start(open(&path).unwrap()).unwrap();
        tracing::subscriber::with_default(log.subscriber(), || {
            tracing::warn!(error = "cannot reach http://me:hunter2@proxy", "it has failed");
            tracing::info!("all is well");
            tracing::warn!(target: "hickory_resolver", "no such name as private.test");
        });
        log.finish();
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.lines().count() == 1 && text.contains("http://[redacted]@proxy"), "{text}");
        assert_eq!(fs::metadata(logs::older(&path)).unwrap().len(), FILE_BYTES);
    }
}
