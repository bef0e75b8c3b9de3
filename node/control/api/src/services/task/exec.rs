//! `ExecSandbox`: relays any task between its caller and its sandbox.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_sandbox_request::Message;
use sandkeeper_proto::v1::exec_task::Task;
use tonic::{Status, Streaming};

use super::{RunningTask, TaskOutputs};
use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::exec::no_task;
use crate::services::convert::invalid;
use crate::services::status::rejected;

impl Api {
    /// Responds once the task runs, so that a failure to start it is the call's status.
    pub(in crate::services) async fn exec(
        &self,
        mut inbound: Streaming<v1::ExecSandboxRequest>,
        call: Call,
    ) -> Result<BoxStream<'static, Result<v1::ExecSandboxResponse, Status>>, Status> {
        let first = self.first_message(&mut inbound).await?;
        let Some(Message::Start(start)) = first.and_then(|first| first.message) else {
            return Err(rejected(invalid("start", "must be the first message")));
        };
        let task = start.task.and_then(|task| task.task).ok_or_else(|| rejected(no_task()))?;
        // The end of a request stream may be a cancellation, which must neither commit a file nor close the input of a
        // process that lives on. A node that forwards a call closes the input explicitly.
        let end_closes_stdin = !call.forwarded
            && !matches!(
                task,
                Task::File(_) | Task::Attach(_) | Task::Start(v1::StartTask { detach: true, .. })
            );
        let RunningTask { started, input, outputs } = self.start_task(&call, start.r#ref, task).await?;
        self.feed(inbound, input, move |request| {
            Ok(match request.map(|request| request.message) {
                Some(Some(Message::Input(input))) => input.input,
                // A second start, or a message of a newer client.
                Some(_) => None,
                None => end_closes_stdin.then_some(Input::EndOfStdin(v1::EndOfInput {})),
            })
        });
        Ok(responses(started, outputs, |output| v1::ExecSandboxResponse { output }))
    }
}

/// Wraps `started` and all later outputs of a task in responses.
pub(in crate::services) fn responses<T: 'static>(
    started: v1::ExecStarted,
    outputs: TaskOutputs,
    response: fn(Option<v1::ExecOutput>) -> T,
) -> BoxStream<'static, Result<T, Status>> {
    let all = stream::iter([Ok(Output::Started(started))]).chain(outputs);
    all.map_ok(move |output| response(Some(v1::ExecOutput { output: Some(output) }))).boxed()
}
