//! The caller's end of a resumable task. It runs in the background, so that the task also resumes while nobody reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use prost::Message as _;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_transport::replay::{
    EXTRA_WINDOW, LONGEST_DISCONNECT_GRACE, Position, Replay, WINDOW, weight,
};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::call::{Call, Resumed, is_final};
use crate::client::Client;
use crate::error::{ClientError, Refusal};
use crate::transport::balancer::TaskSlot;

/// The silence before a ping. It doubles while the task is idle, and stays below the 15 s that the other end allows.
const FIRST_PING_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PING_INTERVAL: Duration = Duration::from_secs(8);
/// How long a ping may go without a response. It doubles until one arrives in time, because the path may merely be slow.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
const LONGEST_PING_TIMEOUT: Duration = Duration::from_secs(24);
/// The consumed weight that is acknowledged. The task responds with a burst of that size, so it is below the protocol's limit.
const ACKNOWLEDGE_AFTER: usize = WINDOW / 16;
/// The least time between two resumes.
const RESUME_PAUSE: Duration = Duration::from_millis(100);

/// The tasks of this process that may use an extra window at once.
static WIDE_TASKS: Semaphore = Semaphore::const_new(64);

/// An output, and the position after it.
pub(super) type Delivered = Result<(Output, Position), ClientError>;

/// The channels between a task's driver and the calling program.
pub(super) struct Channels {
    pub(super) inputs: mpsc::Receiver<v1::ExecInput>,
    /// The window bounds it.
    pub(super) outputs: mpsc::UnboundedSender<Delivered>,
    pub(super) consumed: watch::Receiver<Position>,
    pub(super) dropped: CancellationToken,
    /// The end of `inputs` closes the task's standard input.
    pub(super) end_closes_stdin: bool,
    /// The program needs `StdinTaken`.
    pub(super) counts_stdin: bool,
    /// The bytes that the remote end has added to the input windows.
    pub(super) extra_window: Arc<AtomicUsize>,
    /// Held until the task has ended or is closed.
    pub(super) running: Option<TaskTrackerToken>,
    pub(super) _slot: Option<TaskSlot>,
}

pub(super) struct Driver {
    client: Client,
    call: Call,
    attempts: AtomicU64,
    channels: Channels,
    inputs: Replay<v1::ExecInput>,
    has_inputs: bool,
    wide: Option<SemaphorePermit<'static>>,
    /// How far the outputs were received, given to the program, and acknowledged.
    received: Position,
    delivered: Position,
    acknowledged: Position,
    last_sent: Instant,
    ping_interval: Duration,
    ping_timeout: Duration,
}

/// Why a call is no longer used.
enum End {
    Finished,
    Dropped,
    Broken,
    /// A ping timed out. The call may only be slow.
    Silent,
}

impl Driver {
    /// The `early` inputs are sent with the start. They must fit into the window.
    pub(super) fn new(client: Client, call: Call, channels: Channels, early: &[v1::ExecInput]) -> Self {
        let mut inputs = Replay::default();
        for input in early {
            inputs.push(input.clone(), weight(input.encoded_len()));
        }
        Self {
            client,
            call,
            attempts: AtomicU64::new(0),
            channels,
            inputs,
            has_inputs: true,
            wide: None,
            received: Position::default(),
            delivered: Position::default(),
            acknowledged: Position::default(),
            last_sent: Instant::now(),
            ping_interval: FIRST_PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
        }
    }

    /// Starts the task, and runs until it has ended, the program has dropped it, or a resume has failed.
    pub(super) async fn run(mut self) {
        // A close that is not confirmed is repeated once, so that a dropped command does not run on.
        let mut repeats_close = true;
        let mut late = None;
        let error = loop {
            let began = Instant::now();
            let ended = self.exchange(late.take()).await;
            let is_open = matches!(ended, Ok(End::Silent));
            match ended {
                Ok(End::Broken | End::Silent) => {}
                Ok(end) => {
                    let is_confirmed = self.close().await;
                    if is_confirmed || matches!(end, End::Finished) || !repeats_close {
                        return;
                    }
                    repeats_close = false;
                }
                Err(error) => break error,
            }
            tracing::debug!(server = self.call.server, "resuming a task");
            sleep_until(began + RESUME_PAUSE).await;
            self.acknowledged = self.consumed();
            let resumed = self.call.resume(&self.client, &self.attempts, self.acknowledged.sequence, is_open);
            match Box::pin(resumed).await {
                Ok(Resumed::Replaced(call)) => {
                    self.call = *call;
                    self.inputs.rewind();
                }
                Ok(Resumed::Kept(response)) => late = response,
                Err(error) => break error,
            }
        };
        let _ = self.channels.outputs.send(Err(error));
    }

