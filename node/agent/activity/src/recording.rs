//! Describes one task or cell while it is relayed. Every text loses its secrets before it is queued for the journal.

use std::collections::VecDeque;
use std::time::Instant;

use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, ActivityKind as Kind, ActivityStatus, ProcessLimit, SessionKind};
use sandkeeper_redaction::text::shorten;
use sandkeeper_redaction::{Redactor, TextKind, shell_word};
use sandkeeper_system::unix_time::now_nanos;
use serde::{Deserialize, Serialize};

use super::journal::Journal;
use super::output::{OutputTail, Stream, TEXT_BYTES};

/// The most bytes of an error.
const ERROR_BYTES: usize = 512;

/// Where a sandbox's tasks are recorded, and what must be left out. It has no `Debug`, because it holds secrets.
#[derive(Serialize, Deserialize)]
pub struct Recorder {
    journal: Journal,
    secrets: Vec<String>,
    whole_secrets: Vec<String>,
}

/// An entry, which is recorded at its start and again when this is dropped.
pub struct Recording {
    journal: Journal,
    redactor: Redactor,
    /// Its status is the one that it gets if nothing more happens.
    entry: v1::ActivityEntry,
    began: Instant,
    output: OutputTail,
    /// The files that a write has yet to begin, each of which gets an entry.
    further_paths: VecDeque<String>,
    /// The entry's file is written, and the next message is about a further one.
    is_written: bool,
    /// The entry is recorded as detached, and only the process's exit changes it.
    is_followed: bool,
}

impl Recorder {
    pub(super) fn new(journal: Journal, redactor: &Redactor) -> Self {
        Self {
            journal,
            secrets: redactor.values().cloned().collect(),
            whole_secrets: redactor.whole_values().cloned().collect(),
        }
    }

    fn redactor(&self) -> Redactor {
        let mut redactor = Redactor::default();
        redactor.add_secrets(&self.secrets);
        redactor.add_whole_secrets(&self.whole_secrets);
        redactor
    }

    /// `None` for a task that is not recorded. An attach has no kind, and only completes the entry of its process.
    pub fn task(&self, task: &v1::ExecTask) -> Option<Recording> {
        let (kind, path) = match task.task.as_ref()? {
            Task::Start(v1::StartTask { command: Some(command), autostart: true, .. }) => {
                // The first word is a marker.
                let words = command.command.iter().skip(1).cloned().collect();
                return Some(self.command(&v1::ExecCommand { command: words, ..command.clone() }));
            }
            Task::Command(command) | Task::Start(v1::StartTask { command: Some(command), .. }) => {
                return Some(self.command(command));
            }
            Task::ReadFiles(v1::ReadFiles { path, .. })
            | Task::File(v1::FileOperation { path, operation: Some(Operation::Read(_)), .. }) => {
                (Kind::Download, path.as_str())
            }
            Task::WriteFiles(v1::WriteFiles { path, .. }) => (Kind::Upload, path.as_str()),
            Task::File(v1::FileOperation { path, operation: Some(Operation::Write(write)), .. }) => {
                let mut recording = self.start(Kind::Upload, path);
                recording.further_paths = write.further_paths.iter().cloned().collect();
                return Some(recording);
            }
            Task::File(v1::FileOperation { path, operation: Some(Operation::Move(to)), .. }) => {
                return Some(self.start(Kind::Move, &format!("{path} -> {}", to.destination)));
            }
            Task::File(v1::FileOperation { path, operation: Some(Operation::Remove(_)), .. }) => {
                (Kind::Remove, path.as_str())
            }
            Task::File(v1::FileOperation { path, operation: Some(Operation::MakeDirectory(_)), .. }) => {
                (Kind::Mkdir, path.as_str())
            }
            Task::Attach(_) => (Kind::Unspecified, ""),
            _ => return None,
        };
        Some(self.start(kind, path))
    }

    pub fn cell(&self, code: &str) -> Recording {
        self.start(Kind::Cell, code)
    }

    fn start(&self, kind: Kind, subject: &str) -> Recording {
        let redactor = self.redactor();
        let subject = redactor.redact(subject, TextKind::Output);
        Recording::start(&self.journal, redactor, kind, &subject)
    }

    fn command(&self, command: &v1::ExecCommand) -> Recording {
        let mut redactor = self.redactor();
        redactor.add_variables(&command.envs);
        let kind = match (command.session(), command.terminal) {
            (SessionKind::Sftp, _) => Kind::Sftp,
            (_, Some(_)) => Kind::Terminal,
            (_, None) => Kind::Command,
        };
        let subject = subject(command, &redactor);
        let mut recording = Recording::start(&self.journal, redactor, kind, &subject);
        if command.activity.as_ref().is_some_and(|label| label.omit_stdout) {
            recording.output.omit_stdout();
        }
        recording
    }
}

