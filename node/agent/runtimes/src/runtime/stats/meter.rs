//! Measures what a sandbox uses between two moments, such as the start and the end of a job.

use std::fs::File;
use std::io::{self, Seek as _};
use std::time::Duration;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_settings::DEFAULT_CLASS;
use sandkeeper_agent_shim::runner::protocol::Limits;
use sandkeeper_async::blocking;

use super::cgroups::{Groups, TaskLimit};
use super::{Subject, processes};
use crate::runtime::JobError;
use crate::runtime::container::RUNTIME_CLASS;
use crate::runtime::exec::ExecError;

/// A measurement in progress.
pub struct Meter {
    subject: Subject,
    groups: Groups,
    /// The file with the peak since the start. `None`: the kernel cannot reset the peak.
    peak: Option<File>,
    cpu_time: Option<Duration>,
    charged_bytes: u64,
    oom_kills: u64,
    /// The sandbox's own limit on processes, while a lower one applies.
    task_limit: Option<TaskLimit>,
}

/// What a sandbox has used since its [`Meter`] started. `None`: unknown.
#[derive(Clone, Copy, Debug)]
pub struct Used {
    /// User time plus system time.
    pub cpu_time: Option<Duration>,
    /// How far its memory, including page cache, has risen above that at the start.
    pub peak_memory_bytes: Option<u64>,
    /// The kernel has killed one of its processes for lack of memory.
    pub ran_out_of_memory: bool,
}

impl Meter {
    pub async fn start(sandbox_id: &str, subject: Subject) -> Result<Self, ExecError> {
        let sandbox_id = sandbox_id.to_owned();
        blocking(move || {
            // The files of a process disappear when it exits.
            let groups = Groups::find(subject.member, &sandbox_id).map_err(|_| ExecError::NotRunning)?;
            let sample = groups.sample();
            Ok(Self {
                cpu_time: sample.cpu_time.or_else(|| summed_cpu_time(&subject)),
                peak: groups.reset_peak(),
                charged_bytes: groups.charged_bytes().unwrap_or(0),
                oom_kills: sample.oom_kills.unwrap_or(0),
                task_limit: None,
                subject,
                groups,
            })
        })
        .await
    }

    /// Limits the processes of a command that is about to start. Fails if this host cannot enforce a limit.
    pub async fn enforce(&mut self, sandbox: &SandboxSpec, limits: &Limits) -> Result<(), JobError> {
        let lacks = |limit| {
            format!("this agent cannot enforce {limit} without control groups; send the command as a case")
        };
        if limits.cpu_time.is_some() && self.cpu_time.is_none() {
            return Err(lacks("cpu_time_limit").into());
        }
        if limits.processes == 0 {
            return Ok(());
        }
        if let Some(class) = sandbox.labels.get(RUNTIME_CLASS).filter(|class| *class != DEFAULT_CLASS) {
            return Err(format!("process_limit needs the runtime class {DEFAULT_CLASS}, not {class}").into());
        }
        // The supervisor needs one for the command's monitor.
        let groups = self.groups.clone();
        let more = limits.processes + 1;
        self.task_limit =
            Some(blocking(move || groups.limit_tasks(more)).await.ok_or_else(|| lacks("process_limit"))?);
        Ok(())
    }

    /// The CPU time so far.
    pub async fn cpu_time(&self) -> Option<Duration> {
        let groups = self.groups.clone();
        let subject = self.subject.clone();
        blocking(move || groups.cpu_time().or_else(|| summed_cpu_time(&subject)))
            .await?
            .checked_sub(self.cpu_time?)
    }

    /// Ends the measurement.
    pub async fn finish(self) -> Used {
        blocking(move || {
            let sample = self.groups.sample();
            if let Some(limit) = &self.task_limit {
                // Collecting files needs a process. The sandbox may have ended.
                let _ = std::fs::write(&limit.control_file, limit.max_tasks.to_string());
            }
            // A scan misses a process that is reaped during it. That of the command's monitor can spoil only one.
            let summed = || summed_cpu_time(&self.subject).max(summed_cpu_time(&self.subject));
            let cpu_time = sample.cpu_time.or_else(summed).zip(self.cpu_time);
            let peak = self.peak.and_then(read_number).or(sample.peak_memory_bytes);
            Used {
                cpu_time: cpu_time.map(|(now, before)| now.saturating_sub(before)),
                peak_memory_bytes: peak.map(|peak| peak.saturating_sub(self.charged_bytes)),
                ran_out_of_memory: sample.oom_kills > Some(self.oom_kills),
            }
        })
        .await
    }
}

/// The CPU time of a process sandbox according to /proc. Blocks.
fn summed_cpu_time(subject: &Subject) -> Option<Duration> {
    let (spec, shim) = subject.shim.as_ref()?;
    processes::sample(spec, *shim, subject.marked.as_ref()).ok()?.cpu_time
}

fn read_number(mut file: File) -> Option<u64> {
    file.rewind().ok()?;
    io::read_to_string(file).ok()?.trim().parse().ok()
}
