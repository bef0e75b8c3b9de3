//! `sandkeeper create --batch` and `--stream`: many sandboxes, described in a file.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Args;
use prost::Message as _;
use sandkeeper_client::{ClientError, CreateAnswer, CreateSender, Refusal, v1};
use sandkeeper_proto::MAX_MESSAGE_BYTES;
use tokio::sync::mpsc;
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use super::spec::{DEFAULT_CAPACITY_TIMEOUT, STRONG_DEADLINE};
use super::target;
use super::version_check::VersionCheck;
use crate::context::Context;
use crate::error::{BROKEN_PIPE, CliError};
use crate::json::read;
use crate::output::{Pipe, note, with_progress};

/// The largest batch file in bytes: several times the limit of an encoded request.
const MAX_BATCH_FILE: u64 = 8 * 1024 * 1024;
/// The longest line of a stream in bytes: several times the limit of an encoded create.
const MAX_LINE: u64 = 4 * 1024 * 1024;
/// The most creates that are read ahead of sending.
const READ_AHEAD: usize = 64;
/// The interval between progress reports.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);
/// The file name for standard input.
const STDIN: &str = "-";

/// The flags that create sandboxes from a file.
#[derive(Args, Debug)]
#[group(id = "many", multiple = false, conflicts_with_all = ["one", "life", "mounts"])]
pub struct ManyArgs {
    /// Create all sandboxes in FILE, or none. FILE is YAML (a list, or several documents) or JSON (a list, or
    /// consecutive objects); - reads standard input
    #[arg(long, value_name = "FILE")]
    pub batch: Option<PathBuf>,
    /// Create the sandboxes in FILE one at a time, as they are read. Each line is a JSON object; - reads standard
    /// input
    #[arg(long, value_name = "FILE", conflicts_with = "request_id")]
    pub stream: Option<PathBuf>,
}

/// Creates all sandboxes in a file, or none, and prints them.
pub async fn batch(file: &Path, request_id: String, context: &Context) -> Result<(), CliError> {
    let mut text = String::new();
    open(file)?.take(MAX_BATCH_FILE + 1).read_to_string(&mut text).with_context(|| name(file))?;
    if text.len() as u64 > MAX_BATCH_FILE {
        return Err(CliError::Usage(format!(
            "{} is larger than the limit of {MAX_BATCH_FILE} bytes",
            name(file)
        )));
    }
    let creates = read::many(&text).map_err(|error| CliError::Usage(format!("{}: {error:#}", name(file))))?;
    let what = format!("creating {} sandboxes", creates.len());
    let request = v1::BatchCreateSandboxesRequest { request_id, namespace: context.namespace(), creates };
    if request.encoded_len() > MAX_MESSAGE_BYTES {
        let what = "exceeds the batch limit of 1 MiB; split it into several batches, or use --stream";
        return Err(CliError::Usage(format!("{} {what}", name(file))));
    }
    if let Some(conflict) = shared_volume(&request) {
        return Err(CliError::Usage(format!("{}: {conflict}", name(file))));
    }
    let mut versions = VersionCheck::new(&context.client);
    for create in &request.creates {
        versions.allow(create).await?;
    }
    let answer = with_progress(&what, context.client.batch_create(request)).await?;
    if answer.duplicate {
        note("This request ID was already processed; showing the original response.");
    }
    context.output.response(&answer, |answer| target::rows(&answer.sandboxes, false))
}

/// Describes the first volume that two sandboxes of a batch mount. The server would report it as held by a sandbox
/// that never comes to exist.
fn shared_volume(batch: &v1::BatchCreateSandboxesRequest) -> Option<String> {
    let mut users = HashMap::new();
    for create in &batch.creates {
        for mount in &create.volumes {
            let namespace = if create.namespace.is_empty() { &batch.namespace } else { &create.namespace };
            let first = *users.entry((namespace, &mount.volume)).or_insert(&create.name);
            if *first != create.name {
                return Some(format!(
                    "{first} and {} both mount volume {}, but only one sandbox can hold a volume; give each its own \
                     volume or a home",
                    create.name, mount.volume
                ));
            }
        }
    }
    None
}

