//! Environment variables, settings files, and pipes in place of files.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use test_ports::Ports;
use test_wait::blocking::eventually;

use crate::support::{command, text};

/// The binary with the words of `line` as its arguments, in the directory `dir`.
fn command_in(dir: &Path, line: &str) -> Command {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(dir);
    command
}

/// Starts a command and writes `input` to its standard input, which is a pipe.
fn spawn_with(command: &mut Command, input: &[u8]) -> Child {
    let mut child = command.stdin(Stdio::piped()).spawn().expect("the binary starts");
    // The command may exit before it reads anything.
    let _ = child.stdin.take().expect("the input is piped").write_all(input);
    child
}

fn run_with(mut command: Command, input: &[u8]) -> Output {
    let child = spawn_with(command.stdout(Stdio::piped()).stderr(Stdio::piped()), input);
    child.wait_with_output().expect("the binary exits")
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, message: &str) {
    let stderr = text(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(message), "{}: {stderr}", output.status);
}

/// A one-node cluster whose settings came through a pipe.
struct Node {
    child: Child,
    api: String,
    _ports: Ports,
}

impl Node {
    fn start(dir: &Path) -> Self {
        let ports = Ports::take(1);
        let api = ports.socket(0).to_string();
        let settings = format!(
            "name = 'n'\ndata_dir = 'data'\nbootstrap_expect = 1\nlisten_api = '{api}'\n\
             listen_peer = '127.0.0.1:0'\nlisten_http = '127.0.0.1:0'\n"
        );
        let line = format!("server --config /dev/stdin --exit-with-parent {}", std::process::id());
        let child = spawn_with(command_in(dir, &line).stderr(Stdio::null()), settings.as_bytes());
        let node = Self { child, api, _ports: ports };
        eventually("the node serves", || node.run(dir, "list").status.success());
        node
    }

    fn run(&self, dir: &Path, line: &str) -> Output {
        let servers = format!(" {0} , {0},", self.api);
        command_in(dir, line).env("SANDKEEPER_SERVERS", servers).output().expect("the binary runs")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_node_takes_its_settings_from_a_pipe_and_advertises_the_port_that_it_binds() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path());
    assert!(dir.path().join("data/node.toml").exists(), "paths are relative to the working directory");
    let members = node.run(dir.path(), "cluster members -o json").stdout;
    let members: serde_json::Value = serde_json::from_slice(&members).unwrap();
    std::net::TcpStream::connect(members["members"][0]["peer_address"].as_str().unwrap()).unwrap();
}

#[test]
fn a_backup_goes_through_pipes() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, node) = (dir.path(), Node::start(dir.path()));
    let piped = node.run(dir, "cluster backup -");
    assert_ends(&piped, 0, "state digest");

    let fifo = dir.join("fifo");
    mkfifo(&fifo, Mode::S_IRWXU).unwrap();
    let reader = std::thread::spawn(move || fs::read(fifo).unwrap());
    assert_ends(&node.run(dir, "cluster backup fifo"), 0, "state digest");
    let through_fifo = reader.join().unwrap();

    let restore = |source: &str, to: &str, input: &[u8]| {
        run_with(command_in(dir, &format!("cluster restore {source} --name n --data-dir {to}")), input)
    };
    assert_ends(&restore("-", "a", &piped.stdout), 0, "");
    assert_ends(&restore("/dev/stdin", "b", &through_fifo), 0, "");
    assert!(dir.join("a/node.toml").exists() && dir.join("b/node.toml").exists());
    assert_ends(&restore("-", "c", b""), 1, "standard input is not a usable backup: it is empty");
    assert_ends(&restore("-", "c", b"\x1f\x8b gzip"), 1, "compressed");
    assert_ends(&restore("-", "c", &piped.stdout[..piped.stdout.len() - 1]), 1, "not a usable backup");
    assert!(!dir.join("c").exists() && !dir.join("-").exists());

    let mut full = command_in(dir, &format!("cluster backup - --servers {}", node.api));
    let full = full.stdout(File::options().write(true).open("/dev/full").unwrap()).output().unwrap();
    assert_ends(&full, 1, "cannot write the backup to standard output");
}

