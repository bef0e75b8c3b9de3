//! Runs a job without cases through the sandbox's supervisor.
//!
//! Only the output, the files and the exit code come from the supervisor. The shim measures everything else.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::oci::Measured;
use sandkeeper_agent_runtimes::runtime::supervisor::{Channel, Checks};
use sandkeeper_agent_runtimes::runtime::{JobError, Meter, Subject};
use sandkeeper_agent_shim::Outcome;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::exchange::exchange;
use super::inputs::{Inputs, stdin_of};
use super::outputs::{Budget, Capture, set_streams};
use super::verdict;

/// How long after a limit the supervisor may take to deliver the last output and the exit code.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the CPU time is compared with its limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A job whose files are in its sandbox.
#[expect(clippy::unsafe_derive_deserialize, reason = "only tokio::select has unsafe code")]
#[derive(Serialize, Deserialize)]
pub(super) struct Command {
    pub(super) checks: Checks,
    pub(super) subject: Subject,
    pub(super) working_dir: String,
    pub(super) stdin_path: Option<String>,
}

impl Command {
    /// `files` are the connection to the supervisor. After an error, the command was not started.
    pub(super) async fn run(
        self,
        sandbox: &SandboxSpec,
        job: &v1::JobTask,
        inputs: &Arc<Inputs>,
        files: Vec<OwnedFd>,
        cpu: Option<usize>,
    ) -> Result<v1::JobResult, JobError> {
        let limits = verdict::limits(job, sandbox.memory_bytes);
        let piped = if self.stdin_path.is_some() { v1::JobData::default() } else { stdin_of(job) };
        let command = v1::ExecCommand {
            command: job.command.clone(),
            stdin: piped != v1::JobData::default(),
            user: job.user.clone(),
            working_dir: self.working_dir,
            ..v1::ExecCommand::default()
        };
        let job_setup = Some(Box::new(v1::JobSetup {
            stdin_path: self.stdin_path.unwrap_or_default(),
            stack_limit: limits.stack,
            file_size_limit: job.file_size_limit,
            cpu: cpu.map(|cpu| cpu as u32),
        }));
        // The supervisor's timeout begins after this clock, so a command that it kills is always over the limit.
        let task = v1::StartTask {
            command: Some(command),
            timeout: job.time_limit,
            job_setup,
            ..v1::StartTask::default()
        };
        let mut stdout = Capture::new(job.output_limit as usize, None);
        let mut stderr = Capture::new(job.output_limit as usize, None);
        let mut output_bytes = 0;
        let exceeded = CancellationToken::new();

        let channel = Channel::from_parts(self.checks, files).map_err(|error| error.to_string())?;
        let mut meter =
            Meter::start(&sandbox.sandbox_id, self.subject).await.map_err(|error| error.to_string())?;
        meter.enforce(sandbox, &limits).await?;
        let began = Instant::now();
        let running = async {
            let started = channel.start(&Task::Start(task).into()).await;
            let started =
                started.map_err(|failure| format!("cannot start the command: {}", failure.reason))?;
            let exited = exchange(started, inputs.stream(&piped), &exceeded, |output| {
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
        let measured = Measured {
            outcome,
            wall_time: began.elapsed(),
            lost_time: Duration::ZERO,
            used: meter.finish().await,
            output_bytes,
        };
        let mut run = verdict::of_run(&measured, &limits);
        set_streams(&mut run, stdout, stderr);
        Budget::default().keep_streams(&mut run);
        Ok(verdict::of_only_run(run))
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
