//! `ProcessService`: processes that outlive their callers.

use futures::stream::BoxStream;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::attach_process_request::Message;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::process_service_server::ProcessService;
use tonic::{Request, Response, Status, Streaming};

use super::exec::responses;
use super::{RunningTask, broken};
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::exec::{check_process, check_signal, check_start, checked};
use crate::services::convert::invalid;
use crate::services::status::rejected;

const NO_PROCESS: &str = "the sandbox did not report the process";

#[sandkeeper_macros::service]
impl ProcessService for Api {
    async fn start_process(
        &self,
        request: Request<v1::StartProcessRequest>,
    ) -> Result<Response<v1::StartProcessResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::StartProcessRequest { r#ref, start } = request.into_inner();
        let start = v1::StartTask { detach: true, ..start.unwrap_or_default() };
        checked(|fields| check_start(fields, "start.", &start)).map_err(rejected)?;
        let task = self.start_task(&call, r#ref, Task::Start(start)).await?;
        let process = task.started.process.ok_or_else(|| broken(NO_PROCESS))?;
        Ok(Response::new(v1::StartProcessResponse { process: Some(process) }))
    }

    async fn list_processes(
        &self,
        request: Request<v1::ListProcessesRequest>,
    ) -> Result<Response<v1::ListProcessesResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let task = Task::ListProcesses(v1::ListProcessesTask {});
        let processes = self.run_task(&call, request.into_inner().r#ref, task).await?.processes;
        Ok(Response::new(v1::ListProcessesResponse { processes }))
    }

    type AttachProcessStream = BoxStream<'static, Result<v1::AttachProcessResponse, Status>>;

    async fn attach_process(
        &self,
        request: Request<Streaming<v1::AttachProcessRequest>>,
    ) -> Result<Response<Self::AttachProcessStream>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut inbound = request.into_inner();
        let first = self.first_message(&mut inbound).await?;
        let Some(Message::Open(open)) = first.and_then(|first| first.message) else {
            return Err(rejected(invalid("open", "must be the first message")));
        };
        let attach = open.attach.unwrap_or_default();
        checked(|fields| check_process(fields, "open.attach.", attach.process.as_ref())).map_err(rejected)?;
        let RunningTask { started, input, outputs } =
            self.start_task(&call, open.r#ref, Task::Attach(attach)).await?;
        self.feed(inbound, input, |request| match request.and_then(|request| request.message) {
            Some(Message::Input(input)) => Ok(input.input),
            Some(Message::Open(_)) => Err(rejected(invalid("open", "must be only the first message"))),
            None => Ok(None),
        });
        Ok(Response::new(responses(started, outputs, |output| v1::AttachProcessResponse { output })))
    }

    async fn signal_process(
        &self,
        request: Request<v1::SignalProcessRequest>,
    ) -> Result<Response<v1::SignalProcessResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::SignalProcessRequest { r#ref, signal } = request.into_inner();
        let signal = signal.unwrap_or_default();
        checked(|fields| check_signal(fields, "signal.", &signal)).map_err(rejected)?;
        let process = self.run_task(&call, r#ref, Task::Signal(signal)).await?.processes.pop();
        Ok(Response::new(v1::SignalProcessResponse {
            process: Some(process.ok_or_else(|| broken(NO_PROCESS))?),
        }))
    }
}
