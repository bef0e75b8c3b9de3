//! Log levels, and long-running commands whose output nobody reads.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_ports::Ports;
use test_wait::LONG;
use test_wait::blocking::eventually;

use crate::support::{command, text};

/// A process whose standard output and standard error are one full socket, like that of a stalled journald.
struct Unread {
    child: Child,
    reader: UnixStream,
}

impl Unread {
    fn start(mut command: Command) -> Self {
        let (mut output, reader) = UnixStream::pair().expect("a socket pair");
        output.set_nonblocking(true).expect("a socket can be non-blocking");
        while output.write(b"\n").is_ok() {}
        output.set_nonblocking(false).expect("a socket can be blocking");
        reader.set_read_timeout(Some(LONG)).expect("a socket can have a timeout");
        let copy = || OwnedFd::from(output.try_clone().expect("a socket can be duplicated"));
        let child = command.stdout(copy()).stderr(copy()).spawn().expect("the binary can be run");
        Self { child, reader }
    }

    /// Sends SIGTERM, and returns the exit code.
    fn terminate(&mut self) -> Option<i32> {
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGTERM).expect("it can be signalled");
        eventually("the process exits", || self.child.try_wait().expect("it is a child").is_some());
        self.child.wait().expect("it has exited").code()
    }

    fn read_until(&self, wanted: &str) {
        let mut lines = BufReader::new(&self.reader).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains(wanted)), "{wanted:?} was not logged");
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn succeeds(api: &str, line: &str) -> bool {
    let output = command(&["--servers", api]).args(line.split(' ')).output();
    output.expect("the binary can be run").status.success()
}

fn server(dir: &Path, ports: &Ports) -> Command {
    let ports = ports.addresses();
    let mut server = command(&["server", "--name", "n0", "--bootstrap-expect", "1"]);
    server.args(["--listen-api", &ports[0], "--listen-peer", &ports[1], "--listen-http", &ports[2]]);
    server.arg("--data-dir").arg(dir.join("n0")).env_remove("RUST_LOG");
    server
}

#[test]
fn a_server_and_an_agent_work_and_stop_while_their_logs_are_not_read() {
    let (dir, ports) = (tempfile::tempdir().expect("a temporary directory"), Ports::take(3));
    let api = &ports.addresses()[0];
    let mut node = Unread::start(server(dir.path(), &ports));
    let mut agent = command(&["agent", "--servers", api, "--agent-id", "a", "--runtime", "simulated"]);
    agent.arg("--data-dir").arg(dir.path().join("a"));
    let mut agent = Unread::start(agent);
    eventually("a sandbox runs", || succeeds(api, "create web --request-id r --mode strong -- sleep 60"));
    assert_eq!(agent.terminate(), Some(0));
    node.read_until("started");
    assert_eq!(node.terminate(), Some(0));
    node.read_until("this node is shutting down");
}

#[test]
fn dev_starts_and_stops_while_its_output_is_not_read() {
    let ports = Ports::consecutive(10);
    let (api, port) = (ports.socket(0).to_string(), ports.socket(0).port().to_string());
    let mut dev = Unread::start(command(&["dev", "--nodes", "1", "--agents", "0", "--base-port", &port]));
    eventually("the cluster serves", || succeeds(&api, "list"));
    assert_eq!(dev.terminate(), Some(0));
}

#[test]
fn a_misspelled_level_is_rejected_wherever_it_is_set() {
    let (dir, ports) = (tempfile::tempdir().expect("a temporary directory"), Ports::take(3));
    let mut commands = [(); 3].map(|()| server(dir.path(), &ports));
    commands[0].args(["--log-level", "warning"]);
    commands[1].env("SANDKEEPER_LOG_LEVEL", "warning");
    commands[2].env("SANDKEEPER_LOG_LEVEL", "").env("RUST_LOG", "warning");
    for mut command in commands.into_iter().chain([command(&["dev", "--log-level", "warning"])]) {
        let output = command.output().expect("the binary can be run");
        let message = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains("`warning` is not a log level; expected off, error, warn,"), "{message}");
    }
}

#[test]
fn an_empty_level_is_the_default() {
    let (dir, ports) = (tempfile::tempdir().expect("a temporary directory"), Ports::take(3));
    let mut server = server(dir.path(), &ports);
    server.env("SANDKEEPER_LOG_LEVEL", "").env("RUST_LOG", "");
    Unread::start(server).read_until("INFO");
}
