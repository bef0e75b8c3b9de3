//! The shutdown of a sandbox that stops.

use std::fs;

use fork::Signal;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{ExecCommand, ShutDownTask, TerminalSize};
use test_wait::blocking::eventually;

use super::harness::{Supervisor, detached, exists, shell};
use crate::{PAUSE, tree};

/// Starts a process that creates the file `signalled` when it gets `signal`, and exits once the file `done` exists. It is the
/// child of a shell that the signal kills at once.
fn start_server(supervisor: &Supervisor, name: &str, signal: &str, terminal: Option<TerminalSize>) {
    let signalled = supervisor.path(&format!("signalled-{signal}"));
    let done = supervisor.path("done");
    let script = format!(
        "(trap '>>{}' {signal}; echo ready; until [ -e {} ]; do sleep 0.01; done); true",
        signalled.display(),
        done.display()
    );
    let mut call = supervisor.call(detached(name, ExecCommand { terminal, ..shell(&script) }));
    assert_eq!(call.line().trim(), "ready");
}

fn pausing() -> Supervisor {
    Supervisor::start_with(&[], |config| config.workload = Some(vec![PAUSE.to_owned()]))
}

#[test]
fn the_sandbox_lasts_until_named_processes_and_terminals_have_exited() {
    let mut supervisor = pausing();
    start_server(&supervisor, "db", "TERM", None);
    start_server(&supervisor, "", "HUP", Some(TerminalSize { rows: 24, columns: 80 }));
    let unnamed = supervisor.call(detached("", shell("exec sleep 600"))).started().process.unwrap().pid;

    assert_eq!(supervisor.call(Task::ShutDown(ShutDownTask {})).finish().code(), 0);
    eventually("the shells have exited", || {
        supervisor.list().iter().all(|process| process.pid == unnamed || process.exit_code.is_some())
    });
    tree::signal_process(supervisor.child.id() as i32, Signal::TERM);
    for name in ["signalled-TERM", "signalled-HUP"] {
        eventually(name, || supervisor.path(name).exists());
    }
    // An agent that has restarted repeats the request. The supervisor responds, and goes on waiting.
    for _ in 0..2 {
        assert_eq!(supervisor.call(Task::ShutDown(ShutDownTask {})).finish().code(), 0);
    }
    assert!(exists(unnamed));
    fs::write(supervisor.path("done"), "").unwrap();
    assert_eq!(supervisor.child.wait().unwrap().code(), Some(0));
    tree::signal_process(unnamed, Signal::KILL);
}

#[test]
fn without_a_workload_the_response_waits_instead() {
    let supervisor = Supervisor::start();
    start_server(&supervisor, "db", "TERM", None);
    let group = supervisor.list()[0].pid;
    let call = supervisor.call(Task::ShutDown(ShutDownTask {}));
    eventually("it is signalled", || supervisor.path("signalled-TERM").exists());
    fs::write(supervisor.path("done"), "").unwrap();
    assert_eq!(call.finish().code(), 0);
    assert!(
        rustix::process::test_kill_process_group(rustix::process::Pid::from_raw(group).unwrap()).is_err()
    );
}
