//! `FileService`: each call is one file task in a sandbox.

use std::future::ready;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::file_service_server::FileService;
use sandkeeper_proto::v1::write_file_request::Message;
use tonic::{Request, Response, Status, Streaming};

use super::broken;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE};
use crate::services::convert::exec::{check_file_operation, checked};
use crate::services::convert::invalid;
use crate::services::status::rejected;

type Responses<T> = BoxStream<'static, Result<T, Status>>;

#[sandkeeper_macros::service]
impl FileService for Api {
    type ReadFileStream = Responses<v1::ReadFileResponse>;

    async fn read_file(
        &self,
        request: Request<v1::ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::ReadFileRequest { file, offset, length } = request.into_inner();
        let operation = Operation::Read(v1::ReadOperation { offset, length });
        self.stream_file_task(&call, file, operation, |output| match output {
            Output::Result(mut result) => {
                Some(v1::ReadFileResponse { file: result.files.pop(), ..Default::default() })
            }
            Output::Stdout(data) => Some(v1::ReadFileResponse { file: None, data }),
            _ => None,
        })
        .await
    }

    async fn write_file(
        &self,
        request: Request<Streaming<v1::WriteFileRequest>>,
    ) -> Result<Response<v1::WriteFileResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut inbound = request.into_inner();
        let first = self.first_message(&mut inbound).await?;
        let Some(Message::Open(open)) = first.and_then(|first| first.message) else {
            return Err(rejected(invalid("open", "must be the first message")));
        };
        let v1::OpenWrite { file, mode, parents, append, attributes } = open;
        let (sandbox, task) = file_task(
            "open.",
            file,
            Operation::Write(v1::WriteOperation {
                mode,
                parents,
                append,
                attributes,
                further_paths: Vec::new(),
            }),
        )?;
        let task = self.start_task(&call, sandbox, task).await?;
        let mut is_committed = false;
        self.feed(inbound, task.input.clone(), move |request| match request.map(|request| request.message) {
            // The commit cannot be taken back, so the caller gets its outcome whatever follows it.
            _ if is_committed => Ok(None),
            Some(Some(Message::Data(data))) => Ok((!data.is_empty()).then_some(Input::Stdin(data))),
            Some(Some(Message::Commit(_))) => {
                is_committed = true;
                Ok(Some(Input::EndOfStdin(v1::EndOfInput {})))
            }
            Some(_) => Err(rejected(invalid("message", "must be data or commit after the first message"))),
            None => Err(rejected(invalid("commit", "must be the last message"))),
        });
        Ok(Response::new(v1::WriteFileResponse { file: Some(only_file(task.finish().await?)?) }))
    }

    async fn stat_file(
        &self,
        request: Request<v1::StatFileRequest>,
    ) -> Result<Response<v1::StatFileResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::StatFileRequest { file, follow_links } = request.into_inner();
        let result =
            self.run_file_task(&call, file, Operation::Stat(v1::StatOperation { follow_links })).await?;
        Ok(Response::new(v1::StatFileResponse { file: Some(only_file(result)?) }))
    }

    type ListFilesStream = Responses<v1::ListFilesResponse>;

    async fn list_files(
        &self,
        request: Request<v1::ListFilesRequest>,
    ) -> Result<Response<Self::ListFilesStream>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::ListFilesRequest { file, depth } = request.into_inner();
        self.stream_file_task(&call, file, Operation::List(v1::ListOperation { depth }), |output| {
            let Output::Result(v1::TaskResult { files, truncated, .. }) = output else { return None };
            Some(v1::ListFilesResponse { files, truncated })
        })
        .await
    }

    async fn move_file(
        &self,
        request: Request<v1::MoveFileRequest>,
    ) -> Result<Response<v1::MoveFileResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_LONG_DEADLINE)?;
        let v1::MoveFileRequest { file, destination, parents } = request.into_inner();
        let result = self
            .run_file_task(&call, file, Operation::Move(v1::MoveOperation { destination, parents }))
            .await?;
        Ok(Response::new(v1::MoveFileResponse { file: Some(only_file(result)?) }))
    }

    async fn remove_file(
        &self,
        request: Request<v1::RemoveFileRequest>,
    ) -> Result<Response<v1::RemoveFileResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_LONG_DEADLINE)?;
        let v1::RemoveFileRequest { file, recursive } = request.into_inner();
        self.run_file_task(&call, file, Operation::Remove(v1::RemoveOperation { recursive })).await?;
        Ok(Response::new(v1::RemoveFileResponse {}))
    }

    async fn make_directory(
        &self,
        request: Request<v1::MakeDirectoryRequest>,
    ) -> Result<Response<v1::MakeDirectoryResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::MakeDirectoryRequest { file, mode, parents } = request.into_inner();
        let operation = Operation::MakeDirectory(v1::MakeDirectoryOperation { mode, parents });
        let result = self.run_file_task(&call, file, operation).await?;
        Ok(Response::new(v1::MakeDirectoryResponse { file: Some(only_file(result)?) }))
    }

    type WatchFilesStream = Responses<v1::WatchFilesResponse>;

    async fn watch_files(
        &self,
        request: Request<v1::WatchFilesRequest>,
    ) -> Result<Response<Self::WatchFilesStream>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::WatchFilesRequest { file, recursive, describe } = request.into_inner();
        let operation = Operation::Watch(v1::WatchOperation { recursive, describe });
        self.stream_file_task(&call, file, operation, |output| {
            let Output::Result(result) = output else { return None };
            Some(v1::WatchFilesResponse { events: result.file_events })
        })
        .await
    }

    async fn create_watcher(
        &self,
        request: Request<v1::CreateWatcherRequest>,
    ) -> Result<Response<v1::CreateWatcherResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::CreateWatcherRequest { file, recursive, describe } = request.into_inner();
        let operation = Operation::CreateWatcher(v1::WatchOperation { recursive, describe });
        let mut result = self.run_file_task(&call, file, operation).await?;
        Ok(Response::new(v1::CreateWatcherResponse {
            watcher_id: result.watcher_id,
            file: result.files.pop(),
        }))
    }

    async fn poll_watcher(
        &self,
        request: Request<v1::PollWatcherRequest>,
    ) -> Result<Response<v1::PollWatcherResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::PollWatcherRequest { sandbox, watcher_id } = request.into_inner();
        let operation = Operation::PollWatcher(v1::WatcherRef { watcher_id });
        let mut result = self.run_file_task(&call, Some(any_file(sandbox)), operation).await?;
        Ok(Response::new(v1::PollWatcherResponse { events: result.file_events, file: result.files.pop() }))
    }

    async fn remove_watcher(
        &self,
        request: Request<v1::RemoveWatcherRequest>,
    ) -> Result<Response<v1::RemoveWatcherResponse>, Status> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let v1::RemoveWatcherRequest { sandbox, watcher_id } = request.into_inner();
        let operation = Operation::RemoveWatcher(v1::WatcherRef { watcher_id });
        self.run_file_task(&call, Some(any_file(sandbox)), operation).await?;
        Ok(Response::new(v1::RemoveWatcherResponse {}))
    }
}

