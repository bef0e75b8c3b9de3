//! The rules for a supervisor's messages. This module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use sandkeeper_supervisor::{STDIN_WINDOW, frame};

/// What a frame of output needs beside its data, with a margin.
const MAX_ENVELOPE_BYTES: usize = 64;
/// A longer failure text is truncated.
const MAX_REASON_BYTES: usize = 2048;
/// The most messages without content in one task.
const MAX_EMPTY_MESSAGES: usize = 16;
/// The most processes, words of commands, files, attributes and events in one message. An entry of two bytes can decode
/// to more than a hundred.
const MAX_ENTRIES: usize = 16 * 1024;
/// The messages inside a [`v1::TunnelUp`] that have lists or lead to them.
const LISTS: Fields = {
    const LEAF: Fields = Fields::All(&[]);
    // FileInfo.attributes; FileEvent.file.
    const FILE: Fields = Fields::Only(&[(14, Fields::Only(&[]))]);
    const EVENT: Fields = Fields::Only(&[(5, FILE)]);
    // ExecStarted.process; TaskResult.processes, files, file_events and stats.
    const STARTED: Fields = Fields::All(&[(2, LEAF)]);
    const RESULT: Fields = Fields::All(&[(1, LEAF), (2, FILE), (3, EVENT), (4, LEAF)]);
    const OUTPUT: Fields = Fields::All(&[(1, STARTED), (6, RESULT)]);
    Fields::All(&[(2, OUTPUT)])
};

/// The standard input that was sent to a task and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct Unacknowledged(Mutex<Amount>);

#[derive(Debug, Default)]
struct Amount {
    messages: u64,
    bytes: u64,
}

impl Unacknowledged {
    pub(super) fn add(&self, bytes: u64) {
        let mut open = self.0.lock();
        *open = Amount { messages: open.messages + 1, bytes: open.bytes + bytes };
    }

    /// `None`: that much was not sent.
    fn acknowledge(&self, bytes: u64) -> Option<()> {
        let mut open = self.0.lock();
        *open = Amount { messages: open.messages.checked_sub(1)?, bytes: open.bytes.checked_sub(bytes)? };
        Some(())
    }
}

/// What a task does, as far as it decides which messages are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Starts a process that ends with the connection.
    Command,
    /// Starts a process that outlives the connection.
    Detached,
    /// Attaches to a process.
    Attach,
    /// Carries a connection, or listens.
    Socket,
    /// Runs no program.
    Operation,
}

/// The state of one task's messages.
#[derive(Debug)]
pub(super) struct Protocol {
    pub(super) kind: Kind,
    /// The timeout of the process that the task starts.
    pub(super) timeout: Option<Duration>,
    has_started: bool,
    empty_messages: usize,
    unacknowledged: Arc<Unacknowledged>,
}

impl Protocol {
    pub(super) fn new(task: &v1::ExecTask, unacknowledged: Arc<Unacknowledged>) -> Self {
        let (kind, timeout) = match &task.task {
            Some(Task::Command(_)) => (Kind::Command, None),
            Some(Task::Start(start)) => {
                (if start.detach { Kind::Detached } else { Kind::Command }, start.timeout)
            }
            Some(Task::Attach(_)) => (Kind::Attach, None),
            Some(Task::Socket(_)) => (Kind::Socket, None),
            _ => (Kind::Operation, None),
        };
        let timeout = timeout.and_then(|time| Duration::try_from(time).ok()).filter(|time| !time.is_zero());
        Self { kind, timeout, has_started: false, empty_messages: 0, unacknowledged }
    }

