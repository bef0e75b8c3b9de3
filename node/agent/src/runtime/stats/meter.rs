//! Measures what a sandbox uses between two moments, such as the start and the end of a job.

use std::fs::File;
use std::io::{self, Seek as _};
use std::time::Duration;

use super::cgroups::Groups;
use super::{Subject, processes};
use crate::blocking::blocking;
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
    pub(in crate::runtime) async fn start(sandbox_id: &str, subject: Subject) -> Result<Self, ExecError> {
        let sandbox_id = sandbox_id.to_owned();
        blocking(move || {
            // The files of a process disappear when it exits.
            let groups = Groups::of(subject.member, &sandbox_id).map_err(|_| ExecError::NotRunning)?;
            let sample = groups.sample();
            Ok(Self {
                cpu_time: sample.cpu_time.or_else(|| summed_cpu_time(&subject)),
                peak: groups.reset_peak(),
                charged_bytes: groups.charged_bytes().unwrap_or(0),
                oom_kills: sample.oom_kills.unwrap_or(0),
                subject,
                groups,
            })
        })
        .await
    }

    /// Ends the measurement.
    pub async fn finish(self) -> Used {
        blocking(move || {
            let sample = self.groups.sample();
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
    processes::sample(spec, *shim).ok()?.cpu_time
}

fn read_number(mut file: File) -> Option<u64> {
    file.rewind().ok()?;
    io::read_to_string(file).ok()?.trim().parse().ok()
}
