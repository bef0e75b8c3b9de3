//! Feeds a task of a sandbox's supervisor, and reads its output.

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use nix::sys::signal::Signal;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailure};
use tokio_util::sync::CancellationToken;

use sandkeeper_agent_runtimes::runtime::supervisor::{self};

/// The input of a task.
pub(super) type Parts = BoxStream<'static, std::io::Result<Bytes>>;

/// Sends `parts` to a task while it passes the task's messages to `receive`, until the task exits.
pub(super) async fn exchange(
    task: supervisor::Task,
    mut parts: Parts,
    kill: &CancellationToken,
    mut receive: impl FnMut(Output),
) -> Result<v1::ExecExited, TunnelFailure> {
    let supervisor::Task { mut inputs, mut outputs, .. } = task;
    let read = async {
        loop {
            match outputs.next().await? {
                Output::Exited(exited) => return Ok(exited),
                output => receive(output),
            }
        }
    };
    let feed = async {
        let message = |input| v1::ExecInput { input: Some(input) };
        // An error in sending means that the task has ended, which its output reports.
        while let Some(part) = parts.try_next().await? {
            let _ = inputs.send(&message(Input::Stdin(part))).await;
        }
        let _ = inputs.send(&message(Input::EndOfStdin(v1::EndOfInput {}))).await;
        kill.cancelled().await;
        let _ = inputs.send(&message(Input::Signal(Signal::SIGKILL as i32))).await;
        std::future::pending::<std::io::Result<!>>().await
    };
    tokio::select! {
        exited = read => exited,
        Err(error) = feed => Err(failure(&format!("cannot read the job's input: {error}"))),
    }
}

pub(super) fn failure(reason: &str) -> TunnelFailure {
    TunnelFailure { reason: reason.to_owned(), ..TunnelFailure::default() }
}
