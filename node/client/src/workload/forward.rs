//! A TCP connection to a port of a sandbox, with separate halves.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::forward_port_request::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::DropGuard;

use super::cell::CellReport;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::task::{Rpc, Source, Started, task_in};
use crate::transport::stubs;

/// The most bytes in one message.
const CHUNK_BYTES: usize = 64 * 1024;
/// The most messages to the sandbox that are buffered.
const QUEUED_INPUTS: usize = 4;

/// The sending half of a connection. Dropping it closes that direction.
#[derive(Debug)]
pub struct PortWriter {
    inputs: mpsc::Sender<v1::ExecInput>,
    /// Keeps a resumable task open without its reader.
    _guard: Option<Arc<DropGuard>>,
}

/// The receiving half of a connection. Dropping both halves aborts the connection.
#[derive(Debug)]
pub struct PortReader(Source<v1::ForwardPortResponse>);

impl Client {
    /// Connects to a TCP port of a running sandbox. The deadline applies only until the port has accepted.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `CONNECTION_REFUSED`, `DENIED_IN_SANDBOX` or `NOT_RUNNING`.
    pub async fn forward_port(
        &self,
        target: v1::SandboxRef,
        port: u16,
    ) -> Result<(PortWriter, PortReader), ClientError> {
        let start = task_in(target.clone(), Task::Connect(v1::ConnectTask { port: port.into() }));
        if let Some(started) = self.start_task(&start, Rpc::Forward).await? {
            return Ok(halves(started));
        }
        let open = &v1::OpenForward { r#ref: Some(target), port: port.into() };
        self.call_agent(Kind::SLOW_STREAM, |attempt| async move {
            let (inputs, queue) = mpsc::channel(QUEUED_INPUTS);
            let messages =
                stream::iter([Message::Open(open.clone())]).chain(ReceiverStream::new(queue).map(data_of));
            let request = attempt.request(messages.map(request_with));
            let responses = stubs::sandbox(attempt.transport()).forward_port(request).await?.into_inner();
            Ok((PortWriter { inputs, _guard: None }, PortReader(Source::plain(&attempt, responses))))
        })
        .await
    }
}

/// The halves of a task that carries a connection.
pub(crate) fn halves(Started { inputs, outputs, .. }: Started) -> (PortWriter, PortReader) {
    let writer = PortWriter { inputs, _guard: Some(Arc::clone(&outputs.guard)) };
    (writer, PortReader(Source::Resumable(outputs)))
}

fn data_of(input: v1::ExecInput) -> Message {
    Message::Data(if let Some(Input::Stdin(data)) = input.input { data } else { Bytes::new() })
}

fn request_with(message: Message) -> v1::ForwardPortRequest {
    v1::ForwardPortRequest { message: Some(message) }
}

impl PortWriter {
    /// Sends bytes, waiting while the sandbox is not reading. Returns `false` if the connection has ended. Sending
    /// makes progress only while the [`PortReader`] is read.
    pub async fn write(&self, mut bytes: Bytes) -> bool {
        while !bytes.is_empty() {
            let data = bytes.split_to(bytes.len().min(CHUNK_BYTES));
            if self.inputs.send(v1::ExecInput { input: Some(Input::Stdin(data)) }).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Adds to the sandbox's activity, and sends nothing to the port. It waits as [`Self::write`] does. A connection that
    /// cannot be resumed records nothing.
    pub async fn report(&self, report: CellReport) {
        // The reader reports the end of the connection.
        let _ = self.inputs.send(v1::ExecInput { input: Some(report.0) }).await;
    }
}

impl PortReader {
    /// Returns the next bytes, or `None` when the sandbox has closed its sending side. Then call [`Self::finish`].
    ///
    /// # Errors
    /// If the connection is reset, or the way to the sandbox breaks and cannot be resumed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        while let Some(v1::ForwardPortResponse { data, end: false }) = self.receive().await? {
            if !data.is_empty() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Waits until the [`PortWriter`] has been dropped and its bytes are delivered. Unread bytes are discarded.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn finish(mut self) -> Result<(), ClientError> {
        while self.receive().await?.is_some() {}
        Ok(())
    }

    async fn receive(&mut self) -> Result<Option<v1::ForwardPortResponse>, ClientError> {
        let fill = |output, response: &mut v1::ForwardPortResponse| match output {
            Output::Stdout(data) => response.data = data,
            output => response.end = matches!(output, Output::EndOfStdout(_)),
        };
        self.0.next(fill).await
    }
}
