//! The input and the outputs of a task that has started.

use std::sync::{Arc, OnceLock};

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use prost::Message as _;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::{Reason, v1};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::services::oversized;
use crate::services::status::Problem;
use crate::services::task::tunnel::relay;

/// The maximum bytes of in-flight input to a task: a little less than its agent can buffer.
const INPUT_CAPACITY: usize = 2 * 1024 * 1024 - 4096;
/// The approximate overhead of a message, as agents count it.
const MESSAGE_OVERHEAD: usize = 64;
/// The most bytes of results that are merged into one response.
const MAX_RESULT_BYTES: usize = 3 * 1024 * 1024;
/// The most list entries that are merged. An empty entry takes two bytes on the wire, but over a hundred in memory.
const MAX_RESULT_ENTRIES: usize = 10_000;

/// The error for a task that may have started. UNAVAILABLE would invite a retry.
pub(in crate::services) fn broken(why: &str) -> Status {
    Problem::new(Reason::ExecBroken, why).status()
}

/// What a task sends after `started`. It ends with `Exited` or with one error, and dropping it stops the task.
/// `StdinTaken(0)` is a keepalive message. Input flows only while this is polled.
pub(in crate::services) type TaskOutputs = BoxStream<'static, Result<Output, Status>>;

/// A task that has started.
pub(in crate::services) struct RunningTask {
    pub(in crate::services) started: v1::ExecStarted,
    pub(in crate::services) input: TaskInput,
    pub(in crate::services) outputs: TaskOutputs,
}

/// The input side of a task.
#[derive(Clone)]
pub(in crate::services) struct TaskInput {
    down: mpsc::Sender<v1::TunnelDown>,
    end: CancellationToken,
    /// The space in the agent's buffer. Input waits for it here, because a tunnel that is full could not tell the
    /// agent that the caller has gone.
    capacity: Arc<Semaphore>,
    /// Why the input was rejected.
    rejection: Arc<OnceLock<Status>>,
}

impl RunningTask {
    pub(super) fn new(started: v1::ExecStarted, tunnel: Tunnel, stop: CancellationToken) -> Self {
        let input = TaskInput {
            down: tunnel.down.clone(),
            end: tunnel.end.clone(),
            capacity: Arc::new(Semaphore::new(INPUT_CAPACITY)),
            rejection: Arc::default(),
        };
        let capacity = Arc::clone(&input.capacity);
        let output_of = move |relayed| {
            let Relayed::Output(output) = relayed else { return None };
            if let Output::StdinTaken(bytes) = &output {
                // A sandbox may acknowledge more than it was sent.
                let in_flight = INPUT_CAPACITY - capacity.available_permits();
                capacity
                    .add_permits(permits_for(usize::try_from(*bytes).unwrap_or(usize::MAX)).min(in_flight));
            }
            Some(output)
        };
        let relayed = relay(tunnel, stop, Reason::ExecBroken, || Output::StdinTaken(0), output_of);
        let outputs = stream::unfold(Some((relayed, Arc::clone(&input.rejection))), |open| async move {
            let (mut relayed, rejection) = open?;
            let next = relayed.next().await;
            match next.unwrap_or_else(|| Err(broken("the agent closed the tunnel before the command exited")))
            {
                Ok(exited @ Output::Exited(_)) => Some((Ok(exited), None)),
                Ok(output) => Some((Ok(output), Some((relayed, rejection)))),
                // Rejected input also ends the tunnel. The caller gets the cause.
                Err(status) => Some((Err(rejection.get().cloned().unwrap_or(status)), None)),
            }
        });
        Self { started, input, outputs: outputs.fuse().boxed() }
    }

    /// Waits until the task exits, and merges its results.
    pub(in crate::services) async fn finish(mut self) -> Result<v1::TaskResult, Status> {
        let mut merged = v1::TaskResult::default();
        let mut bytes = 0;
        while let Some(output) = self.outputs.next().await {
            match output? {
                Output::Result(result) => {
                    bytes += result.encoded_len();
                    merge(&mut merged, result);
                    if bytes > MAX_RESULT_BYTES
                        || merged.processes.len() + merged.files.len() + merged.file_events.len()
                            > MAX_RESULT_ENTRIES
                    {
                        return Err(broken("the sandbox's response is too large"));
                    }
                }
                Output::Exited(v1::ExecExited { exit_code: code, .. }) if code != 0 => {
                    return Err(broken(&format!(
                        "the operation failed in the sandbox with exit code {code}"
                    )));
                }
                _ => {}
            }
        }
        Ok(merged)
    }
}

