//! Runs a submission together with its interactor, and decides whose failure counts. Everything here blocks.

use std::io::{self, PipeReader, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};
use sandkeeper_agent_runtimes::runtime::oci::{Clock, Delay};
use sandkeeper_proto::v1::CaseStatus;
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

use super::jury::{Jury, Ruling};
use super::program::{Finished, Program, Streams, pipe};

/// How long an interactor may take to exit after a submission has crashed. Many crash when they read that they have lost.
const GRACE: Duration = Duration::from_millis(500);
/// This much unread output means that a submission floods its interactor: half of a default pipe.
const FLOOD_BYTES: u64 = 32 << 10;
/// The largest pipe that needs no privilege. Node.js loses what a pipe has not taken when the program exits.
const PIPE_BYTES: i32 = 1 << 20;

/// One run of a submission, and what its interactor has decided.
pub(super) struct Interaction {
    pub(super) submitted: Finished,
    /// `None`: the submission's own status counts.
    pub(super) ruling: Option<Ruling>,
}

/// The interactor's verdict counts, unless the submission fails before the interactor rejects it. For `works`, see
/// [`Jury::ruling`].
pub(super) fn interact(
    submission: &Program<'_>,
    interactor: &Jury<'_>,
    jury: &[Option<BorrowedFd<'_>>],
    spool: Option<&NamedTempFile>,
    works: impl FnOnce() -> io::Result<bool>,
) -> io::Result<Interaction> {
    let stop = &CancellationToken::new();
    let max_output = submission.run.limits.output.unwrap_or(u64::MAX);
    let status = |finished: &io::Result<Finished>| finished.as_ref().ok().map(|run| run.result.status());
    let (from_interactor, to_submission) = pipe()?;
    let (from_submission, to_interactor) = pipe()?;
    let (ending, ended) = channel::<()>();
    for pipe in [&from_interactor, &from_submission] {
        let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
    }
    // The interactor sees the end of its input only when this is dropped, so it cannot reject a crash as a wrong answer.
    let held = to_interactor.try_clone()?;
    let of_submission = &Delay::default();
    let of_interactor = &Delay::default();
    let judge = move || {
        let judged = interactor.program.run(Streams {
            stdin: from_submission.as_fd(),
            stdout: Some(to_submission),
            jury,
            spool,
            clock: Clock::with_peer(of_interactor, of_submission),
            stop: Some(stop),
        });
        if !judged.as_ref().is_ok_and(|run| interactor.is_satisfied(&run.result)) {
            stop.cancel();
        }
        drop(ending);
        let unread = drain(from_submission, max_output.saturating_add(1));
        stop.cancel();
        io::Result::Ok((judged?, unread?))
    };
    std::thread::scope(|scope| {
        let judging = std::thread::Builder::new().spawn_scoped(scope, judge)?;
        let submitted = submission.run(Streams {
            stdout: Some(to_interactor),
            clock: Clock::with_peer(of_submission, of_interactor),
            stop: Some(stop),
            ..Streams::reading(from_interactor.as_fd())
        });
        if status(&submitted) == Some(CaseStatus::RuntimeError) {
            let crashed = Instant::now();
            let before = of_interactor.get().unwrap_or_default();
            let has_time =
                || of_interactor.get().is_none_or(|delay| crashed.elapsed() + before < GRACE + delay);
            while ended.recv_timeout(GRACE / 5) == Err(RecvTimeoutError::Timeout) && has_time() {}
        }
        let failed_first = status(&submitted) != Some(CaseStatus::Accepted) && !stop.is_cancelled();
        if failed_first {
            stop.cancel();
        }
        drop(held);
        drain(from_interactor, u64::MAX)?;
        let (judged, unread) =
            judging.join().map_err(|_| io::Error::other("the interactor's thread panicked"))??;
        let submitted = submitted?;
        let ruling = if unread > max_output
            || (unread >= FLOOD_BYTES && judged.result.status() == CaseStatus::MemoryLimit)
        {
            Some(Ruling::new(CaseStatus::OutputLimit, "the output floods the interactor".to_owned()))
        } else {
            (!failed_first).then(|| interactor.ruling(judged, &[], works)).transpose()?
        };
        Ok(Interaction { submitted, ruling })
    })
}

/// Discards what is written to a program that has exited, which spares the writer a SIGPIPE. Its time limit ends this.
fn drain(pipe: PipeReader, most: u64) -> io::Result<u64> {
    rustix::io::ioctl_fionbio(&pipe, false)?;
    io::copy(&mut pipe.take(most), &mut io::sink())
}
