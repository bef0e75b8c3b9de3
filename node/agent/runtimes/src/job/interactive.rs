//! Runs a submission together with its interactor, and decides whose failure counts. Everything here blocks.

use std::fs::File;
use std::io::{self, PipeReader, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::mpsc::channel;
use std::time::Duration;

use sandkeeper_proto::v1::CaseStatus;
use tokio_util::sync::CancellationToken;

use super::program::{Finished, Program, Streams, pipe};
use super::verdict;

/// How long an interactor may take to exit after a submission has crashed. Many crash when they are told that they lost.
const GRACE: Duration = Duration::from_millis(500);
/// This much unread output means that a submission floods its interactor: half of a pipe.
const FLOOD_BYTES: u64 = 32 << 10;

/// The interactor's verdict counts, unless the submission fails before the interactor rejects it.
pub(super) fn interact(
    submission: &Program<'_>,
    interactor: &Program<'_>,
    jury: &[Option<BorrowedFd<'_>>],
    spool: Option<&File>,
) -> io::Result<Finished> {
    let (stop, most) = (&CancellationToken::new(), submission.run.limits.output.unwrap_or(u64::MAX));
    let status = |finished: &io::Result<Finished>| finished.as_ref().ok().map(|(run, _)| run.status());
    let ((questions, to_submission), (answers, to_interactor), (ending, ended)) =
        (pipe()?, pipe()?, channel::<()>());
    // The interactor sees the end of its input only when this is dropped, so it cannot reject a crash as a wrong answer.
    let held = to_interactor.try_clone()?;
    let judge = move || {
        let judged = interactor.run(Streams {
            stdin: answers.as_fd(),
            stdout: Some(to_submission),
            jury,
            spool,
            stop: Some(stop),
        });
        if status(&judged) != Some(CaseStatus::Accepted) {
            stop.cancel();
        }
        drop(ending);
        let unread = drain(answers, most.saturating_add(1));
        stop.cancel();
        io::Result::Ok((judged?.0, unread?))
    };
    std::thread::scope(|scope| {
        let judging = std::thread::Builder::new().spawn_scoped(scope, judge)?;
        let submitted = submission.run(Streams {
            stdout: Some(to_interactor),
            stop: Some(stop),
            ..Streams::reading(questions.as_fd())
        });
        if status(&submitted) == Some(CaseStatus::RuntimeError) {
            let _ = ended.recv_timeout(GRACE);
        }
        let failed_first = status(&submitted) != Some(CaseStatus::Accepted) && !stop.is_cancelled();
        if failed_first {
            stop.cancel();
        }
        drop(held);
        drain(questions, u64::MAX)?;
        let (judged, unread) =
            judging.join().map_err(|_| io::Error::other("the interactor's thread panicked"))??;
        let (mut result, files) = submitted?;
        if unread > most || (unread >= FLOOD_BYTES && judged.status() == CaseStatus::MemoryLimit) {
            (result.status, result.message) =
                (CaseStatus::OutputLimit.into(), "the output floods the interactor".to_owned());
        } else if !failed_first {
            let (status, message) = verdict::of_jury("interactor", &judged).map_err(io::Error::other)?;
            (result.status, result.message) = (status.into(), message);
        }
        Ok((result, files))
    })
}

/// Discards what is written to a program that has exited, which spares the writer a SIGPIPE. Its time limit ends this.
fn drain(pipe: PipeReader, most: u64) -> io::Result<u64> {
    rustix::io::ioctl_fionbio(&pipe, false)?;
    io::copy(&mut pipe.take(most), &mut io::sink())
}
