//! Sends the statistics of a sandbox to a caller.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use super::{Failure, Up};
use crate::history::History;
use crate::runtime::Runtime;
use crate::spec::SandboxSpec;

/// Finishes the measurement even if the caller leaves, so that abandoned calls cannot pile up directory scans.
pub(super) async fn run<R: Runtime>(
    up: &Up,
    runtime: &R,
    sandbox: &SandboxSpec,
    history: Option<&History>,
) -> Result<(), Failure> {
    let mut stats = runtime.stats(sandbox).await?;
    stats.history = history.map(History::samples).unwrap_or_default();
    let result = v1::TaskResult { stats: Some(stats), ..v1::TaskResult::default() };
    let (started, exited) = (v1::ExecStarted::default(), v1::ExecExited::default());
    for output in [Output::Started(started), Output::Result(result), Output::Exited(exited)] {
        if up.send(output).await.is_err() {
            break;
        }
    }
    Ok(())
}