impl Recording {
    fn start(journal: &Journal, redactor: Redactor, kind: Kind, subject: &str) -> Self {
        let mut entry = v1::ActivityEntry {
            id: format!("{:016x}", rand::random::<u64>()),
            kind: kind.into(),
            status: ActivityStatus::Running.into(),
            start_time: now_nanos(),
            subject: shorten(subject, TEXT_BYTES).into_owned(),
            ..Default::default()
        };
        if kind != Kind::Unspecified {
            journal.record(entry.clone());
        }
        entry.set_status(ActivityStatus::Interrupted);
        Self {
            journal: journal.clone(),
            redactor,
            entry,
            began: Instant::now(),
            output: OutputTail::default(),
            further_paths: VecDeque::new(),
            is_written: false,
            is_followed: false,
        }
    }

    /// Completes the entry of a file that is written, and starts that of the next one.
    fn next_file(&mut self) {
        if self.is_written
            && let Some(path) = self.further_paths.pop_front()
        {
            let subject = self.redactor.redact(&path, TextKind::Output);
            let mut next = Self::start(&self.journal, self.redactor.clone(), Kind::Upload, &subject);
            next.further_paths = std::mem::take(&mut self.further_paths);
            self.entry.set_status(ActivityStatus::Succeeded);
            *self = next;
        }
    }

    pub fn observe(&mut self, output: &Output) {
        // An earlier supervisor exits after the first file.
        if !matches!(output, Output::Exited(_)) {
            self.next_file();
        }
        self.is_written |= matches!(output, Output::Result(_));
        let kind = self.entry.kind();
        let is_transfer = matches!(kind, Kind::Upload | Kind::Download | Kind::Sftp);
        match output {
            Output::Started(v1::ExecStarted { process: Some(process), offset, .. }) => {
                self.entry.process_id = process.process_id;
                self.entry.size_bytes = *offset;
                self.entry.output_truncated = *offset > 0;
                if process.detached {
                    self.entry.set_status(ActivityStatus::Detached);
                }
            }
            Output::Stdout(data) if is_transfer => self.count(data.len() as u64),
            Output::StdinTaken(bytes) if is_transfer => self.count(*bytes),
            // An attach does not know the variables of its process, nor whether its output may be recorded.
            Output::Stdout(data) | Output::Stderr(data) if kind == Kind::Unspecified => {
                self.count(data.len() as u64);
            }
            Output::Stdout(data) => {
                // The protocols of rsync, scp and Git have NUL bytes, as do archives. So may a terminal's padding.
                if kind != Kind::Terminal && data.contains(&0) {
                    self.output.omit_stdout();
                }
                self.print(Stream::Stdout, data);
            }
            Output::Stderr(data) => self.print(Stream::Stderr, data),
            // The mark of the generation's end says whether the process was killed or saved.
            Output::Exited(exited) if self.is_followed && has_ended_with_sandbox(exited) => {
                self.record_detachment();
            }
            Output::Exited(exited) => {
                set_exit(&mut self.entry, exited);
                let is_process = matches!(kind, Kind::Command | Kind::Terminal | Kind::Unspecified);
                if !is_process {
                    self.entry.exit_code = None;
                }
            }
            _ => {}
        }
    }

    /// Whether it has started a process that outlives its caller, and has not seen the exit.
    pub(super) fn is_detached(&self) -> bool {
        self.entry.kind() != Kind::Unspecified && self.entry.status() == ActivityStatus::Detached
    }

    pub(super) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Records a detached process whose caller has gone, with its output so far.
    pub(super) fn record_detachment(&mut self) {
        self.is_followed = true;
        self.record(self.entry.clone(), self.output.clone());
    }

    fn record(&self, mut entry: v1::ActivityEntry, output: OutputTail) {
        let output = output.finish(&self.redactor);
        entry.output = output.text;
        entry.output_truncated |= output.is_truncated;
        self.journal.record(entry);
    }

    pub fn end_cell(mut self, result: &v1::CellResult) {
        self.output.push(Stream::Stdout, result.output.as_bytes());
        self.entry.size_bytes = result.output_bytes;
        if !result.error.is_empty() {
            self.fail(&result.error);
        } else if !result.interrupted {
            self.entry.set_status(ActivityStatus::Succeeded);
        }
    }