/// Creates the sandboxes in a file one at a time, and prints a line for each response.
pub async fn stream(file: &Path, context: &Context) -> Result<(), CliError> {
    let (lines, creates) = mpsc::channel(READ_AHEAD);
    let (input, from) = (BufReader::new(open(file)?), name(file));
    // Read on a detached thread, because standard input may never end.
    std::thread::spawn(move || read_lines(input, &from, &lines));
    // Fail early if there is no leader: the stream itself has a very long deadline.
    context.client.list_members(v1::ReadOptions::default()).await?;
    // Any of the creates may be STRONG or wait for capacity.
    let client = context.client_with_deadline(STRONG_DEADLINE + DEFAULT_CAPACITY_TIMEOUT);
    let (sender, mut answers) = client.create_stream(&context.namespace()).split();
    let mut sending = tokio::spawn(send(creates, sender, VersionCheck::new(&context.client)));
    let mut progress = Progress::new();
    loop {
        tokio::select! {
            answer = answers.next() => match answer {
                None => break,
                Some(answer) => match show(&answer?, context).await {
                    // The rest of the file is not sent.
                    Err(CliError::PipeClosed) => return Err(CliError::Exit(BROKEN_PIPE)),
                    shown => progress.count(shown?),
                },
            },
            _ = progress.ticks.tick() => progress.say("…"),
        }
    }
    let sent = (&mut sending).await.map_err(anyhow::Error::from)?;
    if progress.said || progress.refused > 0 {
        progress.say("in total");
    }
    sent?;
    if progress.refused > 0 { Err(CliError::Shown) } else { Ok(()) }
}

type Input = Box<dyn Read + Send>;

fn open(file: &Path) -> Result<Input, CliError> {
    if file == Path::new(STDIN) {
        return Ok(Box::new(io::stdin()));
    }
    let opened = File::open(file).map(|file| Box::new(file) as Input);
    opened.map_err(|error| CliError::Usage(format!("{}: {error}", name(file))))
}

fn name(file: &Path) -> String {
    if file == Path::new(STDIN) { "standard input".into() } else { file.display().to_string() }
}

/// A parsed line.
type Line = Result<v1::CreateSandboxRequest, CliError>;

/// Parses one create per line, and stops after the first invalid line.
fn read_lines(mut input: impl BufRead, file: &str, lines: &mpsc::Sender<Line>) {
    let mut line = String::new();
    for number in 1_u64.. {
        line.clear();
        let wrong = |why: String| {
            CliError::Usage(format!(
                "line {number} of {file}: {why}; this line and the following lines were not sent"
            ))
        };
        let create = match (&mut input).take(MAX_LINE + 1).read_line(&mut line) {
            Ok(0) => return,
            Ok(_) if line.len() as u64 > MAX_LINE => {
                Err(wrong(format!("the line is longer than {MAX_LINE} bytes")))
            }
            Ok(_) if line.trim().is_empty() => continue,
            Ok(_) => read::one(&line).map_err(|error| wrong(format!("{error:#}"))),
            Err(error) => Err(wrong(error.to_string())),
        };
        let last = create.is_err();
        if lines.blocking_send(create).is_err() || last {
            return;
        }
    }
}

/// Sends what is read, until the stream or the input ends.
async fn send(
    mut lines: mpsc::Receiver<Line>,
    mut sender: CreateSender,
    mut versions: VersionCheck,
) -> Result<(), CliError> {
    while let Some(create) = lines.recv().await {
        let create = create?;
        versions.allow(&create).await?;
        if sender.send(create).await.is_none() {
            break;
        }
    }
    Ok(())
}

