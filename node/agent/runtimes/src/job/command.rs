//! Runs a job without cases through the sandbox's supervisor.
//!
//! Only the output, the files and the exit code come from the supervisor. The agent measures everything else.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use nix::sys::signal::Signal;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::shim::Outcome;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::inputs::{Inputs, content_of, stdin_of};
use super::outputs::{Budget, Capture};
use super::verdict;
use crate::runtime::oci::Measured;
use crate::runtime::supervisor::{self, Channel};
use crate::runtime::{Runtime, needs_supervisor};

/// How long the supervisor may take to write all files, or to read them.
const FILES_TIMEOUT: Duration = Duration::from_secs(60);
/// How long after a limit the supervisor may take to deliver the last output and the exit code.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the CPU time is compared with its limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The most input in one message.
const CHUNK_BYTES: u64 = 64 * 1024;
/// The working directory is the first of these in which the user can write the job's files. The first is the sandbox's.
const WORKING_DIRS: [&str; 3] = ["", "~", "/tmp"];
/// Standard input is a file in the first of these that takes it, and otherwise a pipe.
const STDIN_DIRS: [&str; 2] = ["/tmp", "/dev/shm"];

/// A job whose files are in its sandbox.
pub(super) struct Command<'a, R> {
    runtime: &'a R,
    sandbox: &'a SandboxSpec,
    job: &'a v1::JobTask,
    inputs: Arc<Inputs>,
    working_dir: &'static str,
    stdin_path: Option<String>,
}

impl<'a, R: Runtime> Command<'a, R> {
    /// Afterwards the supervisor is running, so that its start does not count towards the limits.
    pub(super) async fn prepare(
        runtime: &'a R,
        sandbox: &'a SandboxSpec,
        job: &'a v1::JobTask,
        inputs: Inputs,
    ) -> Result<Self, String> {
        let mut command =
            Self { runtime, sandbox, job, inputs: Arc::new(inputs), working_dir: "", stdin_path: None };
        let too_slow = |_| format!("the job's files were not written within {} s", FILES_TIMEOUT.as_secs());
        timeout(FILES_TIMEOUT, command.write_all())
            .await
            .map_err(too_slow)?
            .map_err(|failure| failure.reason)?;
        Ok(command)
    }

    async fn write_all(&mut self) -> Result<(), TunnelFailure> {
        let (job, stdin) = (self.job, stdin_of(self.job));
        let probe =
            self.connect().await?.start(&Task::ListProcesses(v1::ListProcessesTask {}).into()).await?;
        let is_current = probe.started.applies_job_setup;
        self.exchange(probe, &v1::JobData::default(), &CancellationToken::new(), |_| {}).await?;
        if !is_current && (job.stack_limit > 0 || job.file_size_limit > 0 || job.pin_cpu) {
            return Err(failure(
                "its warm instance is older than the agent, and cannot set these limits; submit it again",
            ));
        }
        let may_move = !self.sandbox.image.is_empty() && self.sandbox.working_dir.is_empty();
        let mut written = self.write_files().await;
        for dir in &WORKING_DIRS[1..] {
            if may_move
                && written
                    .as_ref()
                    .is_err_and(|failure| failure.kind() == TunnelFailureKind::PermissionDenied)
            {
                self.working_dir = dir;
                written = self.write_files().await.or(written);
            }
        }
        written?;
        // A process sandbox shares those with its host, where a job that never starts would leave the file.
        let own = self.sandbox.image.is_empty().then_some(".");
        for dir in own.into_iter().chain(STDIN_DIRS) {
            if is_current && self.stdin_path.is_none() && stdin != v1::JobData::default() {
                let path = format!("{dir}/.stdin-{}", Uuid::new_v4());
                let write = Operation::Write(v1::WriteOperation { mode: Some(0o400), ..Default::default() });
                self.stdin_path = self.operate(&path, write, &stdin, |_| {}).await.is_ok().then_some(path);
            }
        }
        Ok(())
    }

    async fn write_files(&self) -> Result<(), TunnelFailure> {
        for file in &self.job.files {
            let write = v1::WriteOperation {
                mode: file.executable.then_some(0o755),
                parents: true,
                ..Default::default()
            };
            self.operate(&file.path, Operation::Write(write), &content_of(file), |_| {}).await?;
        }
        Ok(())
    }

