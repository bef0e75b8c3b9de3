//! Sends the data of large gRPC messages without copying it.
//!
//! tonic copies every message into a buffer of its own. So a message goes to tonic without its data, and the HTTP body
//! then appends that as a frame. The receiver sees an ordinary message, because protobuf merges concatenated ones.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;

/// The largest HTTP/2 frame that the API port, tunnels and detours accept. Only a whole frame counts as a sign of life, so
/// on a slow link a larger one would cause pings, whose responses then wait behind the data.
pub const MAX_FRAME_BYTES: u32 = 128 * 1024;

/// A gRPC message begins with a flag, and its length as a big-endian `u32`.
const PREFIX_BYTES: usize = 5;

/// The end of an encoded message.
#[derive(Clone, Debug, Default)]
pub struct Tail {
    /// The keys and lengths of the nested fields that lead to the data.
    pub keys: Vec<u8>,
    /// The content of the innermost field.
    pub data: Bytes,
}

impl Tail {
    /// The bytes that it adds to its message.
    pub fn encoded_len(&self) -> usize {
        self.keys.len() + self.data.len()
    }
}

/// Carries each [`Tail`] from a stream of messages to its body. It belongs in the extensions of their request or response.
#[derive(Clone, Debug, Default)]
pub struct Bypass(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Without a body that appends the tails, the messages stay whole.
    has_body: bool,
    /// The tail of the last message that tonic has encoded.
    waiting: Option<Tail>,
}

impl Bypass {
    /// Removes the tail of each message with `take_tail`.
    pub fn divert<T: 'static>(
        &self,
        mut messages: BoxStream<'static, T>,
        take_tail: fn(&mut T) -> Option<Tail>,
    ) -> BoxStream<'static, T> {
        let bypass = self.clone();
        let next = move |context: &mut Context<'_>| {
            // tonic then hands over what it has encoded, so a tail belongs to the last message of a frame.
            if bypass.state().waiting.is_some() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let mut message = ready!(messages.poll_next_unpin(context));
            let mut state = bypass.state();
            if state.has_body {
                state.waiting = message.as_mut().and_then(take_tail);
            }
            Poll::Ready(message)
        };
        stream::poll_fn(next).boxed()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Makes a request's body append the tails of its [`Bypass`], if it has one.
pub fn complete_request(mut request: Request<Body>) -> Request<Body> {
    let bypass = request.extensions_mut().remove();
    request.map(|body| complete(body, bypass))
}

/// Like [`complete_request`]. Layers that expect whole messages in each frame must come before it.
pub fn complete_response(mut response: Response<Body>) -> Response<Body> {
    let bypass = response.extensions_mut().remove();
    response.map(|body| complete(body, bypass))
}

fn complete(messages: Body, bypass: Option<Bypass>) -> Body {
    let Some(bypass) = bypass else { return messages };
    bypass.state().has_body = true;
    Body::new(Completed { messages, bypass, data: None })
}

struct Completed {
    messages: Body,
    bypass: Bypass,
    /// The next frame.
    data: Option<Bytes>,
}

impl HttpBody for Completed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.data.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        let Some(frame) = ready!(Pin::new(&mut self.messages).poll_frame(context)?) else {
            return Poll::Ready(None);
        };
        let tail = self.bypass.state().waiting.take();
        let Some((messages, tail)) = frame.data_ref().zip(tail) else { return Poll::Ready(Some(Ok(frame))) };
        let head = lengthen_last(messages, &tail)
            .ok_or_else(|| Status::internal("a frame ends within a message"))?;
        self.data = Some(tail.data);
        Poll::Ready(Some(Ok(Frame::data(head))))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_none() && self.messages.is_end_stream()
    }
}

/// Makes the last of `messages` announce `tail`, and appends its keys.
fn lengthen_last(messages: &[u8], tail: &Tail) -> Option<Bytes> {
    let mut head = [messages, &tail.keys].concat();
    let mut start = 0;
    loop {
        let [_, length @ ..] = head.get_mut(start..)?.first_chunk_mut::<PREFIX_BYTES>()?;
        let bytes = u32::from_be_bytes(*length) as usize;
        start += PREFIX_BYTES + bytes;
        if start == messages.len() {
            *length = u32::try_from(bytes + tail.encoded_len()).ok()?.to_be_bytes();
            return Some(head.into());
        }
    }
}