#[test]
fn invalid_paths_names_and_addresses_are_rejected_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (line, code, message) in [
        ("server --data-dir -", 2, "standard input"),
        ("agent --data-dir -", 2, "standard input"),
        ("dev --data-dir -", 2, "standard input"),
        ("cluster restore b --data-dir -", 2, "standard input"),
        ("agent --data-dir d --registry-config -", 2, "standard input"),
        ("inspect -", 2, "standard input"),
        ("inspect /dev/stdin --verify", 1, "is a file or a pipe"),
        ("cluster restore b --data-dir d --name=", 2, "the node name is empty"),
        ("cluster add ::1:7601", 2, "brackets"),
        ("list --servers 127.0.0.1:0", 2, "from 1 to 65535"),
        ("list --servers ,", 2, "--servers"),
        ("create a --memory 512", 2, "did you mean 512MiB"),
        ("agent --data-dir d --plain-http http://a:1", 2, "URL"),
    ] {
        assert_ends(&run_with(command_in(dir.path(), line), b""), code, message);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn an_empty_variable_counts_as_unset_unless_it_is_a_name_or_an_address() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str, empty: &str, settings: &str| {
        let mut command = command_in(dir.path(), line);
        command.envs(empty.split(' ').map(|name| (format!("SANDKEEPER_{name}"), "")));
        run_with(command, settings.as_bytes())
    };
    // Each error is about the file's value, so the variable did not override it.
    let empty = "DATA_DIR LISTEN_API LOST_AFTER PLACEMENT LOG_FORMAT ADVERTISE_API";
    let ended = run("server --config -", empty, "data_dir = 'd'\nadvertise_api = 'a'");
    assert_ends(&ended, 2, "standard input:2: key `advertise_api`");
    let empty = "SLOTS MEMORY LABELS NETWORK_NAT POOL REGISTRY_CONFIG";
    let ended = run("agent --config - --data-dir d", empty, "servers = ['a']");
    assert_ends(&ended, 2, "standard input:1: key `servers`");
    assert_ends(&run("server --data-dir d", "CONFIG NAME", ""), 2, "SANDKEEPER_NAME: the node name is empty");
    assert_ends(&run("list", "SERVERS", ""), 2, "--servers");
    assert_ends(&run("agent --data-dir d", "HOST", ""), 2, "SANDKEEPER_HOST: invalid host");
}

#[test]
fn only_an_agent_that_has_run_before_skips_an_invalid_server() {
    let dir = tempfile::tempdir().unwrap();
    // The later error keeps the agent from starting.
    let line =
        "agent --data-dir . --servers 127.0.0.1:1,nohost --runtime containerd --registry-config /dev/stdin";
    assert_ends(
        &run_with(command_in(dir.path(), line), b""),
        2,
        "error: --servers or SANDKEEPER_SERVERS: invalid control node address",
    );
    fs::write(dir.path().join("ledger"), "").unwrap();
    assert_ends(
        &run_with(command_in(dir.path(), line), b""),
        2,
        "warning: --servers or SANDKEEPER_SERVERS: invalid control node address",
    );
}

#[test]
fn a_settings_file_past_a_limit_is_a_usage_error_under_a_memory_cap() {
    const LIMIT: usize = 256 << 10;
    let dotted = "a.".repeat(70);
    let tables: Vec<_> = (0..1700).map(|line| format!("k{line}.{dotted}a=1\n")).collect();
    for (content, code, message) in [
        ("#".repeat(LIMIT), 2, "`data_dir` is not set"),
        ("#".repeat(LIMIT + 1), 2, "size limit of 256 KiB"),
        (format!("a = {}{}", "[".repeat(80), "]".repeat(80)), 1, "unknown key"),
        (format!("a = {}{}", "[".repeat(81), "]".repeat(81)), 2, "depth limit of 80"),
        (format!("a = {}", "[".repeat(LIMIT - 4)), 2, "depth limit of 80"),
        (format!("{}a = 1", "a.".repeat(1000)), 2, "depth limit of 80"),
        (format!("a = {}1{}", format!("{{{dotted}a=").repeat(79), "}".repeat(79)), 1, "unknown key"),
        (tables.concat(), 1, "unknown key"),
    ] {
        let mut capped = Command::new("/bin/sh");
        capped.args([
            "-c",
            "ulimit -d 1000000 && exec \"$0\" server --config -",
            env!("CARGO_BIN_EXE_sandkeeper"),
        ]);
        capped.env_clear();
        assert_ends(&run_with(capped, content.as_bytes()), code, message);
    }
}
