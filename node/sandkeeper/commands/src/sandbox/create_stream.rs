//! `sandkeeper create --stream`: creates a sandbox for each line of JSON, as the lines arrive.

use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::{BROKEN_PIPE, CliError};
use sandkeeper_cli_base::output::{Pipe, note};
use sandkeeper_cli_base::text_file::{self, Lines};
use sandkeeper_client::{ClientError, CreateAnswer, CreateSender, Refusal, v1};
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use crate::input::{self, Entry};
use crate::spec::{DEFAULT_CAPACITY_TIMEOUT, STRONG_DEADLINE};

/// The longest line of a stream in bytes: several times the limit of an encoded create.
const MAX_LINE: u64 = 4 * 1024 * 1024;
/// The most creates that are read ahead of sending.
const READ_AHEAD: usize = 64;
/// The interval between progress reports.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

/// Creates the sandboxes in a file one at a time, and prints a line for each response.
pub async fn run(file: &Path, context: &Context) -> Result<(), CliError> {
    let (lines, creates) = mpsc::channel(READ_AHEAD);
    let path = file.to_owned();
    let from = text_file::name(file);
    // Opening a named pipe waits for its writer.
    let opened = try_blocking(move || text_file::open(&path)).await.map_err(anyhow::Error::from)?;
    let input = opened.map_err(|error| CliError::Usage(format!("{error:#}")))?;
    // Read on a detached thread, because standard input may never end.
    std::thread::spawn(move || read_lines(input, &from, &lines));
    // Fail early if there is no leader: the stream itself has a very long deadline.
    context.client.revision().await?;
    // Any of the creates may be STRONG or wait for capacity.
    let client = context.client_with_deadline(STRONG_DEADLINE + DEFAULT_CAPACITY_TIMEOUT);
    let (sender, mut responses) = client.create_stream(&context.namespace()).split();
    let mut sending = tokio::spawn(send(creates, sender, context.namespace()));
    let mut progress = Progress::new();
    loop {
        tokio::select! {
            response = responses.next() => match response {
                None => break,
                Some(response) => match show(&response?, context).await {
                    // The rest of the file is not sent.
                    Err(CliError::PipeClosed) => return Err(CliError::Exit(BROKEN_PIPE)),
                    shown => progress.count(shown?),
                },
            },
            _ = progress.ticks.tick() => progress.report("…"),
        }
    }
    let sent = (&mut sending).await.map_err(anyhow::Error::from)?;
    if progress.reported || progress.refused > 0 {
        progress.report("in total");
    }
    sent?;
    if progress.refused > 0 { Err(CliError::Shown) } else { Ok(()) }
}

/// A parsed line.
type Line = Result<Entry, CliError>;

/// Parses one create per line, and stops after the first invalid line.
fn read_lines(input: impl Read, file: &str, parsed: &mpsc::Sender<Line>) {
    let mut number = 1;
    let read = || -> anyhow::Result<()> {
        let mut lines = Lines::new(input, MAX_LINE)?;
        while let Some(line) = lines.read()? {
            if !line.trim().is_empty() {
                let entry = input::line(&line).map_err(|error| anyhow::Error::msg(error.detail()))?;
                if parsed.blocking_send(Ok(Entry { line: number, ..entry })).is_err() {
                    break;
                }
            }
            number += 1;
        }
        Ok(())
    };
    if let Err(error) = read() {
        let unsent =
            "This line and the following lines were not sent. --stream reads one JSON object per line.";
        // The receiver is gone if the stream has already failed.
        let _ = parsed
            .blocking_send(Err(CliError::Usage(format!("line {number} of {file}: {error:#}\n{unsent}"))));
    }
}

/// Sends what is read, until the stream or the input ends.
async fn send(
    mut lines: mpsc::Receiver<Line>,
    mut sender: CreateSender,
    namespace: String,
) -> Result<(), CliError> {
    while let Some(entry) = lines.recv().await {
        let Entry { line, create, warnings } = entry?;
        warnings.iter().for_each(note);
        if !create.namespace.is_empty() && create.namespace != namespace {
            // The server rejects this create, and the stream continues.
            note(format!(
                "line {line}: this stream creates in namespace {namespace}; pass -n {}",
                create.namespace
            ));
        }
        if sender.send(create).await.is_none() {
            break;
        }
    }
    Ok(())
}

