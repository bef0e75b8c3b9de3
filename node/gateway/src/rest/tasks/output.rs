//! The output and the exit of a command, as JSON and as server-sent events.

use axum::body::Bytes;
use axum::response::sse::Event;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::{BoxFuture, pending};
use futures::{FutureExt, Stream};
use sandkeeper_client::{Exec, ExecEvent, ExecOutput, v1};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::ApiError;
use crate::request::extract::Seconds;
use crate::rest::json::values::enumeration;
use crate::rest::sse::named_event;

enumeration! {
    /// The limit that ended a process.
    ProcessLimit { Timeout, Memory }
}

enumeration! {
    /// How the sandbox ended, if that killed the process.
    SandboxEnd { Expired, Terminated, Stopped, Failed }
}

/// How input and output are written in JSON. With `utf8`, invalid bytes of the output become U+FFFD.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = CommandEncoding))]
pub(super) enum Encoding {
    #[default]
    Utf8,
    Base64,
}

impl Encoding {
    pub(super) fn encode(self, bytes: &[u8]) -> String {
        match self {
            Self::Utf8 => String::from_utf8_lossy(bytes).into_owned(),
            Self::Base64 => STANDARD.encode(bytes),
        }
    }

    pub(super) fn decode(self, text: String) -> Result<Vec<u8>, base64::DecodeError> {
        match self {
            Self::Utf8 => Ok(text.into_bytes()),
            Self::Base64 => STANDARD.decode(text),
        }
    }

    /// Encodes the next chunk of a stream. A character that the chunk leaves incomplete waits in `held`.
    fn encode_chunk(self, held: &mut Vec<u8>, chunk: &[u8]) -> String {
        held.extend_from_slice(chunk);
        let last = held.utf8_chunks().last().map_or(&[][..], |last| last.invalid());
        let is_incomplete =
            self == Self::Utf8 && str::from_utf8(last).is_err_and(|error| error.error_len().is_none());
        let complete = held.len() - if is_incomplete { last.len() } else { 0 };
        self.encode(held.drain(..complete).as_slice())
    }
}

/// What a process consumed.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct ProcessUsage {
    wall_time: Option<Seconds>,
    cpu_time: Option<Seconds>,
    peak_memory_bytes: u64,
    /// The signal that killed the process, or 0.
    signal: i32,
    limit: Option<ProcessLimit>,
    sandbox_end: Option<SandboxEnd>,
}

impl From<v1::ProcessUsage> for ProcessUsage {
    fn from(wire: v1::ProcessUsage) -> Self {
        Self {
            wall_time: Seconds::from_wire(wire.wall_time),
            cpu_time: Seconds::from_wire(wire.cpu_time),
            peak_memory_bytes: wire.peak_memory_bytes,
            signal: wire.signal,
            limit: ProcessLimit::from_wire(wire.limit()),
            sandbox_end: SandboxEnd::from_wire(wire.sandbox_end()),
        }
    }
}

/// A running command that is fed its input while its output is read. Dropping it kills the command, unless that is
/// detached.
pub(super) struct Running {
    output: ExecOutput,
    /// Writes the input. It never completes, so every call of [`Self::next`] may poll it.
    feed: BoxFuture<'static, !>,
}

impl Running {
    pub(super) fn new(exec: Exec, stdin: Bytes) -> Self {
        let (input, output) = exec.split();
        let feed = async move {
            // A command may exit without reading its input.
            if !stdin.is_empty() && input.write(stdin).await {
                input.end().await;
            }
            pending().await
        };
        Self { output, feed: feed.boxed() }
    }

    pub(super) async fn next(&mut self) -> Result<ExecEvent, ApiError> {
        tokio::select! {
            never = &mut self.feed => match never {},
            event = self.output.next() => Ok(event?),
        }
    }

    pub(super) fn usage(&self) -> Option<ProcessUsage> {
        self.output.usage().copied().map(Into::into)
    }

    /// The events `stdout`, `stderr`, `skipped` and `exit`. The id of an event with output is the offset after it.
    pub(super) fn into_events(mut self, encoding: Encoding) -> impl Stream<Item = Result<Event, ApiError>> {
        const NAMES: [&str; 2] = ["stdout", "stderr"];
        async_stream::try_stream! {
            let mut held = [Vec::new(), Vec::new()];
            let mut skipped = 0;
            let exit_code = loop {
                let event = self.next().await?;
                if self.output.skipped() > skipped {
                    yield named_event("skipped", &json!({"bytes": self.output.skipped() - skipped}));
                    skipped = self.output.skipped();
                }
                let (index, chunk) = match event {
                    ExecEvent::Stdout(chunk) => (0, chunk),
                    ExecEvent::Stderr(chunk) => (1, chunk),
                    ExecEvent::Exited(code) => break code,
                };
                let data = encoding.encode_chunk(&mut held[index], &chunk);
                let offset = self.output.offset().saturating_sub(held[index].len() as u64);
                yield named_event(NAMES[index], &json!({"data": data})).id(offset.to_string());
            };
            for (name, rest) in NAMES.into_iter().zip(held) {
                if !rest.is_empty() {
                    yield named_event(name, &json!({"data": encoding.encode(&rest)}));
                }
            }
            yield named_event("exit", &json!({"exit_code": exit_code, "usage": self.usage()}));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_may_span_chunks() {
        let bytes = ["aé€😀".as_bytes(), b"\xff\xe2z"].concat();
        for size in 1..bytes.len() {
            let mut held = Vec::new();
            let text: String =
                bytes.chunks(size).map(|chunk| Encoding::Utf8.encode_chunk(&mut held, chunk)).collect();
            assert_eq!(text, "aé€😀\u{fffd}\u{fffd}z");
        }
    }
}
