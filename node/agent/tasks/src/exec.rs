//! Relays a task between its caller and the sandbox's supervisor.

use std::collections::VecDeque;

use futures::StreamExt;
use sandkeeper_agent_activity::{self as activity, Recorder, Recording};
use sandkeeper_agent_runtimes::runtime::Tasks;
use sandkeeper_agent_runtimes::runtime::exec::ExecError;
use sandkeeper_agent_runtimes::runtime::supervisor::{Channel, Inputs, Outputs, Task};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_supervisor::STDIN_WINDOW;
use tokio::sync::{mpsc, watch};

use super::input::{InputBuffer, Space};
use super::{Down, Failure, Tunnel, Up, legacy};

/// A message that waits for the supervisor.
type Queued = (v1::ExecInput, Space);

/// Runs a task until it ends or its caller is gone. The supervisor learns of that when the connection closes.
pub(super) async fn run(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    runtime: &dyn Tasks,
    sandbox_id: &str,
    task: v1::ExecTask,
    recorder: Option<Recorder>,
) -> Result<(), Failure> {
    if task.task.is_none() {
        return Err(Failure::too_old());
    }
    let reads_layer =
        matches!(&task.task, Some(v1::exec_task::Task::ReadFiles(read)) if read.user.is_empty());
    let connection = match runtime.connect(sandbox_id).await {
        Err(ExecError::NotRunning) if reads_layer && runtime.layers().is_some() => None,
        connected => connected?,
    };
    let Some(connection) = connection else {
        return legacy::run(tunnel, buffer, runtime, sandbox_id, task).await;
    };
    relay(tunnel, buffer, connection, &task, recorder).await
}

/// Like [`run`], on a connection to the supervisor.
pub(super) async fn relay(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    connection: Channel,
    task: &v1::ExecTask,
    recorder: Option<Recorder>,
) -> Result<(), Failure> {
    let mut recording = recorder.and_then(|recorder| recorder.task(task));
    let result = forward(tunnel, buffer, connection, task, &mut recording).await;
    if let Some(recording) = &mut recording
        && let Err(failure) = &result
    {
        recording.break_off(&failure.reason);
    }
    result
}

async fn forward(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    connection: Channel,
    task: &v1::ExecTask,
    recording: &mut Option<Recording>,
) -> Result<(), Failure> {
    let Task { started, inputs, mut outputs } = connection.start(task).await?;
    let started = Output::Started(started);
    if let Some(recording) = recording {
        recording.observe(&started);
    }
    let Tunnel { up, down } = tunnel;
    let (queue, queued) = mpsc::unbounded_channel();
    let taken = watch::Sender::new(0);
    tokio::select! {
        biased;
        never = forward_input(queued, inputs, taken.subscribe()) => match never {},
        result = read_input(down, buffer, &queue) => result,
        () = up.0.closed() => Ok(()),
        result = forward_output(started, &mut outputs, up, &taken, recording) => result,
    }?;
    if let Some(recording) = recording.take() {
        activity::follow(recording, outputs);
    }
    Ok(())
}

/// Queues the caller's messages until the caller is gone.
async fn read_input(
    down: &mut Down,
    buffer: &InputBuffer,
    queue: &mpsc::UnboundedSender<Queued>,
) -> Result<(), Failure> {
    while let Some(message) = down.next().await {
        let Some(input) = message.input else { continue };
        let data = if let Some(Input::Stdin(data)) = &input.input { data.len() } else { 0 };
        let space = buffer.reserve(data).await.map_err(|full| Failure::interrupted(&full))?;
        if queue.send((input, space)).is_err() {
            break;
        }
    }
    Ok(())
}

/// Holds back data beyond the supervisor's window, so that the supervisor keeps reading, and signals overtake that data.
/// `taken` counts the bytes that the task has consumed.
async fn forward_input(
    mut queued: mpsc::UnboundedReceiver<Queued>,
    mut inputs: Inputs,
    mut taken: watch::Receiver<u64>,
) -> ! {
    let mut held = VecDeque::new();
    let mut sent = 0;
    loop {
        let has_space = *taken.borrow_and_update() + STDIN_WINDOW as u64 >= sent;
        let (input, _space) = if let Some(next) = held.pop_front_if(|_| has_space) {
            next
        } else {
            tokio::select! {
                biased;
                Some(next) = queued.recv() => {
                    if !matches!(next.0.input, Some(Input::Signal(_) | Input::Resize(_))) {
                        held.push_back(next);
                        continue;
                    }
                    next
                }
                Ok(()) = taken.changed(), if !held.is_empty() => continue,
                else => std::future::pending::<!>().await,
            }
        };
        if let Some(Input::Stdin(data)) = &input.input {
            sent += data.len() as u64;
        }
        // The task has ended, and its last messages may still be unread.
        let _ = inputs.send(&input).await;
    }
}

async fn forward_output(
    mut output: Output,
    outputs: &mut Outputs,
    up: &Up,
    taken: &watch::Sender<u64>,
    recording: &mut Option<Recording>,
) -> Result<(), Failure> {
    loop {
        if let Output::StdinTaken(bytes) = output {
            taken.send_modify(|taken| *taken += bytes);
        }
        let is_last = matches!(output, Output::Exited(_));
        if up.send(output).await.is_err() || is_last {
            return Ok(());
        }
        output = outputs.next().await?;
        if let Some(recording) = recording {
            recording.observe(&output);
        }
    }
}

impl From<v1::TunnelFailure> for Failure {
    fn from(failure: v1::TunnelFailure) -> Self {
        Self::new(failure.kind(), failure.reason)
    }
}
