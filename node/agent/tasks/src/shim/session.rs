//! One resumable task in the shim: it numbers and keeps the outputs, drops repeated inputs, and waits for its caller.

use std::future::pending;
use std::time::Duration;

use bytes::Buf as _;
use futures::StreamExt;
use prost::Message as _;
use sandkeeper_agent_runtimes::runtime::supervisor::Frames;
use sandkeeper_failpoints::{Bug, planted};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TaskClose, TunnelFailureKind};
use sandkeeper_supervisor::frame::{self, Split};
use sandkeeper_transport::replay::{
    ACKNOWLEDGE_AFTER, DISCONNECT_GRACE, EXTRA_WINDOW, LONGEST_DISCONNECT_GRACE, Position, RESUME_WITHIN,
    Replay, WINDOW, weight,
};
use sandkeeper_transport::shares::{Claim, Permit, Pool};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::input::{InputBuffer, wide_tasks};
use crate::{Failure, Tunnel, Up};

/// A call that is silent for this long is detached. A control node takes 20 s to give up on a silent caller, and would
/// then close the task.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// A task that consumes this much input within this time gets an [`EXTRA_WINDOW`], if one is free.
const WIDEN_AFTER: u64 = 256 * 1024;
const WIDEN_WITHIN: Duration = Duration::from_secs(2);
/// The maximum framing overhead of an output message.
const FRAME_BYTES: usize = 64;

/// The bytes of unacknowledged output that all tasks share: enough to fill the windows of one in 32. Beyond its
/// namespace's share, a task sends one output at a time.
pub(super) fn pool(max_tunnels: usize) -> Pool {
    Pool::new((max_tunnels / 32).max(4).saturating_mul(WINDOW), "bytes of unacknowledged output", "")
}

/// The extra windows of all tasks.
pub(super) fn wide_pool(max_tunnels: usize) -> Pool {
    Pool::new(wide_tasks(max_tunnels), "extra windows", "")
}

/// A task's share of its shim's resource limits.
pub(super) struct Shares {
    pub(super) outputs: Pool,
    /// `None` if the task keeps its window.
    pub(super) wide: Option<Pool>,
    pub(super) claim: Claim,
    pub(super) buffer: InputBuffer,
}

pub(super) struct Resume {
    pub(super) socket: UnixStream,
    pub(super) attempt: u64,
    pub(super) acknowledged: u64,
}

pub(super) struct Session {
    attached: v1::TaskAttached,
    call: Option<Call>,
    attempt: u64,
    /// When the call is detached, or else the task is closed.
    deadline: Instant,
    start: Start,
    /// The window bounds it.
    inputs: mpsc::UnboundedSender<v1::TunnelDown>,
    /// How far the inputs were received, taken by the task, and acknowledged.
    received: Position,
    taken: watch::Receiver<Position>,
    acknowledged: Position,
    outputs: mpsc::Receiver<v1::TunnelUp>,
    /// Encoded frames.
    kept: Replay<(Split, Option<Permit>)>,
    shares: Shares,
    /// The bytes of standard input that the task has consumed since a time.
    consumed: u64,
    counted_since: Instant,
    extra_window: Option<Permit>,
    /// How long the task waits after its caller has disconnected. A proxy that restarts looks the same.
    disconnect_grace: Duration,
}

enum Start {
    /// The first frame of the first call starts the task.
    Pending(oneshot::Sender<Tunnel>, Tunnel),
    Done,
    /// That call was lost first.
    Never,
}

/// The connection of the current call.
struct Call {
    frames: Frames,
    writer: OwnedWriteHalf,
    /// The rest of the frame that is being written.
    unwritten: Split,
    /// After a failed write, a close may still be unread.
    is_writable: bool,
    is_pinged: bool,
    /// The caller has taken up this call. The end of a resume that it has given up on does not mean that it has gone.
    is_confirmed: bool,
    /// See [`Bug::TaskByteLost`].
    loses_byte: bool,
}

enum Event {
    Frame(v1::CallerFrame),
    Written,
    Lost,
}

impl Call {
    /// Cancel safe.
    async fn next(call: Option<&mut Self>) -> Event {
        let Some(call) = call else { return pending().await };
        tokio::select! {
            written = call.writer.write_buf(&mut call.unwritten), if call.is_writable && call.unwritten.has_remaining() => {
                call.is_writable = written.is_ok();
                Event::Written
            }
            read = call.frames.next() => {
                read.ok().flatten().and_then(|bytes| frame::decode(bytes).ok()).map_or(Event::Lost, Event::Frame)
            }
        }
    }
}

