//! The transport over standard input and output. Unlike rmcp's own, it responds to every request that it cannot read.

use std::{io, mem};

use rmcp::model::{ClientJsonRpcMessage, JsonRpcMessage, ServerJsonRpcMessage};
use rmcp::transport::Transport;
use rmcp::transport::async_rw::AsyncRwTransport;
use rmcp::{ErrorData, RoleServer, serde_json};
use sandkeeper_redaction::text;
use tokio::io::{AsyncBufReadExt, BufReader, Empty, Stdin, Stdout, empty, stdin, stdout};
use tokio::task::JoinSet;

use crate::outline::Outline;

/// The longest message, with its line break.
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const READ_BYTES: usize = 64 * 1024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// One line of input.
enum Line {
    Whole(Vec<u8>),
    TooLarge(Outline),
}

/// What the transport does with a line.
enum Parsed {
    Message(Box<ClientJsonRpcMessage>),
    /// It cannot be read, and gets this response.
    Refused(Box<ServerJsonRpcMessage>),
    /// It cannot be read, and needs no response.
    Ignored,
}

impl Default for Line {
    fn default() -> Self {
        Self::Whole(Vec::new())
    }
}

impl Line {
    fn push(&mut self, bytes: &[u8]) {
        match self {
            Self::Whole(start) if start.len() + bytes.len() <= MAX_MESSAGE_BYTES => {
                start.extend_from_slice(bytes)
            }
            Self::Whole(start) => {
                let mut outline = outline(start);
                outline.push(bytes);
                *self = Self::TooLarge(outline);
            }
            Self::TooLarge(outline) => outline.push(bytes),
        }
    }

    fn is_blank(&self) -> bool {
        matches!(self, Self::Whole(bytes) if bytes.trim_ascii().is_empty())
    }

    fn parse(self) -> Parsed {
        let bytes = match self {
            Self::Whole(bytes) => bytes,
            Self::TooLarge(outline) => {
                let problem = format!(
                    "The message is larger than the limit of {} MiB. Write a large file in parts, with `append`.",
                    MAX_MESSAGE_BYTES >> 20
                );
                return refusal(&outline, ErrorData::invalid_request(problem, None));
            }
        };
        let has_id = || outline(&bytes).fields().is_some_and(|fields| fields.contains_key("id"));
        let error = match serde_json::from_slice(without_mark(&bytes)) {
            // A request with an invalid id is parsed as a notification.
            Ok(JsonRpcMessage::Notification(_)) if has_id() => invalid(),
            Ok(message) => return Parsed::Message(Box::new(message)),
            Err(error) if error.is_data() => invalid(),
            Err(error) => {
                ErrorData::parse_error(format!("The message cannot be read as JSON: {error}."), None)
            }
        };
        refusal(&outline(&bytes), error)
    }
}

fn without_mark(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes)
}

fn outline(start: &[u8]) -> Outline {
    let mut outline = Outline::default();
    outline.push(without_mark(start));
    outline
}

fn invalid() -> ErrorData {
    let rule = "A request must be one object with `jsonrpc` \"2.0\", a string or an integer as `id`, a `method`, and an \
        object as `params`. Batches are not supported.";
    ErrorData::invalid_request(rule, None)
}

/// The response to a message that cannot be read. Notifications and responses get none.
fn refusal(outline: &Outline, error: ErrorData) -> Parsed {
    let mut fields = outline.fields().unwrap_or_default();
    let has = |name| fields.contains_key(name);
    let needs_none = if has("method") { !has("id") } else { has("result") || has("error") };
    let id = fields.remove("id").and_then(|id| serde_json::from_value(id).ok());
    if needs_none { Parsed::Ignored } else { Parsed::Refused(Box::new(JsonRpcMessage::error(error, id))) }
}

/// Reads and writes one message per line.
pub(crate) struct Stdio {
    input: BufReader<Stdin>,
    /// The part of the next line that has arrived.
    line: Line,
    output: AsyncRwTransport<RoleServer, Empty, Stdout>,
    /// The write of at most one refusal. It is a task, because rmcp cancels `receive` at any time.
    refusing: JoinSet<io::Result<()>>,
}

impl Stdio {
    pub(crate) fn new() -> Self {
        Self {
            input: BufReader::with_capacity(READ_BYTES, stdin()),
            line: Line::default(),
            output: AsyncRwTransport::new(empty(), stdout()),
            refusing: JoinSet::new(),
        }
    }

    /// The next line that is not blank, or `None` at the end of the input. Cancel safe.
    async fn read_line(&mut self) -> Option<Line> {
        loop {
            let available = self.input.fill_buf().await.ok()?;
            let newline = available.iter().position(|byte| *byte == b'\n');
            let length = newline.map_or(available.len(), |at| at + 1);
            self.line.push(&available[..length]);
            self.input.consume(length);
            if newline.is_some() || length == 0 {
                let line = Some(mem::take(&mut self.line)).filter(|line| !line.is_blank());
                if line.is_some() || length == 0 {
                    return line;
                }
            }
        }
    }
}

impl Transport<RoleServer> for Stdio {
    type Error = io::Error;

    fn send(
        &mut self,
        mut message: ServerJsonRpcMessage,
    ) -> impl Future<Output = io::Result<()>> + Send + 'static {
        // rmcp's errors quote the request.
        if let JsonRpcMessage::Error(response) = &mut message {
            response.error.message = text::error(&response.error.message).into();
            let data = response.error.data.as_mut().and_then(serde_json::Value::as_object_mut);
            for value in data.into_iter().flat_map(serde_json::Map::values_mut) {
                if let serde_json::Value::String(detail) = value {
                    *detail = text::error(detail);
                }
            }
        }
        self.output.send(message)
    }

    async fn receive(&mut self) -> Option<ClientJsonRpcMessage> {
        loop {
            if let Some(written) = self.refusing.join_next().await {
                written.ok()?.ok()?;
            }
            match self.read_line().await?.parse() {
                Parsed::Message(message) => return Some(*message),
                Parsed::Refused(refusal) => {
                    let write = self.send(*refusal);
                    self.refusing.spawn(write);
                }
                Parsed::Ignored => {}
            }
        }
    }

    async fn close(&mut self) -> io::Result<()> {
        self.output.close().await
    }
}
