//! Starts a supervisor, and acts as the agent.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use tempfile::TempDir;

use crate::{Config, frame};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn exists(pid: impl std::fmt::Display) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

pub(crate) fn shell(script: &str) -> v1::ExecCommand {
    v1::ExecCommand { command: ["sh", "-c", script].map(String::from).into(), ..Default::default() }
}

pub(crate) fn detached(name: &str, command: v1::ExecCommand) -> Task {
    Task::Start(v1::StartTask {
        command: Some(command),
        detach: true,
        name: name.into(),
        ..Default::default()
    })
}

fn named(name: &str) -> v1::ProcessRef {
    v1::ProcessRef { process: Some(v1::process_ref::Process::Name(name.into())) }
}

/// A running supervisor, whose working directory is temporary. Dropping it kills the supervisor.
pub(crate) struct Supervisor {
    pub(crate) child: Child,
    /// The first line of its standard error: "started", or why it did not start.
    pub(crate) report: String,
    dir: TempDir,
}

impl Supervisor {
    pub(crate) fn start() -> Self {
        Self::start_with(&[], |_| {})
    }

    /// `wrapper` is a command that runs the supervisor, such as `nohup`.
    pub(crate) fn start_with(wrapper: &[&str], configure: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config { working_dir: dir.path().into(), ..Config::default() };
        config.envs.insert("PATH".into(), "/usr/bin:/bin".into());
        configure(&mut config);
        let program = test_examples::program("supervisor");
        let mut command = Command::new("env");
        command
            .args(wrapper)
            .arg(program)
            .arg(dir.path().join("socket"))
            .arg(serde_json::to_string(&config).unwrap());
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut report = String::new();
        BufReader::new(child.stderr.take().unwrap()).read_line(&mut report).unwrap();
        Self { child, report: report.trim().to_owned(), dir }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn connect(&self) -> Call {
        assert_eq!(self.report, "started");
        let stream = UnixStream::connect(self.path("socket")).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Call { stream, outcome: Outcome::default() }
    }

    pub(crate) fn call(&self, task: Task) -> Call {
        let mut call = self.connect();
        call.write(&v1::ExecTask::from(task));
        call
    }

    pub(crate) fn exec(&self, command: v1::ExecCommand) -> Call {
        self.call(Task::Command(command))
    }

    /// The standard output of a script that succeeds.
    pub(crate) fn output(&self, command: v1::ExecCommand) -> String {
        let outcome = self.exec(command).finish();
        assert_eq!(outcome.code(), 0, "{outcome:?}");
        outcome.text()
    }

    pub(crate) fn list(&self) -> Vec<v1::Process> {
        let outcome = self.call(Task::ListProcesses(v1::ListProcessesTask {})).finish();
        assert_eq!(outcome.code(), 0);
        outcome.results.into_iter().flat_map(|result| result.processes).collect()
    }

    pub(crate) fn attach(&self, name: &str, offset: Option<u64>) -> Call {
        self.call(Task::Attach(v1::AttachTask { process: Some(named(name)), offset }))
    }

    pub(crate) fn signal(&self, name: &str, signal: i32, tree: bool) -> Outcome {
        self.call(Task::Signal(v1::SignalTask { process: Some(named(name)), signal, tree })).finish()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What a task has sent so far.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) started: Option<v1::ExecStarted>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
    pub(crate) taken: Vec<u64>,
    pub(crate) skipped: u64,
    pub(crate) results: Vec<v1::TaskResult>,
    pub(crate) exited: Option<v1::ExecExited>,
    pub(crate) failure: Option<v1::TunnelFailure>,
}

impl Outcome {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    pub(crate) fn code(&self) -> i32 {
        self.exited.unwrap_or_else(|| panic!("the task did not exit: {:?}", self.failure)).exit_code
    }

    pub(crate) fn usage(&self) -> v1::ProcessUsage {
        self.exited.unwrap().usage.unwrap()
    }

    pub(crate) fn failure(&self) -> (TunnelFailureKind, &str) {
        let failure = self.failure.as_ref().unwrap_or_else(|| panic!("the task did not fail: {self:?}"));
        (failure.kind(), &failure.reason)
    }
}

/// The connection of one task.
pub(crate) struct Call {
    pub(crate) stream: UnixStream,
    pub(crate) outcome: Outcome,
}

impl Call {
    fn write(&mut self, message: &impl Message) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes);
        self.stream.write_all(&bytes).unwrap();
    }

    pub(crate) fn send(&mut self, input: Input) {
        self.write(&v1::ExecInput { input: Some(input) });
    }

    pub(crate) fn stdin(&mut self, data: impl Into<Bytes>) {
        self.send(Input::Stdin(data.into()));
    }

    /// Closes the connection, even if a child that another test has just forked still holds it.
    pub(crate) fn shut_down(self) {
        self.stream.shutdown(std::net::Shutdown::Both).unwrap();
    }

    pub(crate) fn end_stdin(&mut self) {
        self.send(Input::EndOfStdin(v1::EndOfInput {}));
    }

    /// Reads one message. Returns false at the end of the task or of the connection.
    fn read(&mut self) -> bool {
        let Some(message) = frame::read::<v1::TunnelUp>(&mut self.stream).unwrap() else { return false };
        let outcome = &mut self.outcome;
        outcome.failure = message.failure;
        let Some(output) = message.output.and_then(|output| output.output) else { return false };
        assert_eq!(outcome.started.is_none(), matches!(output, Output::Started(_)), "`started` comes first");
        match output {
            Output::Started(started) => outcome.started = Some(started),
            Output::Stdout(data) => outcome.stdout.extend_from_slice(&data),
            Output::Stderr(data) => outcome.stderr.extend_from_slice(&data),
            Output::StdinTaken(count) => outcome.taken.push(count),
            Output::Skipped(count) => outcome.skipped += count,
            Output::Result(result) => outcome.results.push(result),
            Output::Exited(exited) => outcome.exited = Some(exited),
            Output::EndOfStdout(_) => panic!("only a port ends its output"),
        }
        outcome.exited.is_none()
    }

    pub(crate) fn until(&mut self, condition: impl Fn(&Outcome) -> bool) -> &Outcome {
        while !condition(&self.outcome) {
            assert!(self.read(), "the task ended early: {:?}", self.outcome);
        }
        &self.outcome
    }

    pub(crate) fn started(&mut self) -> v1::ExecStarted {
        self.until(|outcome| outcome.started.is_some()).started.clone().unwrap()
    }

    /// Waits for the first line of standard output, and returns it.
    pub(crate) fn line(&mut self) -> String {
        self.until(|outcome| outcome.stdout.contains(&b'\n')).text().lines().next().unwrap().to_owned()
    }

    pub(crate) fn finish(mut self) -> Outcome {
        while self.read() {}
        self.outcome
    }
}
