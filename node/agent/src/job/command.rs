//! Writes a job's files and runs its command through the sandbox's supervisor.
//!
//! Only the output and the exit code come from the supervisor. The agent measures everything else.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, JobStatus};
use tokio::time::{Instant, timeout, timeout_at};

use crate::runtime::supervisor::{self, Channel, Inputs};
use crate::runtime::{Runtime, needs_supervisor};
use crate::spec::SandboxSpec;

/// How long the supervisor may take to write all files.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long after the time limit the supervisor may take to deliver the last output and the exit code.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most input in one message.
const CHUNK_BYTES: usize = 64 * 1024;

/// Writes the job's files. Afterwards the supervisor is running, so that its start does not count towards the limits.
pub(super) async fn prepare<R: Runtime>(
    runtime: &R,
    sandbox_id: &str,
    job: &v1::JobTask,
) -> Result<(), String> {
    let operate = |task: Task, input: Bytes| async move {
        let started = start(connect(runtime, sandbox_id).await?, task).await?;
        exchange(started, &input, |_| {}).await
    };
    let write_all = async {
        if job.files.is_empty() {
            operate(Task::ListProcesses(v1::ListProcessesTask {}), Bytes::new()).await?;
        }
        for file in &job.files {
            let mode = file.executable.then_some(0o755);
            let operation =
                Some(Operation::Write(v1::WriteOperation { mode, parents: true, ..Default::default() }));
            let write = v1::FileOperation {
                path: file.path.clone(),
                user: job.user.clone(),
                operation,
                privileged: false,
            };
            operate(Task::File(write), file.content.clone()).await?;
        }
        Ok(())
    };
    let too_slow = |_| format!("the job's files were not written within {} s", PREPARE_TIMEOUT.as_secs());
    timeout(PREPARE_TIMEOUT, write_all).await.map_err(too_slow)?
}

/// Runs the command. Returns the result, and whether the command may still be running. After an error, the command was
/// not started.
pub(super) async fn run<R: Runtime>(
    runtime: &R,
    sandbox: &SandboxSpec,
    job: &v1::JobTask,
) -> Result<(v1::JobResult, bool), String> {
    let time_limit = job.time_limit.and_then(|limit| Duration::try_from(limit).ok());
    let time_limit = time_limit.ok_or("the job has no time limit")?;
    let command = v1::ExecCommand {
        command: job.command.clone(),
        stdin: !job.stdin.is_empty(),
        user: job.user.clone(),
        ..v1::ExecCommand::default()
    };
    // The supervisor's timeout begins after the agent's clock, so a command that it kills is always over the limit.
    let task = v1::StartTask { command: Some(command), timeout: job.time_limit, ..v1::StartTask::default() };
    let mut stdout = Capture::new(job.output_limit);
    let mut stderr = Capture::new(job.output_limit);

    let channel = connect(runtime, &sandbox.sandbox_id).await?;
    let meter = runtime.meter(sandbox).await.map_err(|error| error.to_string())?;
    let began = Instant::now();
    let running = async {
        let started = start(channel, Task::Start(task)).await;
        let started = started.map_err(|reason| format!("cannot start the command: {reason}"))?;
        let exited = exchange(started, &job.stdin, |output| match output {
            Output::Stdout(data) => stdout.push(&data),
            Output::Stderr(data) => stderr.push(&data),
            _ => {}
        });
        let exited = exited.await?;
        // The exit that stands for a closed connection has no times.
        let is_reported = exited.usage.is_some_and(|usage| usage.wall_time.is_some());
        let lost = "the sandbox or its supervisor ended before the command did";
        is_reported.then_some(exited.exit_code).ok_or_else(|| lost.to_owned())
    };
    let exit = timeout_at(began + time_limit + REPORT_TIMEOUT, running).await.ok();
    let wall_time = began.elapsed();
    let used = meter.finish().await;

    let (status, error) = match &exit {
        _ if used.ran_out_of_memory && sandbox.memory_bytes > 0 => (JobStatus::MemoryLimit, String::new()),
        Some(Ok(_)) if wall_time <= time_limit => (JobStatus::Exited, String::new()),
        Some(Err(error)) if wall_time <= time_limit => (JobStatus::Failed, error.clone()),
        _ => (JobStatus::TimeLimit, String::new()),
    };
    let exit_code = exit.and_then(Result::ok);
    let result = v1::JobResult {
        status: status.into(),
        exit_code,
        stdout: stdout.kept.into(),
        stderr: stderr.kept.into(),
        stdout_truncated: stdout.is_truncated,
        stderr_truncated: stderr.is_truncated,
        wall_time: wall_time.try_into().ok(),
        cpu_time: used.cpu_time.and_then(|time| time.try_into().ok()),
        peak_memory_bytes: used.peak_memory_bytes,
        error,
    };
    Ok((result, exit_code.is_none()))
}

async fn connect<R: Runtime>(runtime: &R, sandbox_id: &str) -> Result<Channel, String> {
    let channel = runtime.connect(sandbox_id).await.and_then(|channel| channel.ok_or_else(needs_supervisor));
    channel.map_err(|error| error.to_string())
}

async fn start(channel: Channel, task: Task) -> Result<supervisor::Task, String> {
    channel.start(&v1::ExecTask::from(task)).await.map_err(|failure| failure.reason)
}

/// Sends `input` to a task while it passes the task's messages to `receive`, until the task exits.
async fn exchange(
    task: supervisor::Task,
    input: &Bytes,
    mut receive: impl FnMut(Output),
) -> Result<v1::ExecExited, String> {
    let supervisor::Task { mut inputs, mut outputs, .. } = task;
    let read = async {
        loop {
            match outputs.next().await.map_err(|failure| failure.reason)? {
                Output::Exited(exited) => return Ok(exited),
                output => receive(output),
            }
        }
    };
    tokio::select! {
        exited = read => exited,
        never = feed(&mut inputs, input) => match never {},
    }
}

async fn feed(inputs: &mut Inputs, data: &Bytes) -> Infallible {
    for start in (0..data.len()).step_by(CHUNK_BYTES) {
        let chunk = data.slice(start..data.len().min(start + CHUNK_BYTES));
        // An error means that the task has ended, which its output reports.
        let _ = inputs.send(&v1::ExecInput { input: Some(Input::Stdin(chunk)) }).await;
    }
    let _ = inputs.send(&v1::ExecInput { input: Some(Input::EndOfStdin(v1::EndOfInput {})) }).await;
    std::future::pending().await
}

/// The beginning of a stream.
struct Capture {
    kept: Vec<u8>,
    limit: usize,
    is_truncated: bool,
}

impl Capture {
    fn new(limit: u32) -> Self {
        Self { kept: Vec::new(), limit: limit as usize, is_truncated: false }
    }

    fn push(&mut self, data: &[u8]) {
        let room = self.limit - self.kept.len();
        self.kept.extend_from_slice(&data[..data.len().min(room)]);
        self.is_truncated |= data.len() > room;
    }
}
