//! The streams of `FileService`: reading, writing and watching files.

use bytes::Bytes;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::file_operation::Operation;
use tonic::Status;

use super::exec::{ExecEvent, ExecInput, ExecOutput, ExecTask};
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::task::{Source, Streamed, file_task};
use crate::transport::stubs;

/// The content of a file, in chunks.
#[derive(Debug)]
pub struct FileReader {
    source: Source<v1::ReadFileResponse>,
    file: v1::FileInfo,
    first: Bytes,
}

/// A file that is being written. Unless the write appends, dropping this leaves the file unchanged.
#[derive(Debug)]
pub struct FileWriter {
    input: ExecInput,
    output: ExecOutput,
}

/// The changes to a file or in a directory. Dropping it ends the watch.
#[derive(Debug)]
pub struct FileWatch {
    source: Source<v1::WatchFilesResponse>,
}

impl Client {
    /// Opens a regular file of a sandbox for reading. The deadline applies only until it is open.
    pub async fn read_file(&self, request: v1::ReadFileRequest) -> Result<FileReader, ClientError> {
        let read = Operation::Read(v1::ReadOperation { offset: request.offset, length: request.length });
        if let Some(Streamed { first: mut result, outputs }) =
            self.stream_task(&file_task(request.file.clone(), read)).await?
        {
            let file = result.files.pop().unwrap_or_default();
            return Ok(FileReader { source: Source::Resumable(outputs), file, first: Bytes::new() });
        }
        let request = &request;
        self.call_agent(Kind::SLOW_STREAM, |attempt| async move {
            let response =
                stubs::file(attempt.transport()).read_file(attempt.request(request.clone())).await?;
            let mut responses = response.into_inner();
            let v1::ReadFileResponse { file, data } = responses.message().await?.ok_or_else(ended_early)?;
            let source = Source::plain(&attempt, responses);
            Ok(FileReader { source, file: file.unwrap_or_default(), first: data })
        })
        .await
    }

    /// Opens a file of a sandbox for writing. The deadline applies only until it is open.
    pub async fn write_file(&self, open: v1::OpenWrite) -> Result<FileWriter, ClientError> {
        // Unlike WriteFile, ExecSandbox confirms the start. Until then, the call can move to another server.
        let v1::OpenWrite { file, mode, parents, append, attributes } = open;
        let v1::FileRef { sandbox, path, user, privileged } = file.unwrap_or_default();
        let operation = Some(Operation::Write(v1::WriteOperation {
            mode,
            parents,
            append,
            attributes,
            further_paths: Vec::new(),
        }));
        let task = ExecTask::File(v1::FileOperation { path, user, operation, privileged });
        let (input, output) = self.exec(sandbox.unwrap_or_default(), task).await?.split();
        Ok(FileWriter { input, output })
    }

    /// Watches a file or directory of a sandbox. Returns once the watch is active; the deadline applies only until then.
    pub async fn watch_files(&self, request: v1::WatchFilesRequest) -> Result<FileWatch, ClientError> {
        let watch =
            Operation::Watch(v1::WatchOperation { recursive: request.recursive, describe: request.describe });
        if let Some(Streamed { outputs, .. }) =
            self.stream_task(&file_task(request.file.clone(), watch)).await?
        {
            return Ok(FileWatch { source: Source::Resumable(outputs) });
        }
        let request = &request;
        self.call_agent(Kind::SLOW_STREAM, |attempt| async move {
            let response =
                stubs::file(attempt.transport()).watch_files(attempt.request(request.clone())).await?;
            let mut responses = response.into_inner();
            responses.message().await?.ok_or_else(ended_early)?;
            Ok(FileWatch { source: Source::plain(&attempt, responses) })
        })
        .await
    }
}

fn ended_early() -> Status {
    Status::unavailable("the stream ended before its first response")
}

impl FileReader {
    /// The file, as it was when it was opened.
    pub fn file(&self) -> &v1::FileInfo {
        &self.file
    }

    /// Returns the next chunk, or `None` at the end. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        let mut data = std::mem::take(&mut self.first);
        while data.is_empty() {
            let response = self
                .source
                .next(|output, response| {
                    if let Output::Stdout(data) = output {
                        response.data = data;
                    }
                })
                .await?;
            let Some(response) = response else { return Ok(None) };
            data = response.data;
        }
        Ok(Some(data))
    }
}

impl FileWriter {
    /// Sends the next bytes. A failure to store them may be reported by a later call.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), ClientError> {
        // Reading the output opens the window for the input.
        tokio::select! {
            true = self.input.write(bytes) => Ok(()),
            exited = exit_code(&mut self.output) => Err(exited.err().unwrap_or_else(|| self.output.cut_off())),
        }
    }

    /// Completes the write. If this fails because the connection is lost, the file may have been written.
    pub async fn commit(mut self) -> Result<v1::WriteFileResponse, ClientError> {
        let (_, exited) = tokio::join!(self.input.end(), exit_code(&mut self.output));
        match (exited?, self.output.file.take()) {
            (0, file @ Some(_)) => Ok(v1::WriteFileResponse { file }),
            _ => Err(self.output.cut_off()),
        }
    }
}

async fn exit_code(output: &mut ExecOutput) -> Result<i32, ClientError> {
    loop {
        if let ExecEvent::Exited(code) = output.next().await? {
            return Ok(code);
        }
    }
}

impl FileWatch {
    /// Returns the next events, or `None` after the watched directory was removed or moved. Cancel safe.
    ///
    /// # Errors
    /// If the stream breaks, and cannot be resumed.
    pub async fn next(&mut self) -> Result<Option<Vec<v1::FileEvent>>, ClientError> {
        let fill = |output, response: &mut v1::WatchFilesResponse| {
            if let Output::Result(result) = output {
                response.events = result.file_events;
            }
        };
        while let Some(response) = self.source.next(fill).await? {
            if !response.events.is_empty() {
                return Ok(Some(response.events));
            }
        }
        Ok(None)
    }
}
