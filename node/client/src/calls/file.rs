//! `FileService`. Its open-ended streams are in `workload/files.rs`.

use prost::Message as _;
use sandkeeper_proto::rpc::Unary;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::file_operation::Operation;

use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::task::file_task;
use crate::transport::stubs;

/// The most that one list collects. A sandbox is not trusted to keep to its own limit.
const MAX_LIST_ENTRIES: usize = 100_000;
const MAX_LIST_BYTES: usize = 256 * 1024 * 1024;

impl Client {
    /// Describes a file of a sandbox.
    pub async fn stat_file(&self, request: v1::StatFileRequest) -> Result<v1::StatFileResponse, ClientError> {
        self.unary_to_agent(Kind::LONG, &request).await
    }

    /// Lists a directory of a sandbox, and merges the responses. Check `truncated`.
    pub async fn list_files(
        &self,
        request: v1::ListFilesRequest,
    ) -> Result<v1::ListFilesResponse, ClientError> {
        let request = &request;
        self.call_agent(Kind::LONG, |attempt| async move {
            let response =
                stubs::file(attempt.transport()).list_files(attempt.request(request.clone())).await?;
            let mut responses = response.into_inner();
            let mut all = v1::ListFilesResponse::default();
            let mut bytes = 0;
            while let Some(part) = responses.message().await? {
                bytes += part.encoded_len();
                if bytes > MAX_LIST_BYTES || all.files.len() + part.files.len() > MAX_LIST_ENTRIES {
                    all.truncated = true;
                    break;
                }
                all.files.extend(part.files);
                all.truncated |= part.truncated;
            }
            Ok(all)
        })
        .await
    }

    /// Moves or renames a file or directory of a sandbox, at most once.
    pub async fn move_file(&self, request: v1::MoveFileRequest) -> Result<v1::MoveFileResponse, ClientError> {
        let operation = Operation::Move(v1::MoveOperation {
            destination: request.destination.clone(),
            parents: request.parents,
        });
        let task = file_task(request.file.clone(), operation);
        self.once(&request, task, |mut result| v1::MoveFileResponse { file: result.files.pop() }).await
    }

    /// Removes a file or directory of a sandbox, at most once.
    pub async fn remove_file(
        &self,
        request: v1::RemoveFileRequest,
    ) -> Result<v1::RemoveFileResponse, ClientError> {
        let operation = Operation::Remove(v1::RemoveOperation { recursive: request.recursive });
        let task = file_task(request.file.clone(), operation);
        self.once(&request, task, |_| v1::RemoveFileResponse {}).await
    }

    /// Creates a directory in a sandbox, at most once.
    pub async fn make_directory(
        &self,
        request: v1::MakeDirectoryRequest,
    ) -> Result<v1::MakeDirectoryResponse, ClientError> {
        let operation = Operation::MakeDirectory(v1::MakeDirectoryOperation {
            mode: request.mode,
            parents: request.parents,
        });
        let task = file_task(request.file.clone(), operation);
        self.once(&request, task, |mut result| v1::MakeDirectoryResponse { file: result.files.pop() }).await
    }

    /// Starts a watch whose events the sandbox keeps until they are polled, at most once.
    pub async fn create_watcher(
        &self,
        request: v1::CreateWatcherRequest,
    ) -> Result<v1::CreateWatcherResponse, ClientError> {
        let operation = Operation::CreateWatcher(v1::WatchOperation {
            recursive: request.recursive,
            describe: request.describe,
        });
        let task = file_task(request.file.clone(), operation);
        self.once(&request, task, |mut result| v1::CreateWatcherResponse {
            watcher_id: result.watcher_id,
            file: result.files.pop(),
        })
        .await
    }

    /// Returns a watcher's events since its last poll. If the call fails, those events may be lost.
    pub async fn poll_watcher(
        &self,
        request: v1::PollWatcherRequest,
    ) -> Result<v1::PollWatcherResponse, ClientError> {
        let operation = Operation::PollWatcher(v1::WatcherRef { watcher_id: request.watcher_id.clone() });
        let task = file_task(Some(any_file(request.sandbox.clone())), operation);
        self.once(&request, task, |mut result| v1::PollWatcherResponse {
            events: result.file_events,
            file: result.files.pop(),
        })
        .await
    }

    /// Stops a watcher, at most once.
    pub async fn remove_watcher(
        &self,
        request: v1::RemoveWatcherRequest,
    ) -> Result<v1::RemoveWatcherResponse, ClientError> {
        let operation = Operation::RemoveWatcher(v1::WatcherRef { watcher_id: request.watcher_id.clone() });
        let task = file_task(Some(any_file(request.sandbox.clone())), operation);
        self.once(&request, task, |_| v1::RemoveWatcherResponse {}).await
    }

    /// Runs a call that must not be repeated as a resumable task, or else sends its request.
    pub(super) async fn once<R: Unary>(
        &self,
        request: &R,
        task: v1::ExecStart,
        respond: fn(v1::TaskResult) -> R::Response,
    ) -> Result<R::Response, ClientError> {
        match self.run_task(&task).await? {
            Some(result) => Ok(respond(result)),
            None => self.unary_to_agent(Kind::ONCE, request).await,
        }
    }
}

/// For the operations that ignore their path.
fn any_file(sandbox: Option<v1::SandboxRef>) -> v1::FileRef {
    v1::FileRef { sandbox, path: "/".to_owned(), ..Default::default() }
}
