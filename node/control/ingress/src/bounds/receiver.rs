//! Reads a request body ahead of its handler, and releases only complete messages.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Body as _;
use tonic::Status;
use tonic::body::Body;

use super::framing::{FramingError, Messages};
use super::methods::Shape;

/// Reading a stream pauses when this many bytes of complete messages wait for the handler.
const READ_AHEAD_BYTES: usize = 128 * 1024;

/// A request body, and what has been read from it.
pub(super) struct Receiver {
    pub(super) shape: Shape,
    /// `None` once the body has ended. Dropping it frees what HTTP/2 has buffered for it.
    source: Option<Body>,
    messages: Messages,
    /// Why the body ended early. The handler gets it after the complete messages.
    error: Option<Status>,
    /// Whether a complete message of a stream has arrived.
    started: bool,
}

impl Receiver {
    pub(super) fn new(source: Body, shape: Shape, max_message_bytes: usize) -> Self {
        let messages = Messages::new(max_message_bytes);
        Self { shape, source: Some(source), messages, error: None, started: false }
    }

    /// Reads until the body has no more data, ends, or is far enough ahead. Returns whether a message was completed.
    pub(super) fn read(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.ready_bytes();
        while !self.is_paused()
            && let Some(source) = &mut self.source
            && let Poll::Ready(frame) = Pin::new(source).poll_frame(cx)
        {
            let pushed = frame.map(|frame| {
                // gRPC requests have no trailers.
                frame.map(|frame| frame.data_ref().map_or(Ok(()), |data| self.push(data)))
            });
            match pushed {
                Some(Ok(Ok(()))) => {}
                // tonic reports a truncated message or an invalid flag when it gets the bytes.
                None | Some(Ok(Err(FramingError::Flag))) => {
                    self.messages.release_partial();
                    self.source = None;
                }
                // This is tonic's code for an oversized message, which the API translates.
                Some(Ok(Err(FramingError::TooLarge(most)))) => {
                    let mut status = Status::out_of_range(format!("a message may have at most {most} bytes"));
                    status.metadata_mut().insert(super::LIMIT_KEY, most.into());
                    self.fail(status);
                }
                Some(Err(error)) => self.fail(error),
            }
        }
        let completed = self.ready_bytes() > before;
        self.started |= completed;
        completed
    }

    fn push(&mut self, data: &[u8]) -> Result<(), FramingError> {
        self.messages.push(data)?;
        if self.shape == Shape::Single { self.messages.check_single() } else { Ok(()) }
    }

    /// Ends the body. The handler gets the complete messages, and then `error`.
    fn fail(&mut self, error: Status) {
        self.messages.discard_partial();
        self.source = None;
        self.error = Some(error);
    }

    /// Ends the body and frees everything. The handler gets `error` next.
    pub(super) fn abort(&mut self, error: Option<Status>) {
        self.source = None;
        self.messages = Messages::new(0);
        self.error = error;
    }

    /// Removes what the handler gets next: complete messages, or the error that follows them.
    pub(super) fn take(&mut self) -> Option<Result<Bytes, Status>> {
        if self.ready_bytes() > 0 { Some(Ok(self.messages.take())) } else { self.error.take().map(Err) }
    }

    /// Gives up the rest of a tunnel's body once its first message is complete. The handler then either ends the call
    /// or counts it as a tunnel, whose number bounds the memory. All bytes that were read become ready.
    pub(super) fn hand_over(&mut self) -> Option<Body> {
        let source = self.source.take_if(|_| self.shape == Shape::Tunnel && self.started)?;
        self.messages.release_partial();
        Some(source)
    }

    /// The whole body, if it has ended without an error.
    pub(super) fn take_whole(&mut self) -> Option<Bytes> {
        (self.has_ended() && self.error.is_none()).then(|| self.messages.take())
    }

    pub(super) fn has_ended(&self) -> bool {
        self.source.is_none()
    }

    /// Whether reading waits for the handler.
    pub(super) fn is_paused(&self) -> bool {
        !self.has_ended() && self.ready_bytes() >= READ_AHEAD_BYTES
    }

    /// Whether the client owes data: the first message, the rest of a message, or the end of a single request.
    pub(super) fn awaits_client(&self) -> bool {
        let is_between_messages = self.started && self.messages.bytes() == self.ready_bytes();
        !(self.has_ended() || self.is_paused() || is_between_messages)
    }

    /// All bytes that are buffered here.
    pub(super) fn bytes(&self) -> usize {
        self.messages.bytes()
    }

    /// The bytes that the handler can take.
    pub(super) fn ready_bytes(&self) -> usize {
        if self.shape == Shape::Single && !self.has_ended() { 0 } else { self.messages.complete_bytes() }
    }
}
