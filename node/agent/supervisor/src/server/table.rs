//! The table of processes that were started through the API.

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::OwnedFd;

use fork::Signal;
use sandkeeper_proto::v1::process_ref::Process as Key;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use crate::autostart::{self, Records};
use crate::config::Config;
use crate::control::{Control, Received, Report};
use crate::message::Failure;
use crate::tree::{self, Origin, Tree};

/// How many detached processes can run at once.
const MAX_DETACHED: usize = 1280;
/// How many exited detached processes are listed. Each may hold a descriptor for its output.
const MAX_EXITED: usize = 64;
/// How much output of exited processes is kept in all.
const MAX_SAVED_BYTES: u64 = 4 * 1024 * 1024;
/// How much of a command is listed. Each argument counts [`ARGUMENT_OVERHEAD`] more than its length.
const MAX_COMMAND_BYTES: usize = 1024;
const ARGUMENT_OVERHEAD: usize = 4;
const MAX_NAME_BYTES: usize = 63;
/// A process that a caller sends one of these no longer starts with its sandbox.
const ENDING_SIGNALS: [Signal; 4] = [Signal::INT, Signal::QUIT, Signal::KILL, Signal::TERM];

pub(super) struct Entry {
    /// Its `pid` is 0 until the command has started.
    pub(super) process: v1::Process,
    pub(super) state: State,
}

impl Entry {
    /// Where signals go, unless the process has yet to start, or has exited.
    fn running(&self) -> Option<Origin> {
        let State::Monitored { monitor, group, .. } = self.state else { return None };
        let is_running = self.process.pid != 0 && self.process.exit_code.is_none();
        is_running.then(|| Origin::new(self.process.pid, group, monitor))
    }
}

pub(super) enum State {
    Monitored {
        monitor: i32,
        control: Control,
        /// See [`Report::group`].
        group: Option<i32>,
    },
    /// The process has exited, and has written `output_bytes`. `output` holds the end of that output.
    Finished { output: Option<File>, output_bytes: u64 },
}

/// Running processes in the order of their start. A finished one moves to the end.
#[derive(Default)]
pub(super) struct Table {
    entries: Vec<Entry>,
    /// The last [`MAX_DETACHED`] processes that left `entries`, without command and output. A caller that reconnects
    /// by id gets its exit code from here, even if all processes exited at once.
    unlisted: VecDeque<Entry>,
    last_id: u64,
    /// See [`tree::needs_marker`].
    has_markers: bool,
    records: Records,
}

impl Table {
    pub(super) fn new(has_markers: bool) -> Self {
        Self { has_markers, ..Self::default() }
    }

    /// Sets the records of the processes that start with the sandbox, and returns their tasks.
    pub(super) fn load_records(&mut self, config: &Config) -> Vec<v1::StartTask> {
        self.records = Records::new(config);
        self.records.load()
    }

    /// Checks that `task` may start, and describes its process.
    pub(super) fn admit(&mut self, task: &v1::StartTask) -> Result<v1::Process, Failure> {
        let name = &task.name;
        if !name.is_empty() && !is_valid_name(name) {
            let reason = format!(
                "invalid process name {name:?}: use at most {MAX_NAME_BYTES} letters, digits, '-', '_' and '.', \
                 and begin with a letter"
            );
            return Err(Failure::new(TunnelFailureKind::Invalid, reason));
        }
        // Only the two checks below need the newest exits.
        if task.detach || !name.is_empty() {
            self.refresh();
        }
        let running =
            || self.entries.iter().map(|entry| &entry.process).filter(|found| found.exit_code.is_none());
        if !name.is_empty() && running().any(|process| process.name == *name) {
            let reason =
                format!("a process named {name:?} is already running; stop it or choose another name");
            return Err(Failure::new(TunnelFailureKind::AlreadyExists, reason));
        }
        if task.detach && running().filter(|process| process.detached).count() >= MAX_DETACHED {
            let reason = format!(
                "the sandbox has reached its fixed limit of {MAX_DETACHED} detached processes; stop some, or use more \
                 sandboxes"
            );
            return Err(Failure::new(TunnelFailureKind::TooMany, reason));
        }
        self.last_id += 1;
        let spec = task.command.as_ref();
        let terminal = spec.is_some_and(|spec| spec.terminal.is_some());
        Ok(v1::Process {
            process_id: self.last_id,
            command: truncated(autostart::words(task)),
            name: name.clone(),
            detached: task.detach,
            autostart: task.autostart || self.records.contains(name),
            terminal,
            stdin: terminal || spec.is_some_and(|spec| spec.stdin),
            ..v1::Process::default()
        })
    }

