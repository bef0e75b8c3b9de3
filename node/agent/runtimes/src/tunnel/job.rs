//! Sends the result of a job or a build, or a part of a build's log, to a control node.

use sandkeeper_builder::Log;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::{Failure, Tunnel};
use crate::job::PendingResult;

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
