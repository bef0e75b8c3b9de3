//! Falls back to CPython if a package's judge uses PyPy, and the image lacks it.

use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::warning;
use sandkeeper_client::v1::{self, CaseStatus};

use super::jobs;
use super::plan::{DEFAULT_MEMORY, Plan};

pub async fn choose(context: &Context, plan: &mut Plan) -> Result<(), CliError> {
    let Some(probe) = plan.pypy_probe.take() else { return Ok(()) };
    let task = v1::JobTask {
        command: probe.command,
        files: probe.files,
        cases: vec![v1::JobCase::default()],
        ..Default::default()
    };
    let job = jobs::run_tool(context, plan, task, DEFAULT_MEMORY).await?;
    let runs = job.result.unwrap_or_default().cases;
    if runs.first().is_some_and(|run| run.status() == CaseStatus::Accepted) {
        return Ok(());
    }
    warning(
        "the package's judge runs Python with PyPy, which does not run in this image. CPython is used, so time limits and \
         their verdicts may differ. `sandkeeper template install judge` adds PyPy.",
    );
    for entry in &mut plan.entries {
        if let Some(program) = entry.with_cpython.take() {
            entry.program = Ok(program);
            entry.lacks_pypy = true;
        }
    }
    Ok(())
}
