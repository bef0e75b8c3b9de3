//! Runs tasks in the sandboxes of the runtimes' tests.

use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task as Wanted;
use tokio::time::timeout;

use super::Task;
use crate::runtime::Runtime;

/// No test waits longer for anything.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What a task sent until it exited.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Finished {
    pub(in crate::runtime) stdout: Vec<u8>,
    pub(in crate::runtime) stderr: String,
    pub(in crate::runtime) results: Vec<v1::TaskResult>,
    pub(in crate::runtime) exited: v1::ExecExited,
}

impl Finished {
    /// The output of a task that has succeeded.
    pub(in crate::runtime) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.stdout).into_owned();
        assert_eq!(self.exited.exit_code, 0, "{text}{}", self.stderr);
        text
    }
}

pub(in crate::runtime) fn command(words: &[&str]) -> v1::ExecCommand {
    v1::ExecCommand { command: words.iter().map(|word| (*word).to_owned()).collect(), ..Default::default() }
}

pub(in crate::runtime) fn sh(script: &str) -> v1::ExecCommand {
    command(&["sh", "-c", script])
}

pub(in crate::runtime) fn read_files(path: &str) -> Wanted {
    Wanted::ReadFiles(v1::ReadFiles { path: path.to_owned(), ..Default::default() })
}

pub(in crate::runtime) async fn start(
    runtime: &impl Runtime,
    sandbox_id: &str,
    task: Wanted,
) -> Result<Task, v1::TunnelFailure> {
    let connection = runtime.connect(sandbox_id).await.unwrap().expect("the sandbox has a supervisor");
    connection.start(&v1::ExecTask::from(task)).await
}

/// Runs a task that reads no input.
pub(in crate::runtime) async fn run(runtime: &impl Runtime, sandbox_id: &str, task: Wanted) -> Finished {
    start(runtime, sandbox_id, task).await.unwrap().finish().await
}

/// Runs a script that succeeds, and returns its output and errors.
pub(in crate::runtime) async fn run_in(runtime: &impl Runtime, sandbox_id: &str, script: &str) -> String {
    run(runtime, sandbox_id, Wanted::Command(sh(&format!("exec 2>&1; {script}")))).await.text()
}

impl Task {
    pub(in crate::runtime) async fn send(&mut self, input: Input) {
        self.inputs.send(&v1::ExecInput { input: Some(input) }).await.unwrap();
    }

    /// Sends all of standard input, and waits for the exit.
    pub(in crate::runtime) async fn feed(mut self, input: &[u8]) -> Finished {
        self.send(Input::Stdin(input.to_vec().into())).await;
        // A copy may exit as soon as its archive is complete.
        let end = v1::ExecInput { input: Some(Input::EndOfStdin(v1::EndOfInput {})) };
        let _ = self.inputs.send(&end).await;
        self.finish().await
    }

    /// Reads until standard output contains `what`.
    pub(in crate::runtime) async fn wait_for(&mut self, what: &str) -> String {
        let mut text = String::new();
        while !text.contains(what) {
            match timeout(TIMEOUT, self.outputs.next()).await.unwrap().unwrap() {
                Output::Stdout(data) => text += &String::from_utf8_lossy(&data),
                Output::Exited(exited) => panic!("{exited:?} before {what:?}: {text}"),
                _ => {}
            }
        }
        text
    }

    pub(in crate::runtime) async fn finish(mut self) -> Finished {
        let mut finished = Finished::default();
        loop {
            match timeout(TIMEOUT, self.outputs.next()).await.unwrap().unwrap() {
                Output::Stdout(data) => finished.stdout.extend_from_slice(&data),
                Output::Stderr(data) => finished.stderr += &String::from_utf8_lossy(&data),
                Output::Result(result) => finished.results.push(result),
                Output::Exited(exited) => return Finished { exited, ..finished },
                _ => {}
            }
        }
    }
}
