//! The standard streams and the exit of a process in a sandbox, for `exec` and `process attach`.

pub mod interact;

use std::io;

use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::error::{BROKEN_PIPE, CliError};
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::output::{self, Output, Pipe, note};
use sandkeeper_cli_base::{human, os};
use sandkeeper_client::{Bytes, ExecEvent, ExecOutput, Reason, v1};
use tokio::sync::mpsc;

/// The most bytes that are read from standard input at once.
const READ_BYTES: usize = 256 * 1024;
/// The most messages of output that wait to be written.
const MAX_QUEUED_OUTPUT: usize = 8;
/// The command could not be run. This code and the next two follow docker and env(1).
const FAILED: u8 = 125;
/// The program exists but cannot be executed.
const CAN_NOT_START: u8 = 126;
/// The program was not found.
const NOT_FOUND: u8 = 127;

/// Chunks of standard input. It closes at the end of the input, or after an error.
pub type Typed = mpsc::Receiver<io::Result<Bytes>>;

/// Turns the exit code of a process, or a failure to get it, into this program's exit.
pub fn exit_with(end: Result<i32, CliError>) -> Result<(), CliError> {
    let code = match end {
        Ok(code) => u8::try_from(code & 0xff).unwrap_or(FAILED),
        // The process may not have finished.
        Err(CliError::PipeClosed) => BROKEN_PIPE,
        Err(error) => {
            output::print_error(&error);
            own_code(&error)
        }
    };
    if code == 0 { Ok(()) } else { Err(CliError::Exit(code)) }
}

/// The exit code of a failure that is not the command's.
fn own_code(error: &CliError) -> u8 {
    let reason = if let CliError::Client(error) = error { error.known_reason() } else { Reason::Unknown };
    match reason {
        Reason::ProgramNotFound => NOT_FOUND,
        Reason::CanNotStart => CAN_NOT_START,
        _ => FAILED,
    }
}

/// Prints the output of a process until it exits, and returns its exit code. If the stream breaks, this returns after
/// all received output is written.
pub async fn show(output: &mut ExecOutput) -> Result<i32, CliError> {
    let (queue, queued) = mpsc::channel(MAX_QUEUED_OUTPUT);
    // A thread writes, so that a slow reader does not block the connection, and the next output arrives meanwhile.
    let written = async { Ok(try_blocking(|| write_output(queued)).await.map_err(anyhow::Error::from)??) };
    let received = async move {
        let mut reported = 0;
        loop {
            let event = output.next().await;
            if output.skipped() > reported {
                let missed = human::bytes(output.skipped() - reported);
                let warning =
                    format!("warning: skipped {missed} of output, which the sandbox no longer keeps\n");
                // If the writer has failed, its error is the result.
                let _ = queue.send((Pipe::Stderr, warning.into())).await;
                reported = output.skipped();
            }
            let _ = match event {
                Ok(ExecEvent::Stdout(bytes)) => queue.send((Pipe::Stdout, bytes)).await,
                Ok(ExecEvent::Stderr(bytes)) => queue.send((Pipe::Stderr, bytes)).await,
                Ok(ExecEvent::Exited(code)) => return Ok::<_, CliError>(Ok(code)),
                Err(error) => return Ok(Err(error)),
            };
        }
    };
    let ((), end) = tokio::try_join!(written, received)?;
    Ok(end?)
}

fn write_output(mut queued: mpsc::Receiver<(Pipe, Bytes)>) -> io::Result<()> {
    while let Some((pipe, bytes)) = queued.blocking_recv() {
        pipe.write_blocking(&bytes)?;
    }
    Ok(())
}

/// Reads standard input on a detached thread, because a blocking read cannot be cancelled.
pub fn read_input() -> Typed {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let piece = match os::read_stdin(&mut buffer) {
                Ok(0) => return,
                Ok(read) => Ok(Bytes::copy_from_slice(&buffer[..read])),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
            let is_last = piece.is_err();
            if sender.blocking_send(piece).is_err() || is_last {
                return;
            }
        }
    });
    receiver
}

/// Reports on standard error that a limit killed the process, and with `wants_usage` what it consumed.
pub fn report_exit(exited: &v1::ExecExited, wants_usage: bool, format: Output) -> Result<(), CliError> {
    if wants_usage && !format.is_table() {
        note(serde_json::to_string(&Shown::new(exited)?).map_err(anyhow::Error::from)?);
        return Ok(());
    }
    let Some(usage) = &exited.usage else {
        if wants_usage {
            note("No usage is available, because an earlier release started this sandbox.");
        }
        return Ok(());
    };
    if let Some(cause) = usage.sandbox_end().cause() {
        note(format!("The command was killed because {cause}."));
    }
    match usage.limit() {
        v1::ProcessLimit::Timeout => note("The command was killed because it reached its timeout."),
        v1::ProcessLimit::Memory => note("The command was killed because the sandbox ran out of memory."),
        v1::ProcessLimit::Unspecified => {}
    }
    if wants_usage {
        note(format!(
            "exit code {}, wall time {}, CPU time {}, peak memory {}",
            exited.exit_code,
            stopwatch(usage.wall_time),
            stopwatch(usage.cpu_time),
            human::bytes(usage.peak_memory_bytes)
        ));
    }
    Ok(())
}

/// A measured time, or `-`.
pub fn stopwatch(time: Option<prost_types::Duration>) -> String {
    time.and_then(|time| time.try_into().ok()).map_or_else(|| human::NONE.to_owned(), human::stopwatch)
}

#[cfg(test)]
mod tests {
    use sandkeeper_client::ClientError;

    use super::*;

    #[test]
    fn cli_failures_use_exit_codes_that_commands_rarely_use() {
        assert_eq!(own_code(&CliError::Client(ClientError::Unreachable(Vec::new()))), 125);
        assert_eq!(own_code(&CliError::Usage(String::new())), 125);
    }
}
