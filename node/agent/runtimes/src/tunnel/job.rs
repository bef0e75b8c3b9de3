//! Sends the result of a job, a build or a commit, or a part of a build's log, to a control node.

use sandkeeper_builder::Log;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::{Failure, Tunnel};
use crate::job::PendingResult;
use crate::runtime::Runtime;

/// Waits for the result. The job goes on if the leader disconnects.
pub(super) async fn run(tunnel: &mut Tunnel, mut result: PendingResult) -> Result<(), Failure> {
    let finished = async {
        let result = result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.ok_or_else(|| Failure::new(TunnelFailureKind::NotRunning, "the job was interrupted"))
    };
    respond(tunnel, finished).await
}

pub(super) async fn read_log(tunnel: &mut Tunnel, log: &Log, task: &v1::BuildLogTask) -> Result<(), Failure> {
    let read =
        async { Ok(v1::TaskResult { build_log: Some(log.read(task).await), ..v1::TaskResult::default() }) };
    respond(tunnel, read).await
}

/// The commit ends if its caller disconnects.
pub(super) async fn commit(
    tunnel: &mut Tunnel,
    runtime: &impl Runtime,
    sandbox_id: &str,
    namespace: &str,
) -> Result<(), Failure> {
    let committed = async {
        let image_digest = Box::pin(runtime.commit(sandbox_id, namespace)).await?;
        Ok(v1::TaskResult { image_digest, ..v1::TaskResult::default() })
    };
    respond(tunnel, committed).await
}

async fn respond(
    tunnel: &mut Tunnel,
    result: impl Future<Output = Result<v1::TaskResult, Failure>>,
) -> Result<(), Failure> {
    let Tunnel { up, down } = tunnel;
    if up.send(Output::Started(v1::ExecStarted::default())).await.is_err() {
        return Ok(());
    }
    let result = tokio::select! {
        result = result => result?,
        () = Tunnel::gone(down) => return Ok(()),
    };
    for output in [Output::Result(result), Output::Exited(v1::ExecExited::default())] {
        if up.send(output).await.is_err() {
            break;
        }
    }
    Ok(())
}
