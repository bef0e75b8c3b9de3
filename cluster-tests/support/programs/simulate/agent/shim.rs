//! The shim of one sandbox, and its job. The product's [`Watch`] decides when the workload is signalled.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::OptionFuture;
use nix::sys::signal::Signal;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_runtimes::runtime::{JobError, describe_exit};
use sandkeeper_agent_shim::{ExitRecord, Instructions, Outcome, SandboxDir, Watch};
use sandkeeper_failpoints::{Mark, mark};
use sandkeeper_proto::v1::{JobResult, JobStatus, JobTask};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::machine::Machine;
use super::script::Script;
use super::writer;

/// What a shim shares with the agent.
pub(super) struct Shim {
    pub(super) spec: Arc<SandboxSpec>,
    pub(super) dir: SandboxDir,
    pub(super) sighup: Notify,
    pub(super) sigterm: Notify,
    pub(super) frozen: watch::Sender<bool>,
    /// Cancelled when the shim has exited or was killed.
    pub(super) gone: CancellationToken,
    exit: OnceLock<ExitRecord>,
    job_started: OnceLock<()>,
}

impl Shim {
    pub(super) fn new(machine: &Machine, spec: Arc<SandboxSpec>, dir: SandboxDir) -> Self {
        Self {
            spec,
            dir,
            sighup: Notify::new(),
            sigterm: Notify::new(),
            frozen: watch::Sender::new(false),
            gone: machine.until_power_cut(),
            exit: OnceLock::new(),
            job_started: OnceLock::new(),
        }
    }

    /// The record that a power cut would leave now.
    pub(super) fn after_power_cut(&self) -> Self {
        let dir = SandboxDir::new(self.dir.path().to_owned());
        let shim =
            Self { exit: self.exit.clone(), ..Self::new(&Machine::default(), Arc::clone(&self.spec), dir) };
        shim.gone.cancel();
        shim
    }

    /// How the sandbox ended, once the shim is gone.
    pub(super) fn ended(&self) -> Ended {
        let reason = "vanished: the shim was killed, or the host was restarted";
        self.exit.get().map_or_else(|| Ended { reason: reason.to_owned(), ..Ended::default() }, describe_exit)
    }

    /// The shim's process. It drops `started` if the lease has already expired.
    pub(super) async fn run(
        &self,
        machine: &Machine,
        lease_file: &Path,
        first: Instructions,
        images: &[PathBuf],
        started: oneshot::Sender<()>,
    ) {
        let (_gone, boot_id) = (self.gone.clone().drop_guard(), machine.boot_id());
        let mut watch = Watch::with_instructions(&self.dir, lease_file, &boot_id, first);
        if watch.is_too_late() {
            mark(Mark::LeaseEnforced);
            tracing::info!("the shim refused to start a sandbox whose lease ran out");
            return;
        }
        let run = machine.begin_run(&self.spec);
        // The agent may be dead.
        let _ = started.send(());
        let outcome = self.attend(&mut watch, machine, images).await;
        machine.end_run(run);
        let exit = self.exit.get_or_init(|| watch.exit_record(outcome, false));
        if exit.lease_over {
            mark(Mark::LeaseEnforced);
            tracing::info!("the shim ended a sandbox whose lease ran out");
        } else if exit.expired {
            mark(Mark::ExpiryEnforced);
            tracing::info!("the shim ended an expired sandbox");
        }
    }

    async fn attend(&self, watch: &mut Watch<'_>, machine: &Machine, images: &[PathBuf]) -> Outcome {
        let command: Vec<String> = self.spec.command.iter().chain(&self.spec.args).cloned().collect();
        let script = Script::parse(&command);
        // Every sandbox with a volume is the campaign's writer.
        let ignores_sigterm = script.ignores_sigterm || !images.is_empty();
        let mut workload = pin!(async {
            if images.is_empty() {
                return self.execute(&script).await;
            }
            writer::write(&machine.kernel, &self.spec, images).await;
            1
        });
        loop {
            let alarm = OptionFuture::from(watch.next_alarm().map(|at| sleep(BootTime::now().until(at))));
            let received = tokio::select! {
                // Linux delivers the pending signal with the lowest number first.
                biased;
                code = &mut workload => return Outcome::Exited(code),
                () = self.sighup.notified() => Signal::SIGHUP,
                Some(()) = alarm => Signal::SIGALRM,
                () = self.sigterm.notified() => Signal::SIGTERM,
            };
            let mut sent = Vec::new();
            watch.handle(received, &mut |signal| sent.push(signal));
            for signal in sent {
                if signal == Signal::SIGKILL || !ignores_sigterm {
                    return Outcome::Signalled(signal as i32);
                }
                self.frozen.send_replace(false);
            }
        }
    }

    /// Runs a command in the sandbox. It cannot exit while that is frozen.
    async fn execute(&self, script: &Script) -> i32 {
        let code = script.run().await;
        // The sender is alive, so this cannot fail.
        let _ = self.frozen.subscribe().wait_for(|frozen| !frozen).await;
        code
    }

    /// Runs the command of a job, and panics if the sandbox has run one before.
    pub(super) async fn run_job(&self, task: &JobTask) -> Result<JobResult, JobError> {
        assert!(self.job_started.set(()).is_ok(), "the job of {} was started twice", self.spec.sandbox_id);
        let (script, began) = (Script::parse(&task.command), Instant::now());
        let limit = task.time_limit.and_then(|limit| Duration::try_from(limit).ok()).unwrap_or_default();
        let (status, exit_code, signal) = tokio::select! {
            biased;
            () = self.gone.cancelled() => return Err("the sandbox ended before the job did".into()),
            code = self.execute(&script) => (JobStatus::Exited, code, None),
            () = sleep(limit) => (JobStatus::TimeLimit, 128 + Signal::SIGKILL as i32, Some(Signal::SIGKILL as i32)),
        };
        let stdout = if status == JobStatus::Exited { script.stdout } else { String::new() };
        Ok(JobResult {
            status: status.into(),
            exit_code: Some(exit_code),
            signal,
            stdout: stdout.into(),
            wall_time: began.elapsed().try_into().ok(),
            ..JobResult::default()
        })
    }
}