impl Session {
    /// The receiver gets the task's tunnel when it is to start.
    pub(super) fn new(attached: v1::TaskAttached, shares: Shares) -> (Self, oneshot::Receiver<Tunnel>) {
        let (up, outputs) = mpsc::channel(1);
        let (inputs, down) = mpsc::unbounded_channel();
        let (take, taken) = watch::channel(Position::default());
        let (start, started) = oneshot::channel();
        let count =
            move |message: &v1::TunnelDown| take.send_modify(|taken| taken.advance(weight_of(message)));
        let tunnel = Tunnel { up: Up(up), down: UnboundedReceiverStream::new(down).inspect(count).boxed() };
        let session = Self {
            attached,
            call: None,
            attempt: 0,
            deadline: Instant::now(),
            start: Start::Pending(start, tunnel),
            inputs,
            received: Position::default(),
            taken,
            acknowledged: Position::default(),
            outputs,
            kept: Replay::default(),
            shares,
            consumed: 0,
            counted_since: Instant::now(),
            extra_window: None,
            disconnect_grace: DISCONNECT_GRACE,
        };
        (session, started)
    }

    /// Returns when the task is closed. That ends its tunnel.
    pub(super) async fn run(mut self, socket: UnixStream, mut resumes: mpsc::Receiver<Resume>) {
        self.attach(socket);
        loop {
            self.queue_frame();
            tokio::select! {
                biased;
                Some(resume) = resumes.recv() => match self.admit(&resume) {
                    Ok(()) => {
                        self.attempt = resume.attempt;
                        self.kept.acknowledge(resume.acknowledged);
                        self.attach(resume.socket);
                    }
                    Err(failure) => refuse(resume.socket, failure).await,
                },
                event = Call::next(self.call.as_mut()) => match event {
                    Event::Frame(frame) if frame.close() == TaskClose::Now => return,
                    Event::Frame(frame) => self.receive(frame),
                    Event::Written => {}
                    Event::Lost => self.detach(RESUME_WITHIN),
                },
                Some(output) = self.outputs.recv(), if self.kept.has_space() => {
                    if planted(Bug::TaskStartedTwice) && self.kept.last() == 0 {
                        sleep(Duration::from_millis(300)).await;
                    }
                    self.keep(output);
                }
                Ok(()) = self.taken.changed() => {}
                () = sleep_until(self.deadline) => match self.call {
                    Some(_) => self.detach(RESUME_WITHIN),
                    None => return,
                },
            }
        }
    }

    /// Decides whether a resume may take over. One that arrives before the task has started ends the first call, so the
    /// task never starts.
    fn admit(&mut self, resume: &Resume) -> Result<(), Failure> {
        let oldest = self.kept.acknowledged();
        let newest = self.kept.last();
        if resume.attempt <= self.attempt {
            return Err(invalid(format!(
                "attempt must be above {}, which has resumed the task",
                self.attempt
            )));
        }
        if !(oldest..=newest).contains(&resume.acknowledged) {
            return Err(invalid(format!(
                "acknowledged must be from {oldest} to {newest}, not {}",
                resume.acknowledged
            )));
        }
        if matches!(self.start, Start::Pending(..)) {
            self.detach(RESUME_WITHIN);
        }
        if matches!(self.start, Start::Never) || (planted(Bug::TaskStartedTwice) && resume.acknowledged == 0)
        {
            return Err(Failure::new(
                TunnelFailureKind::CanNotStart,
                "the task has not started, and never will; open it again",
            ));
        }
        Ok(())
    }

    fn attach(&mut self, socket: UnixStream) {
        let (reader, writer) = socket.into_split();
        self.kept.rewind();
        self.deadline = Instant::now() + SILENCE_TIMEOUT;
        self.call = Some(Call {
            frames: Frames::new(Box::new(reader)),
            writer,
            unwritten: encode(
                v1::RunTaskResponse { attached: Some(self.attached.clone()), ..Default::default() },
                None,
            ),
            is_writable: true,
            // The last acknowledgement may have been lost.
            is_pinged: self.attempt > 0,
            is_confirmed: self.attempt == 0,
            loses_byte: planted(Bug::TaskByteLost) && self.attempt > 0,
        });
    }

    fn detach(&mut self, wait: Duration) {
        self.call = None;
        self.deadline = Instant::now() + wait;
        if matches!(self.start, Start::Pending(..)) {
            self.start = Start::Never;
        }
    }

    fn receive(&mut self, frame: v1::CallerFrame) {
        let Some(call) = &mut self.call else { return };
        if frame.close() == TaskClose::UnlessResumed {
            let wait = if call.is_confirmed { self.disconnect_grace } else { RESUME_WITHIN };
            return self.detach(wait);
        }
        call.is_confirmed = true;
        call.is_pinged |= frame.ping;
        self.deadline = Instant::now() + SILENCE_TIMEOUT;
        self.kept.acknowledge(frame.acknowledged);
        if frame.disconnect_grace_millis > 0 {
            let wanted = Duration::from_millis(frame.disconnect_grace_millis.into());
            self.disconnect_grace = wanted.clamp(DISCONNECT_GRACE, LONGEST_DISCONNECT_GRACE);
        }
        self.take_input(frame);
        self.start();
    }

