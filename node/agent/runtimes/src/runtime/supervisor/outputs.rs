//! The messages of a task, with the deadlines and verdicts that the agent keeps outside the sandbox.

use std::time::Duration;

use bytes::Bytes;
use nix::sys::signal::Signal;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailure, TunnelFailureKind};
use tokio::time::{Instant, timeout, timeout_at};

use super::frames::Frames;
use super::oom::OomKills;
use super::protocol::{Kind, Protocol, failure, violation};
use crate::runtime::exec::ExecError;
use crate::runtime::liveness::Liveness;

/// How long the sandbox's exit may take to become known after its supervisor has closed a connection.
const EXIT_DELAY: Duration = Duration::from_secs(3);
/// How long the agent waits for the supervisor after a process's timeout. The time that the agent waits for a
/// slow caller, or that the sandbox is frozen, does not count.
const OVERTIME: Duration = Duration::from_secs(5);
/// How often the agent checks during that time whether the sandbox is frozen.
const OVERTIME_STEP: Duration = Duration::from_millis(500);
/// How much output may follow a process's timeout. This is more than the sandbox buffers.
const OVERTIME_BYTES: usize = 16 << 20;

/// Receives the messages of a task.
pub struct Outputs {
    frames: Frames,
    protocol: Protocol,
    liveness: Liveness,
    oom_kills: OomKills,
    overtime: Option<Overtime>,
}

/// The remaining time and bytes in which a supervisor must report the exit of a process that has timed out.
struct Overtime {
    begins: Instant,
    time: Duration,
    bytes: usize,
}

impl Outputs {
    pub(super) fn new(frames: Frames, protocol: Protocol, liveness: Liveness, oom_kills: OomKills) -> Self {
        Self { frames, protocol, liveness, oom_kills, overtime: None }
    }

    /// Waits for the first message.
    pub(super) async fn started(&mut self) -> Result<v1::ExecStarted, TunnelFailure> {
        let Some(Output::Started(started)) = self.receive().await? else { return Err(self.closed().await) };
        let begins = self.protocol.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        self.overtime = begins.map(|begins| Overtime { begins, time: OVERTIME, bytes: OVERTIME_BYTES });
        Ok(started)
    }

    /// Returns the next message. The last one is `Exited`, or an error.
    pub async fn next(&mut self) -> Result<Output, TunnelFailure> {
        if let Some(output) = self.receive().await? {
            return Ok(output);
        }
        if matches!(self.protocol.kind, Kind::Detached | Kind::Attach) && self.liveness.is_saved().await {
            let reason =
                "the sandbox was saved; the process continues when it resumes, so attach to it again";
            return Err(failure(TunnelFailureKind::NotRunning, reason));
        }
        // A command does not survive its connection, and no other process survives its sandbox.
        if self.protocol.kind != Kind::Command {
            let closed = self.closed().await;
            if matches!(self.protocol.kind, Kind::Operation | Kind::Socket)
                || closed.kind() != TunnelFailureKind::NotRunning
            {
                return Err(closed);
            }
        }
        let signal = Signal::SIGKILL as i32;
        let usage = Some(v1::ProcessUsage { signal, ..v1::ProcessUsage::default() });
        Ok(Output::Exited(v1::ExecExited { exit_code: 128 + signal, usage }))
    }

    /// `None`: the connection has closed.
    async fn receive(&mut self) -> Result<Option<Output>, TunnelFailure> {
        while let Some(frame) = self.frame().await? {
            if let Some(mut output) = self.protocol.accept(frame)? {
                let is_new = matches!(self.protocol.kind, Kind::Command | Kind::Detached);
                self.oom_kills.confirm(exits(&mut output), is_new).await;
                return Ok(Some(output));
            }
        }
        Ok(None)
    }

    async fn frame(&mut self) -> Result<Option<Bytes>, TunnelFailure> {
        let Some(overtime) = &mut self.overtime else { return self.frames.next().await.map_err(violation) };
        let overdue = || {
            let reason = "the process has reached its timeout, but the sandbox's supervisor has not ended it; \
                          restart the sandbox";
            failure(TunnelFailureKind::Unspecified, reason)
        };
        loop {
            let counted_from = Instant::now().max(overtime.begins);
            let read = timeout_at(counted_from + overtime.time.min(OVERTIME_STEP), self.frames.next()).await;
            let waited = Instant::now().checked_duration_since(counted_from);
            if let Some(waited) = waited
                && !self.liveness.is_frozen().await
            {
                overtime.time = overtime.time.saturating_sub(waited);
            }
            match read {
                Ok(frame) => {
                    let frame = frame.map_err(violation)?;
                    let bytes = frame.as_ref().filter(|_| waited.is_some()).map_or(0, Bytes::len);
                    overtime.bytes = overtime.bytes.checked_sub(bytes).ok_or_else(overdue)?;
                    return Ok(frame);
                }
                Err(_) if overtime.time.is_zero() => return Err(overdue()),
                Err(_) => {}
            }
        }
    }

    /// Why the connection has closed before the end of its task.
    async fn closed(&mut self) -> TunnelFailure {
        match timeout(EXIT_DELAY, self.liveness.until_ended()).await {
            Ok(()) => failure(TunnelFailureKind::NotRunning, ExecError::NotRunning.to_string()),
            Err(_) => failure(
                TunnelFailureKind::Unspecified,
                "the sandbox's supervisor closed the connection; it may have been killed for lack of memory",
            ),
        }
    }
}

/// The exits that a message reports: each exit code with its usage.
fn exits(output: &mut Output) -> Vec<(i32, &mut v1::ProcessUsage)> {
    let processes = match output {
        Output::Exited(v1::ExecExited { exit_code, usage: Some(usage) }) => return vec![(*exit_code, usage)],
        Output::Started(started) => started.process.as_mut_slice(),
        Output::Result(result) => result.processes.as_mut_slice(),
        _ => return Vec::new(),
    };
    processes.iter_mut().filter_map(|process| Some((process.exit_code(), process.usage.as_mut()?))).collect()
}