    pub(super) fn insert(&mut self, process: v1::Process, monitor: i32, control: Control) {
        self.entries.push(Entry { process, state: State::Monitored { monitor, control, group: None } });
    }

    /// The id and the control socket of every process that has a monitor.
    pub(super) fn controls(&self) -> impl Iterator<Item = (u64, &Control)> {
        self.entries.iter().filter_map(|entry| match &entry.state {
            State::Monitored { control, .. } => Some((entry.process.process_id, control)),
            State::Finished { .. } => None,
        })
    }

    /// Reads all pending reports. A monitor reports here before it notifies its caller, so no caller is ahead of the
    /// table.
    pub(super) fn refresh(&mut self) {
        for id in self.controls().map(|(id, _)| id).collect::<Vec<_>>() {
            self.read_reports(id);
        }
    }

    pub(super) fn read_reports(&mut self, id: u64) {
        let Some(index) = self.entries.iter().position(|entry| entry.process.process_id == id) else {
            return;
        };
        let Entry { process, state: State::Monitored { monitor, control, group } } = &mut self.entries[index]
        else {
            return;
        };
        let (output, output_bytes) = loop {
            match control.receive::<Report>() {
                Received::Nothing => return,
                Received::Message(report, output) => {
                    *process = report.process;
                    *group = report.group;
                    if let Some(output_bytes) = report.output_bytes {
                        break (output, output_bytes);
                    }
                }
                Received::Closed => {
                    if process.pid != 0 && process.exit_code.is_none() {
                        let origin = Origin::new(process.pid, *group, *monitor);
                        kill_unmonitored(process, origin, self.has_markers.then_some(id));
                    }
                    break (None, 0);
                }
            }
        };
        self.finish(index, output, output_bytes);
    }