/// For the operations that ignore their path.
fn any_file(sandbox: Option<v1::SandboxRef>) -> v1::FileRef {
    v1::FileRef { sandbox, path: "/".to_owned(), ..Default::default() }
}

impl Api {
    async fn run_file_task(
        &self,
        call: &Call,
        file: Option<v1::FileRef>,
        operation: Operation,
    ) -> Result<v1::TaskResult, Status> {
        let (sandbox, task) = file_task("", file, operation)?;
        self.run_task(call, sandbox, task).await
    }

    /// Streams a task's outputs from its first result on. An empty response is a keepalive message.
    async fn stream_file_task<T: Default + Send + 'static>(
        &self,
        call: &Call,
        file: Option<v1::FileRef>,
        operation: Operation,
        convert: fn(Output) -> Option<T>,
    ) -> Result<Response<Responses<T>>, Status> {
        let (sandbox, task) = file_task("", file, operation)?;
        let outputs = self.start_task(call, sandbox, task).await?.outputs;
        let mut has_begun = false;
        let responses = outputs.try_filter_map(move |output| {
            has_begun |= matches!(output, Output::Result(_));
            ready(match output {
                Output::Exited(exited) if exited.exit_code != 0 || !has_begun => {
                    Err(broken("the operation ended in the sandbox before it was complete"))
                }
                _ if !has_begun => Ok(None),
                Output::StdinTaken(_) => Ok(Some(T::default())),
                output => Ok(convert(output)),
            })
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// Checks a request. `prefix` is the path of the message that has the field `file`.
fn file_task(
    prefix: &str,
    file: Option<v1::FileRef>,
    operation: Operation,
) -> Result<(Option<v1::SandboxRef>, Task), Status> {
    let v1::FileRef { sandbox, path, user, privileged } = file.unwrap_or_default();
    let task = v1::FileOperation { path, user, operation: Some(operation), privileged };
    checked(|fields| check_file_operation(fields, &format!("{prefix}file."), prefix, &task))
        .map_err(rejected)?;
    Ok((sandbox, Task::File(task)))
}

fn only_file(mut result: v1::TaskResult) -> Result<v1::FileInfo, Status> {
    result.files.pop().ok_or_else(|| broken("the sandbox did not describe the file"))
}