/// Appends the lists of a result to those of the earlier ones. Its other fields replace theirs if they are set.
fn merge(merged: &mut v1::TaskResult, result: v1::TaskResult) {
    // Every field is named, so that the compiler reports a new one.
    let v1::TaskResult {
        processes,
        files,
        file_events,
        stats,
        truncated,
        watcher_id,
        build_log,
        egress_log,
        image_digest,
        layer_lost,
        // The callers of jobs, builds and listeners read the outputs one by one.
        job: _,
        build: _,
        listener: _,
    } = result;
    merged.processes.extend(processes);
    merged.files.extend(files);
    merged.file_events.extend(file_events);
    merged.truncated |= truncated;
    merged.stats = stats.or(merged.stats.take());
    merged.build_log = build_log.or(merged.build_log.take());
    merged.egress_log = egress_log.or(merged.egress_log.take());
    for (field, text) in [
        (&mut merged.watcher_id, watcher_id),
        (&mut merged.image_digest, image_digest),
        (&mut merged.layer_lost, layer_lost),
    ] {
        if !text.is_empty() {
            *field = text;
        }
    }
}

/// Why the input of a task has ended early.
enum FeedError {
    /// The request stream broke, or could not be decoded.
    Disconnected,
    /// The caller gets this status.
    Rejected(Status),
}

impl TaskInput {
    /// See [`crate::services::Api::feed`].
    pub(super) async fn feed<T>(
        self,
        mut inbound: Streaming<T>,
        mut convert: impl FnMut(Option<T>) -> Result<Option<Input>, Status>,
    ) {
        let relay = async {
            loop {
                let message = inbound.message().await.map_err(|status| {
                    oversized::exceeded_limit(&status).map_or(FeedError::Disconnected, FeedError::Rejected)
                })?;
                let is_last = message.is_none();
                let is_open = match convert(message).map_err(FeedError::Rejected)? {
                    Some(input) => self.send(input).await,
                    None => true,
                };
                if is_last || !is_open {
                    return Ok::<(), FeedError>(());
                }
            }
        };
        if let Some(Err(error)) = self.end.run_until_cancelled(relay).await {
            if let FeedError::Rejected(status) = error {
                self.rejection.get_or_init(|| status);
            }
            self.end.cancel();
        }
    }

    /// Returns `false` if the tunnel has ended.
    async fn send(&self, input: Input) -> bool {
        if let Input::Stdin(bytes) = &input {
            let taken = self.capacity.acquire_many(permits_for(bytes.len()) as u32).await;
            taken.expect("the semaphore is never closed").forget();
        }
        self.down
            .send(v1::TunnelDown { input: Some(v1::ExecInput { input: Some(input) }), frame: None })
            .await
            .is_ok()
    }
}

/// The share of [`INPUT_CAPACITY`] that a message of this size uses.
fn permits_for(bytes: usize) -> usize {
    bytes.saturating_add(MESSAGE_OVERHEAD).min(INPUT_CAPACITY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::task::tunnel::tests::tunnel;
    use tonic::Code;

    /// Finishes a task whose agent sends `outputs`, and then closes the tunnel.
    async fn finished(outputs: Vec<Output>) -> Result<v1::TaskResult, Status> {
        let (tunnel, agent, _down) = tunnel();
        for output in outputs {
            agent.try_send(Ok(Relayed::Output(output))).unwrap();
        }
        drop(agent);
        RunningTask::new(v1::ExecStarted::default(), tunnel, CancellationToken::new()).finish().await
    }

    #[tokio::test]
    async fn the_loss_of_a_layer_reaches_the_caller() {
        let lost = v1::TaskResult { layer_lost: "a power cut".to_owned(), ..Default::default() };
        let outputs = vec![Output::Result(lost.clone()), Output::Exited(v1::ExecExited::default())];
        assert_eq!(finished(outputs).await.unwrap(), lost);
    }

    #[tokio::test]
    async fn results_count_only_if_they_are_complete_and_bounded() {
        let processes = |count| {
            Output::Result(v1::TaskResult {
                processes: vec![v1::Process::default(); count],
                ..Default::default()
            })
        };
        let exited = |exit_code| Output::Exited(v1::ExecExited { exit_code, usage: None });
        let good = vec![processes(1), Output::StdinTaken(u64::MAX), processes(2), exited(0)];
        assert_eq!(finished(good).await.unwrap().processes.len(), 3);
        for (outputs, message) in [
            (vec![processes(1)], "closed the tunnel"),
            (vec![processes(1), exited(1)], "exit code 1"),
            (vec![processes(MAX_RESULT_ENTRIES), processes(1), exited(0)], "too large"),
        ] {
            let error = finished(outputs).await.unwrap_err();
            assert!(error.code() == Code::Aborted && error.message().contains(message), "{error}");
        }
    }
}
