//! Describes one task or cell while it is relayed.

use std::sync::LazyLock;
use std::time::Instant;

use regex::bytes::Regex;
use sandkeeper_proto::text::{shell_word, shorten};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, ActivityKind as Kind, ActivityStatus, ProcessLimit, SessionKind};

use super::journal::{Journal, now};

/// The most bytes of a subject, of the output, and of an error.
const TEXT_BYTES: usize = 4 << 10;
const ERROR_BYTES: usize = 512;
/// The script with which the MCP server runs another.
const MCP_SHELL: &str = r#"command -v bash >/dev/null && exec bash -c "$1"; exec sh -c "$1""#;

/// Colours, cursor movements, titles and carriage returns.
static CONTROL: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?-u)\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*\x07?|[ -/]*[0-~])|\r+(?<end>\n)")
        .expect("it is valid")
});

/// An entry, which is recorded at its start and again when this is dropped.
pub(crate) struct Recording {
    journal: Journal,
    /// Its status is the one that it gets if nothing more happens.
    entry: v1::ActivityEntry,
    began: Instant,
    tail: Vec<u8>,
}

impl Recording {
    pub(super) fn start(journal: &Journal, kind: Kind, subject: &str) -> Self {
        let mut entry = v1::ActivityEntry {
            id: format!("{:016x}", rand::random::<u64>()),
            kind: kind.into(),
            status: ActivityStatus::Running.into(),
            start_time: now(),
            subject: shorten(subject, TEXT_BYTES).into_owned(),
            ..Default::default()
        };
        if kind != Kind::Unspecified {
            journal.record(entry.clone());
        }
        entry.set_status(ActivityStatus::Interrupted);
        Self { journal: journal.clone(), entry, began: Instant::now(), tail: Vec::new() }
    }

    /// `None` for a task that is not recorded. An attach has no kind, and only completes the entry of its process.
    pub(crate) fn of(journal: &Journal, task: &v1::ExecTask) -> Option<Self> {
        let (kind, subject) = match task.task.as_ref()? {
            Task::Command(command) | Task::Start(v1::StartTask { command: Some(command), .. }) => {
                describe(command)
            }
            Task::ReadFiles(v1::ReadFiles { path, .. })
            | Task::File(v1::FileOperation { path, operation: Some(Operation::Read(_)), .. }) => {
                (Kind::Download, path.clone())
            }
            Task::WriteFiles(v1::WriteFiles { path, .. })
            | Task::File(v1::FileOperation { path, operation: Some(Operation::Write(_)), .. }) => {
                (Kind::Upload, path.clone())
            }
            Task::Attach(_) => (Kind::Unspecified, String::new()),
            _ => return None,
        };
        Some(Self::start(journal, kind, &subject))
    }

    pub(crate) fn observe(&mut self, output: &Output) {
        let kind = self.entry.kind();
        let is_transfer = matches!(kind, Kind::Upload | Kind::Download | Kind::Sftp);
        match output {
            Output::Started(v1::ExecStarted { process: Some(process), offset, .. }) => {
                (self.entry.process_id, self.entry.size_bytes) = (process.process_id, *offset);
                self.entry.output_truncated = *offset > 0;
                if process.detached {
                    self.entry.set_status(ActivityStatus::Detached);
                }
            }
            Output::Stdout(data) if is_transfer => self.count(data.len() as u64),
            Output::StdinTaken(bytes) if is_transfer => self.count(*bytes),
            Output::Stdout(data) | Output::Stderr(data) => self.print(data),
            Output::Exited(v1::ExecExited { exit_code, usage }) => {
                self.entry.exit_code = (!is_transfer).then_some(*exit_code);
                self.entry.duration =
                    usage.and_then(|usage| usage.wall_time).filter(|_| kind == Kind::Unspecified);
                match usage.unwrap_or_default().limit() {
                    ProcessLimit::Timeout => self.fail("timed out"),
                    ProcessLimit::Memory => self.fail("out of memory"),
                    ProcessLimit::Unspecified if *exit_code != 0 => self.fail(""),
                    ProcessLimit::Unspecified => self.complete(),
                }
            }
            _ => {}
        }
    }

