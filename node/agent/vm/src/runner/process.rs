//! Watches the QEMU process, and explains why it has exited.

use std::io::{self, PipeReader};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::text::printable;

/// How much of the serial console and of QEMU's standard error is kept.
const TAIL_BYTES: usize = 16 * 1024;
/// A connection to QEMU breaks a moment before its exit can be seen.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Process {
    pid: Pid,
    children: unix::Signal,
    status: Option<WaitStatus>,
    console: AbortOnDropHandle<String>,
    errors: AbortOnDropHandle<String>,
}

/// Why a VM has ended before its workload.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Crash {
    pub(super) reason: String,
    pub(super) out_of_memory: bool,
    /// QEMU rejected the migration stream.
    pub(super) stream_rejected: bool,
}

impl Process {
    pub(super) fn watch(pid: Pid, console: PipeReader, errors: PipeReader) -> io::Result<Self> {
        let children = unix::signal(SignalKind::child())?;
        Ok(Self { pid, children, status: None, console: tail(console)?, errors: tail(errors)? })
    }

    /// Waits until QEMU has exited. May be cancelled and repeated.
    pub(super) async fn exited(&mut self) {
        while self.status.is_none() {
            match waitpid(self.pid, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::StillAlive) => _ = self.children.recv().await,
                // nix fails on a death by a real-time signal.
                status => self.status = Some(status.unwrap_or(WaitStatus::Exited(self.pid, -1))),
            }
        }
    }

    pub(super) async fn kill(&mut self) {
        if self.status.is_none() {
            let _ = kill(self.pid, Signal::SIGKILL);
            self.exited().await;
        }
    }

    /// Ends QEMU, and explains a failure. `symptom` is what the runner has noticed.
    pub(super) async fn explain(mut self, symptom: &str) -> Crash {
        let _ = timeout(EXIT_TIMEOUT, self.exited()).await;
        let status = self.status;
        self.kill().await;
        explain(
            status,
            &self.console.await.unwrap_or_default(),
            &self.errors.await.unwrap_or_default(),
            symptom,
        )
    }
}

/// Reads a pipe to its end, and returns the last bytes.
fn tail(pipe: PipeReader) -> io::Result<AbortOnDropHandle<String>> {
    let mut pipe = Receiver::from_owned_fd(pipe.into())?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        let mut tail = Vec::new();
        let mut buffer = vec![0; 4096];
        while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
            tail.extend_from_slice(&buffer[..count]);
            tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
        }
        String::from_utf8_lossy(&tail).into_owned()
    })))
}

/// `status` is `None` if QEMU was still running.
fn explain(status: Option<WaitStatus>, console: &str, errors: &str, symptom: &str) -> Crash {
    let mut crash = Crash { reason: String::new(), out_of_memory: false, stream_rejected: false };
    let panic = console.rsplit_once("Kernel panic - not syncing: ");
    let reason = match (status, panic) {
        (Some(WaitStatus::Signaled(_, signal, _)), _) => {
            with_last_lines(format!("QEMU was killed by {signal}"), "its last output", errors)
        }
        (Some(WaitStatus::Exited(_, code)), _) if code != 0 => {
            crash.stream_rejected = errors.contains("load of migration failed");
            with_last_lines(format!("QEMU exited with code {code}"), "its last output", errors)
        }
        (_, Some((before, after))) => {
            let cause = after.lines().next().unwrap_or_default().trim();
            crash.out_of_memory = cause.contains("Out of memory") || cause.contains("deadlocked on memory");
            // The panic's own line begins with a time stamp.
            let before = before.rsplit_once('\n').map_or("", |(lines, _)| lines);
            with_last_lines(format!("the guest's kernel panicked: {cause}"), "console", before)
        }
        (Some(_), None) if errors.contains("terminating on signal") => {
            with_last_lines("QEMU was terminated".to_owned(), "its last output", errors)
        }
        (Some(_), None) => {
            with_last_lines("the guest powered off or rebooted".to_owned(), "console", console)
        }
        (None, None) => with_last_lines(symptom.to_owned(), "console", console),
    };
    Crash { reason: printable(reason), ..crash }
}

fn with_last_lines(reason: String, label: &str, text: &str) -> String {
    let mut lines: Vec<_> =
        text.lines().rev().map(str::trim).filter(|line| !line.is_empty()).take(3).collect();
    lines.reverse();
    if lines.is_empty() { reason } else { format!("{reason} ({label}: {})", lines.join(" | ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_is_explained_by_its_cause() {
        let exited = |code| Some(WaitStatus::Exited(Pid::this(), code));
        let killed = Some(WaitStatus::Signaled(Pid::this(), Signal::SIGKILL, false));
        assert_eq!(explain(killed, "text", "", "broken pipe").reason, "QEMU was killed by SIGKILL");
        assert_eq!(explain(None, "a\x1bb\r\n", "", "timed out").reason, "timed out (console: a b)");
        assert_eq!(explain(exited(0), "", "", "").reason, "the guest powered off or rebooted");
        assert!(explain(exited(1), "", "qemu: load of migration failed: EINVAL\n", "").stream_rejected);
        assert!(explain(None, &"x".repeat(TAIL_BYTES), "", "").reason.len() <= 1000);

        let console =
            "before\r\n[ 1.0] Kernel panic - not syncing: System is deadlocked on memory\r\ntrace\r\n";
        let crash = explain(exited(0), console, "", "");
        assert_eq!(
            crash.reason,
            "the guest's kernel panicked: System is deadlocked on memory (console: before)"
        );
        assert!(crash.out_of_memory && !crash.stream_rejected);
    }
}