    /// Starts the task, unless that is decided.
    pub(super) fn start(&mut self) {
        if let Start::Pending(start, tunnel) = std::mem::replace(&mut self.start, Start::Done) {
            // Its receiver lives as long as this session.
            let _ = start.send(tunnel);
        }
    }

    fn take_input(&mut self, frame: v1::CallerFrame) {
        let expected = self.received.sequence + 1;
        let taken = *self.taken.borrow();
        if frame.input.is_none() || (1..expected).contains(&frame.sequence) {
            return;
        }
        if frame.sequence != expected {
            return self.fail(invalid(format!(
                "the next input must have sequence {expected}, not {}",
                frame.sequence
            )));
        }
        let window = WINDOW + self.extra_window();
        if self.received.weight - taken.weight >= window {
            return self
                .fail(invalid(format!("the unacknowledged inputs exceed the window of {window} bytes")));
        }
        let message = v1::TunnelDown { input: frame.input, frame: None };
        self.received.advance(weight_of(&message));
        let _ = self.inputs.send(message);
    }

    /// Stops the task, unless it has ended, and makes `failure` its last output.
    fn fail(&mut self, failure: Failure) {
        if !self.outputs.is_closed() {
            self.keep(failure.into());
            // A task that has not started never will.
            self.start = Start::Done;
            self.inputs = mpsc::unbounded_channel().0;
            self.outputs = mpsc::channel(1).1;
        }
    }

    fn extra_window(&self) -> usize {
        if self.extra_window.is_some() { EXTRA_WINDOW } else { 0 }
    }

    /// Widens the window of a task whose input flows, and has the next frame announce that.
    fn count_consumed(&mut self, bytes: u64) {
        if self.counted_since.elapsed() > WIDEN_WITHIN {
            self.consumed = 0;
            self.counted_since = Instant::now();
        }
        self.consumed = self.consumed.saturating_add(bytes);
        if self.consumed >= WIDEN_AFTER
            && self.extra_window.is_none()
            && let Some(permit) =
                self.shares.wide.as_ref().and_then(|wide| wide.take(&self.shares.claim).ok())
        {
            self.extra_window = Some(permit);
            self.shares.buffer.widen();
            if let Some(call) = &mut self.call {
                call.is_pinged = true;
            }
        }
    }

    fn keep(&mut self, mut message: v1::TunnelUp) {
        if let Some(Output::StdinTaken(bytes)) =
            message.output.as_ref().and_then(|output| output.output.as_ref())
        {
            self.count_consumed(*bytes);
        }
        if let Some(Output::Stdout(data)) = message.output.as_mut().and_then(|output| output.output.as_mut())
            && let Some(call) = &mut self.call
            && call.loses_byte
        {
            call.loses_byte = false;
            *data = data.slice(1..);
        }
        if message.encoded_len() + FRAME_BYTES > frame::MAX_MESSAGE_BYTES {
            message =
                Failure::new(TunnelFailureKind::Unspecified, "the sandbox's response is too large").into();
        }
        let weight = weight(message.encoded_len());
        let permit = self.shares.outputs.take_many(&self.shares.claim, weight).ok();
        let response = v1::RunTaskResponse {
            sequence: self.kept.last() + 1,
            output: message.output,
            awaits_acknowledgement: permit.is_none(),
            ..Default::default()
        };
        let weight = if permit.is_some() { weight } else { WINDOW };
        self.kept.push((encode(response, message.failure), permit), weight);
    }

    /// Gives the call its next frame, if it has written the previous one.
    fn queue_frame(&mut self) {
        let extra_window = self.extra_window() as u64;
        let Some(call) = self.call.as_mut().filter(|call| !call.unwritten.has_remaining()) else { return };
        let taken = *self.taken.borrow();
        if call.is_pinged || taken.weight >= self.acknowledged.weight + ACKNOWLEDGE_AFTER {
            call.is_pinged = false;
            self.acknowledged = taken;
            call.unwritten = encode(
                v1::RunTaskResponse { acknowledged: taken.sequence, extra_window, ..Default::default() },
                None,
            );
        } else if let Some((_, (kept, _))) = self.kept.next_unsent() {
            call.unwritten = kept.first_ref().clone().chain(kept.last_ref().clone());
        }
    }
}

/// Ends a new connection, whose buffer has space for that. The agent may be gone.
pub(super) async fn refuse(mut socket: UnixStream, failure: Failure) {
    let _ = socket.write_all_buf(&mut frame::split(v1::TunnelUp::from(failure))).await;
}

fn encode(response: v1::RunTaskResponse, failure: Option<v1::TunnelFailure>) -> Split {
    frame::split(v1::TunnelUp { frame: Some(Box::new(response)), failure, ..Default::default() })
}

fn weight_of(message: &v1::TunnelDown) -> usize {
    weight(message.input.as_ref().map_or(0, prost::Message::encoded_len))
}

fn invalid(reason: String) -> Failure {
    Failure::new(TunnelFailureKind::Invalid, reason)
}
