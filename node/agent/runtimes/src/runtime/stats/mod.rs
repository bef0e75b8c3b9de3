//! Measures a sandbox from outside, so that it works on a frozen sandbox and trusts nothing in it.

mod cgroups;
mod counters;
mod disks;
mod footprint;
mod meter;
mod processes;

use std::collections::HashSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::{ShimProcess, ShimSpec, marked_outside};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use sandkeeper_system::unix_time;
use serde::{Deserialize, Serialize};

pub(super) use self::cgroups::Groups;
pub use self::counters::Counters;
pub(super) use self::disks::{SCAN_LIMIT, Scans, directory_bytes, volumes};
pub use self::footprint::Footprint;
pub use self::meter::{Meter, Used};
use super::exec::ExecError;

/// The CPU usage is the average over this time.
const CPU_INTERVAL: Duration = Duration::from_millis(250);

/// The processes that lead to a sandbox's counters.
#[derive(Clone, Serialize, Deserialize)]
pub struct Subject {
    /// A process in the sandbox's control groups.
    pub(super) member: i32,
    /// The shim of a process sandbox, whose groups may be missing.
    pub(super) shim: Option<(Arc<ShimSpec>, ShimProcess)>,
    /// The marked processes, for a reader that cannot see marks.
    pub(super) marked: Option<HashSet<i32>>,
}

impl Subject {
    /// The memory that the sandbox uses, also if no control group counts it.
    pub(crate) async fn memory_bytes(self, sandbox_id: String) -> Option<u64> {
        blocking(move || sample(&sandbox_id, self).ok()?.memory_bytes).await
    }

    /// Kills the sandbox's first process, which ends the sandbox. Unlike a new grace period, this needs no disk space.
    pub fn kill(&self) {
        if self.member > 1 {
            // It may have exited.
            let _ = kill(Pid::from_raw(self.member), Signal::SIGKILL);
        }
    }

    /// Adds what only the agent's own process can find out.
    pub async fn for_shim(self) -> Self {
        blocking(move || Self {
            marked: self.shim.as_ref().and_then(|(spec, _)| marked_outside(spec)),
            ..self
        })
        .await
    }
}

/// The counters at one moment. `None`: unknown.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sample {
    cpu_time: Option<Duration>,
    memory_bytes: Option<u64>,
    peak_memory_bytes: Option<u64>,
    tasks: Option<u64>,
    oom_kills: Option<u64>,
}

/// Samples a sandbox twice, while `disks` is measured.
pub(super) async fn measure(
    sandbox: &SandboxSpec,
    subject: Subject,
    disks: impl Future<Output = Vec<v1::DiskUsage>>,
) -> Result<v1::SandboxStats, ExecError> {
    let take = || {
        let sandbox_id = sandbox.sandbox_id.clone();
        let subject = subject.clone();
        blocking(move || sample(&sandbox_id, subject).map(|sample| (sample, Instant::now())))
    };
    let samples = async {
        let first = take().await?;
        tokio::time::sleep(CPU_INTERVAL).await;
        Ok::<_, io::Error>((first, take().await?))
    };
    let (samples, disks) = tokio::join!(samples, disks);
    // The files of a process disappear when it exits.
    let ((first, began), (last, ended)) = samples.map_err(|_| ExecError::NotRunning)?;
    let used = last.cpu_time.zip(first.cpu_time).map(|(last, first)| last.saturating_sub(first));
    Ok(v1::SandboxStats {
        time: unix_time::now_nanos(),
        cpu_time: last.cpu_time.and_then(|time| time.try_into().ok()),
        cpu_millis: used.map(|used| (used.div_duration_f64(ended - began) * 1_000.0).round() as u64),
        memory_bytes: last.memory_bytes,
        peak_memory_bytes: last.peak_memory_bytes,
        memory_limit_bytes: Some(sandbox.memory_bytes).filter(|limit| *limit > 0),
        tasks: last.tasks,
        oom_kills: last.oom_kills,
        disks,
        history: Vec::new(),
        image: None,
    })
}

/// Reads the control groups, and the processes for what the groups do not count. Blocks.
fn sample(sandbox_id: &str, subject: Subject) -> io::Result<Sample> {
    let counted = Groups::find(subject.member, sandbox_id)?.sample();
    let is_complete = counted.cpu_time.is_some() && counted.memory_bytes.is_some() && counted.tasks.is_some();
    let Some((spec, shim)) = subject.shim.filter(|_| !is_complete) else { return Ok(counted) };
    let summed = processes::sample(&spec, shim, marked_outside(&spec).as_ref())?;
    Ok(Sample {
        cpu_time: counted.cpu_time.or(summed.cpu_time),
        memory_bytes: counted.memory_bytes.or(summed.memory_bytes),
        tasks: counted.tasks.or(summed.tasks),
        ..counted
    })
}