    /// `late` is a response of this call that has been read already.
    async fn exchange(&mut self, late: Option<Box<v1::RunTaskResponse>>) -> Result<End, ClientError> {
        if let Some(end) = late.and_then(|response| self.receive(*response)) {
            return Ok(end);
        }
        // This starts the task, or confirms the resume.
        let grace = if self.call.is_proxied { LONGEST_DISCONNECT_GRACE } else { Duration::ZERO };
        self.send(v1::CallerFrame {
            disconnect_grace_millis: grace.as_millis() as u32,
            ..Default::default()
        });
        let mut last_heard = Instant::now();
        let mut pinged_at: Option<Instant> = None;
        loop {
            self.flush();
            let due = pinged_at
                .map_or(last_heard.min(self.last_sent) + self.ping_interval, |at| at + self.ping_timeout);
            tokio::select! {
                biased;
                () = self.channels.dropped.cancelled() => return Ok(End::Dropped),
                input = self.channels.inputs.recv(), if self.has_inputs && self.inputs.has_space() => self.push(input),
                response = self.call.responses.message() => {
                    let response = match response {
                        Ok(Some(response)) => response,
                        Err(status) if is_final(&status) => return Err(ClientError::refused(&self.call.server, &status)),
                        Ok(None) | Err(_) => return Ok(End::Broken),
                    };
                    last_heard = Instant::now();
                    if pinged_at.is_some_and(|at| last_heard < at + PING_TIMEOUT) {
                        self.ping_timeout = PING_TIMEOUT;
                    }
                    pinged_at = None;
                    if let Some(end) = self.receive(response) {
                        return Ok(end);
                    }
                }
                Ok(()) = self.channels.consumed.changed() => {}
                () = sleep_until(due) => {
                    if pinged_at.is_some() {
                        self.ping_timeout = LONGEST_PING_TIMEOUT.min(2 * self.ping_timeout);
                        return Ok(End::Silent);
                    }
                    pinged_at = Some(Instant::now());
                    self.ping_interval = MAX_PING_INTERVAL.min(2 * self.ping_interval);
                    self.send(v1::CallerFrame { ping: true, ..Default::default() });
                }
            }
        }
    }

    /// `None`: the program sends no more.
    fn push(&mut self, input: Option<v1::ExecInput>) {
        self.has_inputs = input.is_some();
        self.ping_interval = FIRST_PING_INTERVAL;
        let end = v1::ExecInput { input: Some(Input::EndOfStdin(v1::EndOfInput {})) };
        if let Some(input) = input.or(self.channels.end_closes_stdin.then_some(end)) {
            let weight = weight(input.encoded_len());
            self.inputs.push(input, weight);
        }
    }

    fn receive(&mut self, response: v1::RunTaskResponse) -> Option<End> {
        self.inputs.acknowledge(response.acknowledged);
        if response.extra_window > 0 && self.wide.is_none() {
            self.widen(response.extra_window.min(EXTRA_WINDOW as u64) as usize);
        }
        // An earlier number is no new output. A later one means that output was lost, which a resume sends again.
        if response.sequence != self.received.sequence + 1 {
            return (response.sequence > self.received.sequence).then_some(End::Broken);
        }
        self.received.advance(if response.awaits_acknowledgement {
            WINDOW
        } else {
            weight(response.encoded_len())
        });
        self.ping_interval = FIRST_PING_INTERVAL;
        let output = match (response.error, response.output.and_then(|output| output.output)) {
            (Some(error), _) => {
                Err(ClientError::Refused(Box::new(Refusal::from_stream(&self.call.server, error))))
            }
            (None, Some(Output::StdinTaken(_))) if !self.channels.counts_stdin => return None,
            (None, output) => Ok((output?, self.received)),
        };
        let is_last = matches!(output, Ok((Output::Exited(_), _)) | Err(_));
        if is_last {
            // The program's next task then finds the connection.
            self.release_connection();
            self.channels.running = None;
        }
        self.delivered = self.received;
        let _ = self.channels.outputs.send(output);
        is_last.then_some(End::Finished)
    }

    fn release_connection(&mut self) {
        if let Some(connection) = self.call.connection.take() {
            connection.release();
        }
    }

    fn widen(&mut self, extra: usize) {
        self.wide = WIDE_TASKS.try_acquire().ok();
        if self.wide.is_some() {
            self.inputs.widen(extra);
            self.channels.extra_window.store(extra, Ordering::Relaxed);
        }
    }

    /// Outputs that the program does not get count as consumed with those before them.
    fn consumed(&self) -> Position {
        let consumed = *self.channels.consumed.borrow();
        if consumed == self.delivered {
            self.received
        } else {
            std::cmp::max_by_key(consumed, self.acknowledged, |position| position.sequence)
        }
    }

    fn flush(&mut self) {
        while let Some((sequence, input)) = self.inputs.next_unsent() {
            let input = Some(input.clone());
            self.send(v1::CallerFrame { sequence, input, ..Default::default() });
        }
        if self.consumed().weight >= self.acknowledged.weight + ACKNOWLEDGE_AFTER {
            self.send(v1::CallerFrame::default());
        }
    }

    fn send(&mut self, frame: v1::CallerFrame) {
        self.acknowledged = self.consumed();
        self.last_sent = Instant::now();
        self.call.send(v1::CallerFrame { acknowledged: self.acknowledged.sequence, ..frame });
    }

    /// Sends the last inputs, and closes the task. Returns whether the call has ended in good order.
    async fn close(&mut self) -> bool {
        self.channels.inputs.close();
        while self.inputs.has_space()
            && let Ok(input) = self.channels.inputs.try_recv()
        {
            self.push(Some(input));
        }
        self.flush();
        self.send(v1::TaskClose::Now.into());
        let drained = async {
            while self.call.responses.message().await.ok()?.is_some() {}
            Some(())
        };
        let has_ended = matches!(timeout(self.ping_timeout, drained).await, Ok(Some(())));
        if has_ended {
            self.release_connection();
        }
        has_ended
    }
}
