//! Sends the statistics of a sandbox to a caller.

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_proto::v1;

use super::{Failure, Up};
use sandkeeper_agent_runtimes::history::History;
use sandkeeper_agent_runtimes::runtime::Measurement;

/// Finishes the measurement even if the caller leaves, so that abandoned calls cannot pile up directory scans.
pub(super) async fn run(
    up: &Up,
    runtime: &dyn Measurement,
    sandbox: &SandboxSpec,
    history: Option<&History>,
) -> Result<(), Failure> {
    let mut stats = runtime.stats(sandbox).await?;
    stats.history = history.map_or_default(History::samples);
    up.send_result(v1::TaskResult { stats: Some(stats), ..v1::TaskResult::default() }).await;
    Ok(())
}