    fn count(&mut self, bytes: u64) {
        self.entry.size_bytes = self.entry.size_bytes.saturating_add(bytes);
    }

    fn print(&mut self, stream: Stream, data: &[u8]) {
        self.count(data.len() as u64);
        self.output.push(stream, data);
    }

    fn fail(&mut self, error: &str) {
        self.entry.set_status(ActivityStatus::Failed);
        self.entry.error = shorten(&self.redactor.redact(error, TextKind::Output), ERROR_BYTES).into_owned();
    }

    /// Records the failure of a task's connection, which a detached process outlives.
    pub fn break_off(&mut self, error: &str) {
        self.next_file();
        if self.entry.status() == ActivityStatus::Interrupted {
            self.fail(error);
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        if self.is_followed && self.is_detached() {
            return;
        }
        let mut entry = std::mem::take(&mut self.entry);
        if entry.kind() == Kind::Unspecified && entry.exit_code.is_none() {
            return;
        }
        if entry.kind() != Kind::Unspecified && entry.status() != ActivityStatus::Detached {
            entry.duration = self.began.elapsed().try_into().ok();
        }
        let output = std::mem::take(&mut self.output);
        self.record(entry, output);
    }
}

/// The journal's line for the exit of a listed process, if it has exited.
pub(super) fn exit_of(process: &v1::Process) -> Option<v1::ActivityEntry> {
    let mut entry =
        v1::ActivityEntry { process_id: process.process_id, start_time: now_nanos(), ..Default::default() };
    set_exit(&mut entry, &v1::ExecExited { exit_code: process.exit_code?, usage: process.usage });
    Some(entry)
}

fn set_exit(entry: &mut v1::ActivityEntry, exited: &v1::ExecExited) {
    let usage = exited.usage.unwrap_or_default();
    entry.exit_code = Some(exited.exit_code);
    entry.duration = usage.wall_time;
    entry.error = match usage.limit() {
        ProcessLimit::Timeout => "timed out".to_owned(),
        ProcessLimit::Memory => "out of memory".to_owned(),
        ProcessLimit::Unspecified => String::new(),
    };
    let has_failed = exited.exit_code != 0 || usage.limit() != ProcessLimit::Unspecified;
    entry.set_status(if has_failed { ActivityStatus::Failed } else { ActivityStatus::Succeeded });
}

/// Such a kill has no duration, because the supervisor has gone.
fn has_ended_with_sandbox(exited: &v1::ExecExited) -> bool {
    exited.usage.is_some_and(|usage| {
        usage.signal != 0 && usage.wall_time.is_none() && usage.limit() == ProcessLimit::Unspecified
    })
}

/// A script is shown without the shell that runs it.
fn subject(command: &v1::ExecCommand, redactor: &Redactor) -> String {
    let words: Vec<_> = command.command.iter().map(String::as_str).collect();
    let is_shell = |program: &str| ["sh", "bash"].contains(&program.trim_start_matches("/bin/"));
    let label = command.activity.as_ref().map_or("", |label| &label.subject);
    let script = match (command.session(), &words[..]) {
        _ if !label.is_empty() => label,
        (SessionKind::Sftp, _) => "SFTP session",
        // The first word of a session is a marker.
        (SessionKind::Shell, [_]) => "login shell",
        (SessionKind::Shell, [_, script]) => script,
        (_, [shell, "-c", script] | [shell, "-l", "-c", script]) if is_shell(shell) => script,
        _ => {
            let words = redactor.redact_arguments(&command.command);
            return words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" ");
        }
    };
    redactor.redact(script, TextKind::Script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_what_the_user_has_typed() {
        for (session, words, label, expected) in [
            (SessionKind::Shell, &[":session"][..], "", "login shell"),
            (SessionKind::Shell, &[":session", "KEY=secret ls -l"], "", "KEY=[redacted] ls -l"),
            (SessionKind::Unspecified, &["sh", "-c", "wrapper", "sh", "A=b ls"], "A=b ls", "A=[redacted] ls"),
            (
                SessionKind::Unspecified,
                &["docker", "--env=a=b", "a b"],
                "",
                "docker '--env=a=[redacted]' 'a b'",
            ),
        ] {
            let command = v1::ExecCommand {
                command: words.iter().map(ToString::to_string).collect(),
                session: session.into(),
                activity: Some(v1::ActivityLabel { subject: label.into(), omit_stdout: false }.into()),
                ..Default::default()
            };
            assert_eq!(subject(&command, &Redactor::default()), expected);
        }
    }
}