/// Prints a response, and returns whether the create succeeded.
async fn show(answer: &CreateAnswer, context: &Context) -> Result<bool, CliError> {
    let sequence = answer.sequence;
    let wire = match &answer.result {
        Ok(created) => v1::streamed_answer::Result::Created(created.clone()),
        Err(ClientError::Refused(refusal)) => v1::streamed_answer::Result::Refusal(told(refusal)),
        Err(error) => v1::streamed_answer::Result::Refusal(v1::CallRefusal {
            code: sandkeeper_client::Code::DeadlineExceeded.into(),
            message: error.to_string(),
            ..Default::default()
        }),
    };
    let message = v1::StreamedAnswer { sequence, result: Some(wire) };
    let text = context.output.item_text(&message, |_| match &answer.result {
        Ok(created) => {
            let sandbox = created.sandbox.clone().unwrap_or_default();
            format!("{sequence:<8} {:<24} {} {}", sandbox.name, sandbox.sandbox_id, sandbox.agent_id)
        }
        Err(error) => format!("{sequence:<8} refused: {error}"),
    })?;
    // Write asynchronously, so that a slow reader does not break the stream.
    Pipe::Stdout.write(text.trim_end_matches('\n').to_owned() + "\n").await?;
    Ok(answer.result.is_ok())
}

fn told(refusal: &Refusal) -> v1::CallRefusal {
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
    made: u64,
    refused: u64,
    said: bool,
}

impl Progress {
    fn new() -> Self {
        let mut ticks = interval_at(tokio::time::Instant::now() + PROGRESS_EVERY, PROGRESS_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Self { began: Instant::now(), ticks, made: 0, refused: 0, said: false }
    }

    fn count(&mut self, made: bool) {
        if made { self.made += 1 } else { self.refused += 1 }
    }

    fn say(&mut self, when: &str) {
        self.said = true;
        let seconds = self.began.elapsed().as_secs_f64();
        let rate = (self.made + self.refused) as f64 / seconds.max(0.001);
        note(format!(
            "{} created, {} refused in {seconds:.1} s ({rate:.0}/s) {when}",
            self.made, self.refused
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
        let (mut names, mut error) = (Vec::new(), None);
        while let Some(line) = receiver.blocking_recv() {
            match line {
                Ok(create) => names.push(create.name),
                Err(CliError::Usage(text)) => error = Some(text),
                Err(other) => panic!("{other:?}"),
            }
        }
        (names, error)
    }

    #[test]
    fn two_sandboxes_of_a_batch_cannot_share_a_volume() {
        let conflict = |text| {
            shared_volume(&v1::BatchCreateSandboxesRequest {
                creates: read::many(text).unwrap(),
                ..Default::default()
            })
        };
        assert_eq!(conflict("[{name: a, volumes: ['x:/d']}, {name: b, volumes: ['y:/d']}]"), None);
        let shared = conflict("[{name: a, volumes: ['x:/d']}, {name: b, volumes: ['y:/d', 'x:/e:ro']}]");
        assert!(shared.unwrap().starts_with("a and b both mount volume x"));
    }

    #[test]
    fn each_line_is_a_create_and_a_bad_one_is_the_last() {
        let (names, error) = lines("{\"name\": \"a\"}\n\n{\"name\": \"b\"}");
        assert_eq!((names, error), (vec!["a".to_owned(), "b".to_owned()], None));
        let (names, error) = lines("{\"name\": \"a\"}\n{\"nam\": \"b\"}\n{\"name\": \"c\"}\n");
        assert_eq!(names, ["a"]);
        let error = error.unwrap();
        assert!(error.starts_with("line 2 of jobs: ") && error.contains("nam"), "{error}");
        let long = format!("{{\"name\": \"{}\"}}", "x".repeat(MAX_LINE as usize));
        assert!(lines(&long).1.unwrap().contains("bytes"));
    }
}