    /// After an error, the command was not started.
    pub(super) async fn run(&self, cpu: Option<usize>) -> Result<v1::JobResult, String> {
        let (job, limits) = (self.job, verdict::limits(self.job, self.sandbox.memory_bytes));
        let piped = if self.stdin_path.is_some() { v1::JobData::default() } else { stdin_of(job) };
        let command = v1::ExecCommand {
            command: job.command.clone(),
            stdin: piped != v1::JobData::default(),
            user: job.user.clone(),
            working_dir: self.working_dir.to_owned(),
            ..v1::ExecCommand::default()
        };
        let job_setup = Some(Box::new(v1::JobSetup {
            stdin_path: self.stdin_path.clone().unwrap_or_default(),
            stack_limit: limits.stack,
            file_size_limit: job.file_size_limit,
            cpu: cpu.map(|cpu| cpu as u32),
        }));
        // The supervisor's timeout begins after the agent's clock, so a command that it kills is always over the limit.
        let task = v1::StartTask {
            command: Some(command),
            timeout: job.time_limit,
            job_setup,
            ..v1::StartTask::default()
        };
        let [mut stdout, mut stderr] = [(); 2].map(|()| Capture::new(job.output_limit as usize, None));
        let (mut output_bytes, exceeded) = (0, CancellationToken::new());

        let channel = self.connect().await.map_err(|failure| failure.reason)?;
        let mut meter = self.runtime.meter(self.sandbox).await.map_err(|error| error.to_string())?;
        meter.enforce(self.sandbox, &limits).await?;
        let began = Instant::now();
        let running = async {
            let started = channel.start(&Task::Start(task).into()).await;
            let started =
                started.map_err(|failure| format!("cannot start the command: {}", failure.reason))?;
            let exited = self.exchange(started, &piped, &exceeded, |output| {
                let (capture, data) = match output {
                    Output::Stdout(data) => (&mut stdout, data),
                    Output::Stderr(data) => (&mut stderr, data),
                    _ => return,
                };
                capture.push(&data);
                output_bytes += data.len() as u64;
                if limits.output.is_some_and(|limit| output_bytes > limit) {
                    exceeded.cancel();
                }
            });
            outcome(&exited.await.map_err(|failure| failure.reason)?)
        };
        let overdue = async {
            let within_cpu_time = async {
                while limits.cpu_time.is_none() || meter.cpu_time().await <= limits.cpu_time {
                    sleep(limits.cpu_time.map_or(limits.wall_time, |_| CHECK_INTERVAL)).await;
                }
                exceeded.cancel();
            };
            // Each way out of this is a limit.
            let _ = timeout(limits.wall_time, exceeded.run_until_cancelled(within_cpu_time)).await;
            sleep(REPORT_TIMEOUT).await;
        };
        let outcome = tokio::select! {
            outcome = running => outcome.unwrap_or_else(Outcome::Failed),
            () = overdue => Outcome::Failed("the command did not exit after it was killed".to_owned()),
        };
        let measured =
            Measured { outcome, wall_time: began.elapsed(), used: meter.finish().await, output_bytes };
        let mut run = verdict::of_run(&measured, &limits);
        (run.stdout, run.stdout_truncated) = stdout.finish();
        (run.stderr, run.stderr_truncated) = stderr.finish();
        let mut budget = Budget::default();
        budget.keep_streams(&mut run);
        if run.exit_code.is_some() {
            // The files that have not arrived by then count as missing.
            let _ = timeout(FILES_TIMEOUT, self.collect(&mut run.files, budget)).await;
        }
        Ok(verdict::of_only_run(run))
    }

    async fn collect(&self, files: &mut Vec<v1::CollectedFile>, mut budget: Budget) {
        for path in &self.job.collect {
            let mut content = Capture::new(budget.0, None);
            let read = Operation::Read(v1::ReadOperation { offset: 0, length: Some(budget.0 as u64 + 1) });
            let keep = |output| {
                if let Output::Stdout(data) = output {
                    content.push(&data);
                }
            };
            if self.operate(path, read, &v1::JobData::default(), keep).await.is_ok() {
                files.extend(budget.keep_file(path.clone(), content));
            }
        }
    }

    async fn connect(&self) -> Result<Channel, TunnelFailure> {
        let channel = self.runtime.connect(&self.sandbox.sandbox_id).await;
        channel
            .and_then(|channel| channel.ok_or_else(needs_supervisor))
            .map_err(|error| failure(&error.to_string()))
    }

    async fn operate(
        &self,
        path: &str,
        operation: Operation,
        input: &v1::JobData,
        receive: impl FnMut(Output),
    ) -> Result<(), TunnelFailure> {
        let base = if path.starts_with("~/") { "" } else { self.working_dir };
        let path = Path::new(base).join(path).to_string_lossy().into_owned();
        let task = v1::FileOperation {
            path,
            user: self.job.user.clone(),
            operation: Some(operation),
            privileged: false,
        };
        let started = self.connect().await?.start(&Task::File(task).into()).await?;
        self.exchange(started, input, &CancellationToken::new(), receive).await.map(drop)
    }

    /// Sends `input` to a task while it passes the task's messages to `receive`, until the task exits.
    async fn exchange(
        &self,
        task: supervisor::Task,
        input: &v1::JobData,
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
            let (mut parts, message) =
                (self.inputs.stream(input, CHUNK_BYTES), |input| v1::ExecInput { input: Some(input) });
            // An error in sending means that the task has ended, which its output reports.
            while let Some(part) = parts.try_next().await? {
                let _ = inputs.send(&message(Input::Stdin(part))).await;
            }
            let _ = inputs.send(&message(Input::EndOfStdin(v1::EndOfInput {}))).await;
            kill.cancelled().await;
            let _ = inputs.send(&message(Input::Signal(Signal::SIGKILL as i32))).await;
            std::future::pending::<std::io::Result<Infallible>>().await
        };
        tokio::select! {
            exited = read => exited,
            Err(error) = feed => Err(failure(&format!("cannot read the job's input: {error}"))),
        }
    }
}

fn outcome(exited: &v1::ExecExited) -> Result<Outcome, String> {
    // The exit that stands for a closed connection has no times.
    let usage = exited.usage.as_ref().filter(|usage| usage.wall_time.is_some());
    let signal = usage.ok_or("the sandbox or its supervisor ended before the command did")?.signal;
    Ok(if (1..128).contains(&signal) {
        Outcome::Signalled(signal)
    } else {
        Outcome::Exited(exited.exit_code)
    })
}

fn failure(reason: &str) -> TunnelFailure {
    TunnelFailure { reason: reason.to_owned(), ..TunnelFailure::default() }
}
