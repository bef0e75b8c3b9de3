//! A request body that is still arriving: its deadline, and its charges against the port's budgets.
//!
//! A task reads the body whether or not the handler does. So all buffered bytes are known, only the client's own delays
//! count towards the deadline, and an eviction frees memory without the handler's help.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures::task::AtomicWaker;
use http_body::Frame;
use http_body_util::Full;
use parking_lot::Mutex;
use sandkeeper_statemachine::Label;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;

use super::budget::{Charge, Holder};
use super::connection::Connection;
use super::methods::Shape;
use super::port::Port;
use super::receiver::Receiver;
use super::rejection::{evicted, timed_out};

/// About what a call costs beside its headers and its body: two tasks and the state of its stream.
const CALL_BYTES: usize = 8 * 1024;

/// A request body that yields only complete messages.
pub(super) struct Bounded {
    pub body: Body,
    /// `None` if the whole body had arrived already.
    pub charges: Option<Charges>,
}

/// Puts a body within the bounds of `port`.
pub(super) fn bounded(
    mut receiver: Receiver,
    is_public: bool,
    header_bytes: impl FnOnce() -> usize,
    port: &Arc<Port>,
    connection: Option<Arc<Connection>>,
) -> Bounded {
    // Most requests arrive together with their headers. They need no task, timer or lock.
    receiver.read(&mut Context::from_waker(Waker::noop()));
    if let Some(whole) = receiver.take_whole() {
        return Bounded { body: Body::new(Full::new(whole)), charges: None };
    }
    let (unfinished, unread) =
        if is_public { (&port.public, &port.public) } else { (&port.unfinished, &port.unread) };
    let upload = Arc::new_cyclic(|upload: &Weak<Upload>| Upload {
        state: Mutex::new(State {
            receiver,
            unfinished: unfinished.charge(upload.clone()),
            unread: unread.charge(upload.clone()),
            deadline: None,
            paused: false,
        }),
        overhead: CALL_BYTES + header_bytes(),
        port: Arc::clone(port),
        connection,
        handler: AtomicWaker::new(),
        reader: AtomicWaker::new(),
    });
    // Charges what the first read has buffered.
    upload.update(|_| ());
    tokio::spawn(read(Arc::clone(&upload)));
    let charges = Charges(Arc::downgrade(&upload));
    Bounded { body: Body::new(BoundedBody { upload, rest: None }), charges: Some(charges) }
}

/// The charges of a request. Its namespace is known only after authentication.
#[derive(Clone)]
pub(super) struct Charges(Weak<Upload>);

impl Charges {
    pub(super) fn move_to(&self, namespace: &Label) {
        let Some(upload) = self.0.upgrade() else { return };
        upload.update(|state| {
            state.unfinished.restart_in(namespace);
            state.unread.restart_in(namespace);
        });
    }
}

struct Upload {
    state: Mutex<State>,
    /// The bytes that the call costs beside its body.
    overhead: usize,
    port: Arc<Port>,
    connection: Option<Arc<Connection>>,
    handler: AtomicWaker,
    reader: AtomicWaker,
}

struct State {
    receiver: Receiver,
    /// For what waits for the client.
    unfinished: Charge,
    /// For what waits for the handler.
    unread: Charge,
    /// Set while the client owes data.
    deadline: Option<Instant>,
    /// Whether the connection counts this stream as paused.
    paused: bool,
}

impl Upload {
    /// Applies `change`, and then brings the deadline and the charges up to date.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let exceeded = self.account(&mut state);
        // An eviction takes the lock of its holder, which may be this upload.
        drop(state);
        if exceeded {
            self.port.unfinished.enforce();
            self.port.unread.enforce();
            self.port.public.enforce();
        }
        result
    }

    /// Updates the deadline and the charges. Returns whether a budget is exceeded.
    fn account(&self, state: &mut State) -> bool {
        let receiver = &state.receiver;
        let (unfinished, mut unread) = if receiver.awaits_client() {
            state.deadline.get_or_insert_with(|| Instant::now() + self.port.timeout);
            (self.overhead + receiver.bytes() - receiver.ready_bytes(), receiver.ready_bytes())
        } else {
            state.deadline = None;
            (0, receiver.bytes())
        };
        let paused = receiver.is_paused();
        if paused {
            // HTTP/2 may now buffer a whole window, and does not report how much it has.
            unread += self.port.stream_window;
        }
        if receiver.shape == Shape::Tunnel {
            unread = 0;
        }
        if state.paused != paused
            && let Some(connection) = &self.connection
        {
            connection.count_paused(paused);
        }
        state.paused = paused;
        let exceeds_unfinished = state.unfinished.set(unfinished);
        let exceeds_unread = state.unread.set(unread);
        exceeds_unfinished || exceeds_unread
    }

    fn abort(&self, error: Option<Status>) {
        let mut state = self.state.lock();
        state.receiver.abort(error);
        self.account(&mut state);
        drop(state);
        self.handler.wake();
        self.reader.wake();
    }
}

impl Holder for Upload {
    fn evict(&self) {
        self.port.counters.uploads_evicted.inc();
        self.abort(Some(evicted()));
    }
}

/// Reads the body until it ends, is aborted, or misses its deadline.
async fn read(upload: Arc<Upload>) {
    let mut timer = pin!(sleep(upload.port.timeout));
    poll_fn(|cx| {
        upload.reader.register(cx.waker());
        loop {
            let (completed, ended) = upload.update(|state| {
                let completed = state.receiver.read(cx);
                if completed {
                    // The next message has its own deadline and age.
                    state.deadline = None;
                    state.unfinished.set(0);
                }
                (completed, state.receiver.has_ended())
            });
            if completed || ended {
                upload.handler.wake();
            }
            if ended {
                return Poll::Ready(());
            }
            let Some(deadline) = upload.state.lock().deadline else { return Poll::Pending };
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            std::task::ready!(timer.as_mut().poll(cx));
            // A client that this node's backpressure may hold up gets a new deadline.
            if upload.connection.as_deref().is_some_and(Connection::may_be_blocked) {
                upload.state.lock().deadline = None;
            } else {
                upload.port.counters.uploads_timed_out.inc();
                upload.abort(Some(timed_out(upload.port.timeout)));
            }
        }
    })
    .await;
}

/// The handler's end of an [`Upload`].
struct BoundedBody {
    upload: Arc<Upload>,
    /// The rest of a tunnel's body, which the handler reads directly.
    rest: Option<Body>,
}

impl http_body::Body for BoundedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { upload, rest } = self.get_mut();
        if let Some(rest) = rest {
            return Pin::new(rest).poll_frame(cx);
        }
        upload.handler.register(cx.waker());
        let (was_paused, next, ended) = upload.update(|state| {
            let was_paused = state.receiver.is_paused();
            *rest = state.receiver.hand_over();
            (was_paused, state.receiver.take(), state.receiver.has_ended())
        });
        if was_paused || rest.is_some() {
            upload.reader.wake();
        }
        match next {
            None if !ended => Poll::Pending,
            next => Poll::Ready(next.map(|next| next.map(Frame::data))),
        }
    }
}

impl Drop for BoundedBody {
    fn drop(&mut self) {
        self.upload.abort(None);
    }
}
