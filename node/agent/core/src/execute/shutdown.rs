//! Gives a stopping sandbox's named processes and terminals their share of the grace period.

use std::time::Duration;

use futures::FutureExt as _;
use sandkeeper_agent_runtimes::runtime::Runtime;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use tokio::time::{Instant, timeout};

/// How long the request may take to reach the socket of a frozen supervisor. The main command's signal thaws it.
const FROZEN_TIMEOUT: Duration = Duration::from_millis(200);

/// Asks the supervisor to shut down, and then runs `remove` with the rest of the grace period. The main command gets at
/// least half of it, whatever the supervisor does.
pub(super) async fn before<F: Future<Output = ()>>(
    remove: impl FnOnce(Duration) -> F,
    runtime: &dyn Runtime,
    sandbox_id: &str,
    grace: Duration,
    is_frozen: bool,
) {
    let began = Instant::now();
    let limit = if is_frozen { FROZEN_TIMEOUT.min(grace / 2) } else { grace / 2 };
    let mut request = Box::pin(request(runtime, sandbox_id).fuse());
    let _ = timeout(limit, &mut request).await;
    // A supervisor ignores a request whose connection is closed, so that stays open until the end.
    let connection = async {
        request.await;
        std::future::pending().await
    };
    tokio::select! {
        () = remove(grace.saturating_sub(began.elapsed())) => {}
        () = connection => {}
    }
}

/// `None`: the sandbox has no supervisor, or one of an earlier release. Only its main command is then signalled.
async fn request(runtime: &dyn Runtime, sandbox_id: &str) -> Option<()> {
    let channel = runtime.connect(sandbox_id).await.ok()??;
    let mut task = channel.start(&Task::ShutDown(v1::ShutDownTask {}).into()).await.ok()?;
    while !matches!(task.outputs.next().await.ok()?, Output::Exited(_)) {}
    Some(())
}