/// Prints a response, and returns whether the create succeeded.
async fn show(response: &CreateAnswer, context: &Context) -> Result<bool, CliError> {
    let sequence = response.sequence;
    let wire = match &response.result {
        Ok(created) => v1::streamed_answer::Result::Created(created.clone()),
        Err(ClientError::Refused(refusal)) => v1::streamed_answer::Result::Refusal(wire_refusal(refusal)),
        Err(error) => v1::streamed_answer::Result::Refusal(v1::CallRefusal {
            code: sandkeeper_client::Code::DeadlineExceeded.into(),
            message: error.to_string(),
            ..Default::default()
        }),
    };
    let message = v1::StreamedAnswer { sequence, result: Some(wire) };
    let text = context.output.item_text(&message, |_| match &response.result {
        Ok(created) => {
            let sandbox = created.sandbox.clone().unwrap_or_default();
            format!("{sequence:<8} {:<24} {} {}", sandbox.name, sandbox.sandbox_id, sandbox.agent_id)
        }
        Err(error) => format!("{sequence:<8} refused: {error}"),
    })?;
    // Write asynchronously, so that a slow reader does not break the stream.
    Pipe::Stdout.write(text.trim_end_matches('\n').to_owned() + "\n").await?;
    Ok(response.result.is_ok())
}

fn wire_refusal(refusal: &Refusal) -> v1::CallRefusal {
    let violation = |found: &sandkeeper_client::FieldViolation| v1::FieldViolation {
        field: found.field.clone(),
        description: found.description.clone(),
    };
    v1::CallRefusal {
        code: refusal.code.into(),
        message: refusal.message.clone(),
        reason: refusal.reason.clone().unwrap_or_default(),
        metadata: refusal.details.clone(),
        violations: refusal.violations.iter().map(violation).collect(),
        retry_delay: refusal.retry_after.and_then(|delay| delay.try_into().ok()),
    }
}

/// Progress reports for a stream.
struct Progress {
    began: Instant,
    ticks: Interval,
    created: u64,
    refused: u64,
    reported: bool,
}

impl Progress {
    fn new() -> Self {
        let mut ticks = interval_at(tokio::time::Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { began: Instant::now(), ticks, created: 0, refused: 0, reported: false }
    }

    fn count(&mut self, created: bool) {
        if created { self.created += 1 } else { self.refused += 1 }
    }

    fn report(&mut self, when: &str) {
        self.reported = true;
        let seconds = self.began.elapsed().as_secs_f64();
        let rate = (self.created + self.refused) as f64 / seconds.max(0.001);
        note(format!(
            "{} created, {} refused in {seconds:.1} s ({rate:.0}/s) {when}",
            self.created, self.refused
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> (Vec<String>, Option<String>) {
        let (sender, mut receiver) = mpsc::channel(16);
        read_lines(text.as_bytes(), "jobs", &sender);
        drop(sender);
        let mut names = Vec::new();
        let mut error = None;
        while let Some(line) = receiver.blocking_recv() {
            match line {
                Ok(entry) => names.push(entry.create.name),
                Err(CliError::Usage(text)) => error = Some(text),
                Err(other) => panic!("{other:?}"),
            }
        }
        (names, error)
    }

    #[test]
    fn each_line_is_a_create_and_an_invalid_line_ends_the_stream() {
        let (names, error) = lines("{\"name\": \"a\"}\n\n{\"name\": \"b\"}");
        assert_eq!((names, error), (vec!["a".to_owned(), "b".to_owned()], None));
        let (names, error) = lines("{\"name\": \"a\"}\n{\"nam\": \"b\"}\n{\"name\": \"c\"}\n");
        assert_eq!(names, ["a"]);
        let error = error.unwrap();
        assert!(error.starts_with("line 2 of jobs: ") && error.contains("nam"), "{error}");
        let long = format!("{{\"name\": \"{}\"}}", "x".repeat(MAX_LINE as usize));
        assert!(lines(&long).1.unwrap().contains("line length limit of 4 MiB"));
    }
}
