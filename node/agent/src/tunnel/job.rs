//! Sends the result of a job to the leader.

use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::{Failure, Tunnel};
use crate::job::PendingResult;

/// Waits for the result. The job goes on if the leader disconnects.
pub(super) async fn run(tunnel: &mut Tunnel, mut result: PendingResult) -> Result<(), Failure> {
    let Tunnel { up, down } = tunnel;
    if up.send(Output::Started(v1::ExecStarted::default())).await.is_err() {
        return Ok(());
    }
    let finished = async { result.wait_for(Option::is_some).await.map(|result| result.clone()) };
    let job = tokio::select! {
        job = finished => job,
        () = Tunnel::gone(down) => return Ok(()),
    };
    let job = job.map_err(|_| Failure::new(TunnelFailureKind::NotRunning, "the job was interrupted"))?;
    let result = v1::TaskResult { job, ..v1::TaskResult::default() };
    for output in [Output::Result(result), Output::Exited(v1::ExecExited::default())] {
        if up.send(output).await.is_err() {
            break;
        }
    }
    Ok(())
}
