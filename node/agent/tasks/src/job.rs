//! Sends the result of a job, a build, a commit or a pull, or a part of a build's log, to a control node.

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_images::Images;
use sandkeeper_builder::Log;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use super::{Failure, Tunnel};
use sandkeeper_agent_jobs::PendingResult;
use sandkeeper_agent_runtimes::runtime::Tasks;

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
    runtime: &dyn Tasks,
    sandbox_id: &str,
    namespace: &str,
    task: v1::LayerCommitTask,
) -> Result<(), Failure> {
    let committed = async { Ok(runtime.run_commit(sandbox_id, namespace, task).await?) };
    respond(tunnel, committed).await
}

/// Pulls the image that a sandbox is about to get.
pub(super) async fn pull(
    tunnel: &mut Tunnel,
    images: &Images,
    namespace: &str,
    image: &str,
) -> Result<(), Failure> {
    let pulled = async {
        let digest = Box::pin(images.ensure_latest(namespace, image)).await;
        let digest =
            digest.map_err(|error| Failure::new(TunnelFailureKind::CanNotStart, with_causes(&*error)))?;
        Ok(v1::TaskResult { image_digest: digest.unwrap_or_default(), ..v1::TaskResult::default() })
    };
    respond(tunnel, pulled).await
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
