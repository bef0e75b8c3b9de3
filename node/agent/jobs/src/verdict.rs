//! A job's limits, and the verdict that follows from them. This module does no I/O.

use std::time::Duration;

use nix::sys::signal::Signal;
use sandkeeper_agent_shim::Outcome;
use sandkeeper_agent_shim::runner::protocol::Limits;
use sandkeeper_proto::v1::{self, CaseStatus, JobStatus};

use sandkeeper_agent_runtimes::runtime::oci::Measured;

/// The stack of a program on Linux. A small memory limit does not lower it.
pub(super) const USUAL_STACK: u64 = 8 << 20;

pub(super) fn time(limit: Option<prost_types::Duration>) -> Option<Duration> {
    limit?.try_into().ok()
}

/// The limits of the command. A `memory` of 0 means none, and then the stack is 0 too unless the job sets it.
pub(super) fn limits(task: &v1::JobTask, memory: u64) -> Limits {
    let set = |bytes: u64| Some(bytes).filter(|bytes| *bytes > 0);
    Limits {
        wall_time: time(task.time_limit).unwrap_or_default(),
        cpu_time: time(task.cpu_time_limit),
        memory,
        stack: set(task.stack_limit).or(set(memory).map(|bytes| bytes.max(USUAL_STACK))).unwrap_or(0),
        processes: task.process_limit.into(),
        file_size: set(task.file_size_limit),
        output: set(task.max_output),
        unlimited_stderr: task.unlimited_stderr,
    }
}

/// The result of a run, without its output.
pub(super) fn of_run(run: &Measured, limits: &Limits) -> v1::CaseResult {
    let (exit_code, signal) = match run.outcome {
        Outcome::Exited(code) => (Some(code), None),
        Outcome::Signalled(signal) => (Some(128 + signal), Some(signal)),
        Outcome::Failed(_) => (None, None),
    };
    let (status, message) = if run.used.ran_out_of_memory && limits.memory > 0 {
        (CaseStatus::MemoryLimit, format!("out of memory (limit {} MiB)", limits.memory >> 20))
    } else if let Some(limit) = limits.output.filter(|limit| run.output_bytes > *limit) {
        (CaseStatus::OutputLimit, format!("the output exceeds {limit} bytes"))
    } else if let Some(limit) = limits.cpu_time.filter(|limit| run.used.cpu_time > Some(*limit)) {
        (CaseStatus::TimeLimit, format!("the CPU time exceeds {limit:?}"))
    } else if run.wall_time > limits.wall_time + run.lost_time {
        (CaseStatus::TimeLimit, format!("the wall-clock time exceeds {:?}", limits.wall_time))
    } else if let Some(limit) = limits.file_size.filter(|_| exit_code == Some(128 + Signal::SIGXFSZ as i32)) {
        // A shell exits with this code too if its child is killed.
        (CaseStatus::OutputLimit, format!("a file exceeds {limit} bytes"))
    } else {
        match &run.outcome {
            Outcome::Exited(0) => (CaseStatus::Accepted, String::new()),
            Outcome::Exited(code) => (CaseStatus::RuntimeError, format!("exited with code {code}")),
            Outcome::Signalled(number) => {
                let name = Signal::try_from(*number)
                    .map_or_else(|_| format!("signal {number}"), |name| name.to_string());
                (CaseStatus::RuntimeError, format!("killed by {name}"))
            }
            Outcome::Failed(reason) => (CaseStatus::RuntimeError, reason.clone()),
        }
    };
    v1::CaseResult {
        status: status.into(),
        exit_code,
        signal,
        wall_time: run.wall_time.try_into().ok(),
        cpu_time: run.used.cpu_time.and_then(|time| time.try_into().ok()),
        peak_memory_bytes: run.used.peak_memory_bytes,
        message,
        ..v1::CaseResult::default()
    }
}

/// The result of a job without cases.
pub(super) fn of_only_run(run: v1::CaseResult) -> v1::JobResult {
    let status = match run.status() {
        CaseStatus::TimeLimit => JobStatus::TimeLimit,
        CaseStatus::MemoryLimit => JobStatus::MemoryLimit,
        CaseStatus::OutputLimit => JobStatus::OutputLimit,
        _ if run.exit_code.is_none() => JobStatus::Failed,
        _ => JobStatus::Exited,
    };
    v1::JobResult {
        status: status.into(),
        exit_code: run.exit_code,
        signal: run.signal,
        stdout: run.stdout,
        stderr: run.stderr,
        stdout_truncated: run.stdout_truncated,
        stderr_truncated: run.stderr_truncated,
        wall_time: run.wall_time,
        cpu_time: run.cpu_time,
        peak_memory_bytes: run.peak_memory_bytes,
        error: if status == JobStatus::Failed { run.message } else { String::new() },
        files: run.files,
        ..v1::JobResult::default()
    }
}

/// Gives a job the highest measurements of its cases.
pub(super) fn add_peaks(result: &mut v1::JobResult) {
    let cases = || result.cases.iter();
    result.wall_time = cases().map(|case| case.wall_time).max_by_key(|wire| time(*wire)).flatten();
    result.cpu_time = cases().map(|case| case.cpu_time).max_by_key(|wire| time(*wire)).flatten();
    result.peak_memory_bytes = cases().filter_map(|case| case.peak_memory_bytes).max();
}