    fn count(&mut self, bytes: u64) {
        self.entry.size_bytes = self.entry.size_bytes.saturating_add(bytes);
    }

    pub(super) fn print(&mut self, data: &[u8]) {
        self.count(data.len() as u64);
        self.entry.output_truncated |= self.tail.len() + data.len() > TEXT_BYTES;
        self.tail.extend_from_slice(&data[data.len().saturating_sub(TEXT_BYTES)..]);
        self.tail.drain(..self.tail.len().saturating_sub(TEXT_BYTES));
    }

    pub(crate) fn fail(&mut self, error: &str) {
        self.entry.set_status(ActivityStatus::Failed);
        self.entry.error = shorten(error, ERROR_BYTES).into_owned();
    }

    /// Records the failure of a task's connection, which a detached process outlives.
    pub(crate) fn break_off(&mut self, error: &str) {
        if self.entry.status() == ActivityStatus::Interrupted {
            self.fail(error);
        }
    }

    /// It has succeeded, unless it has failed.
    pub(super) fn complete(&mut self) {
        if self.entry.status() != ActivityStatus::Failed {
            self.entry.set_status(ActivityStatus::Succeeded);
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let mut entry = std::mem::take(&mut self.entry);
        if entry.kind() == Kind::Unspecified && entry.exit_code.is_none() {
            return;
        }
        if entry.kind() != Kind::Unspecified && entry.status() != ActivityStatus::Detached {
            entry.duration = self.began.elapsed().try_into().ok();
        }
        let text = String::from_utf8_lossy(&CONTROL.replace_all(&self.tail, b"$end")).replace('\r', "\n");
        text[text.ceil_char_boundary(text.len().saturating_sub(TEXT_BYTES))..].clone_into(&mut entry.output);
        self.journal.record(entry);
    }
}

/// A script is shown without the shell that runs it.
fn describe(command: &v1::ExecCommand) -> (Kind, String) {
    let words: Vec<_> = command.command.iter().map(String::as_str).collect();
    let is_shell = |program: &str| ["sh", "bash"].contains(&program.trim_start_matches("/bin/"));
    let subject = match (command.session(), &words[..]) {
        (SessionKind::Sftp, _) => return (Kind::Sftp, "SFTP session".to_owned()),
        // The first word of a session is a marker.
        (SessionKind::Shell, [_]) => "login shell".to_owned(),
        (SessionKind::Shell, [_, script]) | (_, ["sh", "-c", MCP_SHELL, _, script]) => (*script).to_owned(),
        (_, [shell, "-c", script] | [shell, "-l", "-c", script]) if is_shell(shell) => (*script).to_owned(),
        _ => words.into_iter().map(without_value).collect::<Vec<_>>().join(" "),
    };
    (if command.terminal.is_some() { Kind::Terminal } else { Kind::Command }, subject)
}

/// Quotes a word. `docker exec` gets a command's variables as arguments, whose values are left out.
fn without_value(word: &str) -> String {
    match word.strip_prefix("--env=").and_then(|variable| variable.split_once('=')) {
        Some((name, _)) => format!("--env={}=…", shell_word(name)),
        None => shell_word(word),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_what_the_user_has_typed() {
        for (session, words, subject) in [
            (SessionKind::Shell, &[":session"][..], "login shell"),
            (SessionKind::Shell, &[":session", "ls -l"], "ls -l"),
            (SessionKind::Unspecified, &["sh", "-c", MCP_SHELL, "sh", "ls -l"], "ls -l"),
            (SessionKind::Unspecified, &["docker", "--env=KEY=secret", "a b"], "docker --env=KEY=… 'a b'"),
        ] {
            let (session, command) = (session.into(), words.iter().map(ToString::to_string).collect());
            assert_eq!(describe(&v1::ExecCommand { command, session, ..Default::default() }).1, subject);
        }
    }
}