    /// Decodes and checks the next message. `None`: it has nothing for the caller. An error ends the task: the supervisor
    /// has reported a failure, or has broken a rule.
    pub(super) fn accept(&mut self, frame: Bytes) -> Result<Option<Output>, TunnelFailure> {
        let undecodable = || violation("a message cannot be decoded");
        if LISTS.count(&frame).ok_or_else(undecodable)? > MAX_ENTRIES {
            return Err(violation("a message has too many entries"));
        }
        let frame_bytes = frame.len();
        let message: v1::TunnelUp = frame::decode(frame).map_err(|_| undecodable())?;
        if let Some(reported) = message.failure {
            return Err(TunnelFailure {
                cause: reported.cause().into(),
                ..failure(reported.kind(), printable(&reported.reason))
            });
        }
        let Some(mut output) = message.output.and_then(|output| output.output) else {
            return self.count_empty().map(|()| None);
        };
        // The first message, and no other, is `Started`.
        let is_first = !self.has_started;
        self.has_started = true;
        if is_first != matches!(output, Output::Started(_)) {
            return Err(violation("messages are out of order"));
        }
        match &mut output {
            Output::Started(started) => {
                started.stdin_window = started.stdin_window.min(STDIN_WINDOW as u64);
            }
            Output::Stdout(data) | Output::Stderr(data) if data.is_empty() => {
                return self.count_empty().map(|()| None);
            }
            Output::Skipped(0) => return self.count_empty().map(|()| None),
            // Data keeps its frame alive, and only the data counts towards a task's window.
            Output::Stdout(data) | Output::Stderr(data) if frame_bytes > data.len() + MAX_ENVELOPE_BYTES => {
                *data = Bytes::copy_from_slice(data);
            }
            Output::Stdout(_) | Output::Stderr(_) | Output::Exited(_) => {}
            Output::Skipped(_) if matches!(self.kind, Kind::Detached | Kind::Attach) => {}
            Output::StdinTaken(bytes) => {
                let acknowledged = self.unacknowledged.acknowledge(*bytes);
                acknowledged.ok_or_else(|| violation("it acknowledged input that was not sent"))?;
            }
            Output::Result(result) if self.kind == Kind::Operation && result.stats.is_none() => {
                if result.processes.is_empty() && result.files.is_empty() && result.file_events.is_empty() {
                    self.count_empty()?;
                }
            }
            Output::Result(result) if self.kind == Kind::Socket && result.listener.is_some() => {
                *result = v1::TaskResult { listener: result.listener.take(), ..Default::default() };
            }
            Output::EndOfStdout(_) if self.kind == Kind::Socket => self.count_empty()?,
            Output::Skipped(_) | Output::Result(_) | Output::EndOfStdout(_) => {
                return Err(violation("a message does not belong to this task"));
            }
        }
        Ok(Some(output))
    }

    fn count_empty(&mut self) -> Result<(), TunnelFailure> {
        self.empty_messages += 1;
        if self.empty_messages > MAX_EMPTY_MESSAGES {
            return Err(violation("it sent too many empty messages"));
        }
        Ok(())
    }
}

/// Truncates a text from the sandbox, and escapes its control characters.
pub(in crate::runtime) fn printable(text: &str) -> String {
    let mut printable = String::new();
    for character in text.chars() {
        if printable.len() >= MAX_REASON_BYTES {
            break;
        } else if character.is_control() {
            printable.extend(character.escape_default());
        } else {
            printable.push(character);
        }
    }
    printable
}

pub(super) fn failure(kind: TunnelFailureKind, reason: impl Into<String>) -> TunnelFailure {
    TunnelFailure { kind: kind.into(), reason: reason.into(), ..Default::default() }
}

pub(super) fn violation(what: impl std::fmt::Display) -> TunnelFailure {
    let reason = format!("invalid response from the sandbox's supervisor: {what}; restart the sandbox");
    failure(TunnelFailureKind::Unspecified, reason)
}

/// Selects nested messages by their field numbers.
enum Fields {
    /// Every string and message counts.
    All(&'static [(u32, Fields)]),
    /// Only the selected messages count.
    Only(&'static [(u32, Fields)]),
}

impl Fields {
    /// Counts the strings and messages in `message` and in the selected messages, without allocating. `None`: it is
    /// malformed.
    fn count(&self, mut message: &[u8]) -> Option<usize> {
        let (Self::All(nested) | Self::Only(nested)) = self;
        let mut count = 0;
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let value = message.split_off(..length)?;
            let selected = nested.iter().find(|(selected, _)| *selected == number);
            count += usize::from(selected.is_some() || matches!(self, Self::All(_)));
            count += selected.map_or(Some(0), |(_, fields)| fields.count(value))?;
        }
        Some(count)
    }
}
