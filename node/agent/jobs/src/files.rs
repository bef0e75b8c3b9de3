//! Writes and collects the files of a job without cases, through the sandbox's supervisor. Both can be repeated.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::empty;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::supervisor::Channel;
use sandkeeper_agent_runtimes::runtime::{JobError, Runtime, needs_supervisor};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::exchange::{Parts, exchange, failure};
use super::inputs::{Inputs, content_of, stdin_of};
use super::outputs::{Budget, Capture};

/// How long the supervisor may take to write all files, or to read them.
const FILES_TIMEOUT: Duration = Duration::from_secs(60);
/// The working directory is the first of these in which the user can write the job's files. The first is the sandbox's.
const WORKING_DIRS: [&str; 3] = ["", "~", "/tmp"];
/// Standard input is a file in the first of these that takes it, and otherwise a pipe.
const STDIN_DIRS: [&str; 2] = ["/tmp", "/dev/shm"];

/// The files of one job.
pub(super) struct Files<'a> {
    pub(super) runtime: &'a dyn Runtime,
    pub(super) sandbox: &'a SandboxSpec,
    pub(super) job: &'a v1::JobTask,
    pub(super) working_dir: String,
}

impl Files<'_> {
    /// Returns the file with standard input, if there is one. Afterwards the supervisor is running, so that its start
    /// does not count towards the limits.
    pub(super) async fn write(&mut self, inputs: &Arc<Inputs>) -> Result<Option<String>, JobError> {
        let too_slow = |_| format!("the job's files were not written within {} s", FILES_TIMEOUT.as_secs());
        timeout(FILES_TIMEOUT, self.write_all(inputs))
            .await
            .map_err(too_slow)?
            .map_err(|failure| failure.reason.into())
    }

    /// The files that do not arrive in time count as missing.
    pub(super) async fn collect(&self, result: &mut v1::JobResult) {
        let budget = Budget {
            bytes: Budget::default().bytes.saturating_sub(result.stdout.len() + result.stderr.len()),
        };
        let _ = timeout(FILES_TIMEOUT, self.read_all(&mut result.files, budget)).await;
    }

    async fn write_all(&mut self, inputs: &Arc<Inputs>) -> Result<Option<String>, TunnelFailure> {
        let job = self.job;
        let stdin = stdin_of(self.job);
        let probe =
            self.connect().await?.start(&Task::ListProcesses(v1::ListProcessesTask {}).into()).await?;
        let is_current = probe.started.applies_job_setup;
        exchange(probe, Box::pin(empty()), &CancellationToken::new(), |_| {}).await?;
        if !is_current && (job.stack_limit > 0 || job.file_size_limit > 0 || job.pin_cpu) {
            return Err(failure(
                "its warm instance is older than the agent, and cannot set these limits; submit it again",
            ));
        }
        let may_move = !self.sandbox.image.is_empty() && self.sandbox.working_dir.is_empty();
        let mut written = self.write_files(inputs).await;
        for dir in &WORKING_DIRS[1..] {
            if may_move
                && written
                    .as_ref()
                    .is_err_and(|failure| failure.kind() == TunnelFailureKind::PermissionDenied)
            {
                (*dir).clone_into(&mut self.working_dir);
                written = self.write_files(inputs).await.or(written);
            }
        }
        written?;
        // A process sandbox shares those with its host, where a job that never starts would leave the file.
        let own = self.sandbox.image.is_empty().then_some(".");
        for dir in own.into_iter().chain(STDIN_DIRS) {
            if is_current && stdin != v1::JobData::default() {
                let path = format!("{dir}/.stdin-{}", Uuid::new_v4());
                let write = Operation::Write(v1::WriteOperation { mode: Some(0o400), ..Default::default() });
                if self.operate(&path, write, inputs.stream(&stdin), |_| {}).await.is_ok() {
                    return Ok(Some(path));
                }
            }
        }
        Ok(None)
    }

    async fn write_files(&self, inputs: &Arc<Inputs>) -> Result<(), TunnelFailure> {
        for file in &self.job.files {
            let write = v1::WriteOperation {
                mode: file.executable.then_some(0o755),
                parents: true,
                ..Default::default()
            };
            self.operate(&file.path, Operation::Write(write), inputs.stream(&content_of(file)), |_| {})
                .await?;
        }
        Ok(())
    }

    async fn read_all(&self, files: &mut Vec<v1::CollectedFile>, mut budget: Budget) {
        for path in &self.job.collect {
            let mut content = Capture::new(budget.bytes, None);
            let read =
                Operation::Read(v1::ReadOperation { offset: 0, length: Some(budget.bytes as u64 + 1) });
            let keep = |output| {
                if let Output::Stdout(data) = output {
                    content.push(&data);
                }
            };
            if self.operate(path, read, Box::pin(empty()), keep).await.is_ok() {
                files.extend(budget.keep_file(path.clone(), content));
            }
        }
    }

    pub(super) async fn connect(&self) -> Result<Channel, TunnelFailure> {
        let channel = self.runtime.connect(&self.sandbox.sandbox_id).await;
        channel
            .and_then(|channel| channel.ok_or_else(needs_supervisor))
            .map_err(|error| failure(&error.to_string()))
    }

    async fn operate(
        &self,
        path: &str,
        operation: Operation,
        input: Parts,
        receive: impl FnMut(Output),
    ) -> Result<(), TunnelFailure> {
        let base = if path.starts_with("~/") { "" } else { &self.working_dir };
        let path = Path::new(base).join(path).to_string_lossy().into_owned();
        let task = v1::FileOperation {
            path,
            user: self.job.user.clone(),
            operation: Some(operation),
            privileged: false,
        };
        let started = self.connect().await?.start(&Task::File(task).into()).await?;
        exchange(started, input, &CancellationToken::new(), receive).await.map(drop)
    }
}