    fn finish(&mut self, index: usize, output: Option<OwnedFd>, output_bytes: u64) {
        let process = self.entries.remove(index).process;
        if !process.detached || process.pid == 0 {
            return;
        }
        self.entries
            .push(Entry { process, state: State::Finished { output: output.map(File::from), output_bytes } });
        let mut count = 0;
        let mut saved_bytes = 0;
        let mut recorded: Vec<String> = Vec::new();
        for index in (0..self.entries.len()).rev() {
            let State::Finished { output, .. } = &mut self.entries[index].state else { continue };
            count += 1;
            saved_bytes += output.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |file| file.len());
            if saved_bytes > MAX_SAVED_BYTES || count > MAX_EXITED {
                *output = None;
            }
            if count > MAX_EXITED {
                // A process that starts with the sandbox stays listed, so that a caller can end that.
                let process = &self.entries[index].process;
                let is_first = recorded.len() < autostart::MAX_RECORDS && !recorded.contains(&process.name);
                if process.autostart && is_first && self.records.contains(&process.name) {
                    recorded.push(process.name.clone());
                    continue;
                }
                let mut entry = self.entries.remove(index);
                entry.process.command = Vec::new();
                self.unlisted.push_front(entry);
                self.unlisted.truncate(MAX_DETACHED);
            }
        }
    }

    fn started(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.process.pid != 0)
    }

    /// The processes that had started and not exited at the last [`Self::refresh`].
    pub(super) fn running(&self) -> impl Iterator<Item = (&v1::Process, Origin)> {
        self.entries.iter().filter_map(|entry| Some((&entry.process, entry.running()?)))
    }

    /// The processes, oldest first.
    pub(super) fn list(&mut self) -> Vec<v1::Process> {
        self.refresh();
        let mut processes: Vec<_> = self.started().map(|entry| entry.process.clone()).collect();
        for process in &mut processes {
            process.autostart = self.records.contains(&process.name);
        }
        processes.sort_by_key(|process| process.process_id);
        processes
    }

    pub(super) fn find(&mut self, reference: Option<&v1::ProcessRef>) -> Result<&Entry, Failure> {
        let Some(key) = reference.and_then(|reference| reference.process.as_ref()) else {
            return Err(Failure::new(TunnelFailureKind::Invalid, "the request names no process"));
        };
        self.refresh();
        let matches = self.started().filter(|Entry { process, .. }| match key {
            Key::ProcessId(id) => process.process_id == *id,
            Key::Name(name) => !name.is_empty() && process.name == *name,
            Key::Pid(pid) => process.pid == *pid,
        });
        let unlisted = || self.unlisted.iter().find(|entry| *key == Key::ProcessId(entry.process.process_id));
        matches.max_by_key(|entry| entry.process.process_id).or_else(unlisted).ok_or_else(|| {
            let reason = match key {
                Key::ProcessId(id) => format!("process {id} was not found"),
                Key::Name(name) => format!("process {name:?} was not found"),
                Key::Pid(pid) => format!("no process that was started through the API has pid {pid}"),
            };
            Failure::new(TunnelFailureKind::NotFound, reason)
        })
    }

    /// Sends the signal, and returns the process.
    pub(super) fn signal(&mut self, task: &v1::SignalTask) -> Result<v1::Process, Failure> {
        let invalid = |reason: String| Failure::new(TunnelFailureKind::Invalid, reason);
        let signal = tree::signal(task.signal)
            .ok_or_else(|| invalid(format!("invalid signal {}: use a number from 1 to 64", task.signal)))?;
        let has_markers = self.has_markers;
        // Without its record, an exited process may leave the list, so it cannot be looked up a second time.
        let entry = self.find(task.process.as_ref())?;
        let process = entry.process.clone();
        let monitor = match entry.state {
            State::Monitored { monitor, .. } => Some(monitor),
            State::Finished { .. } => None,
        };
        let origin = entry.running();
        let name = process.name.clone();
        let removed = if ENDING_SIGNALS.contains(&signal) { self.records.remove(&name) } else { Ok(false) };
        let autostart = self.records.contains(&name);
        let marker = has_markers.then_some(process.process_id);
        match origin {
            Some(_) if task.tree => Tree { marker, monitor, origin }.signal(signal),
            Some(origin) => origin.signal(signal),
            // It has exited, but it had a record, so the signal still has a purpose.
            _ if !matches!(removed, Ok(false)) => {}
            _ => return Err(invalid(format!("cannot signal process {}: it has exited", process.process_id))),
        }
        removed.map_err(|error| {
            let what =
                format!("{name:?} still starts with its sandbox, because its record cannot be removed");
            Failure::cannot_start(what, error)
        })?;
        Ok(v1::Process { autostart, ..process })
    }
}

/// Ends a command whose monitor was killed. Nobody reads its output or enforces its timeout any more.
fn kill_unmonitored(process: &mut v1::Process, origin: Origin, marker: Option<u64>) {
    Tree { marker, monitor: None, origin: Some(origin) }.signal(Signal::KILL);
    process.exit_code = Some(128 + Signal::KILL.get());
    process.usage = Some(v1::ProcessUsage { signal: Signal::KILL.get(), ..Default::default() });
}

fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Cuts a command to [`MAX_COMMAND_BYTES`], and marks the cut with an ellipsis.
fn truncated(command: &[String]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut budget = MAX_COMMAND_BYTES;
    for argument in command {
        let Some(left) = budget.checked_sub(argument.len() + ARGUMENT_OVERHEAD) else {
            kept.push(format!("{}…", &argument[..argument.floor_char_boundary(budget)]));
            break;
        };
        kept.push(argument.clone());
        budget = left;
    }
    kept
}
