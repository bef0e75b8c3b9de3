//! Commands beside the workload.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};

use super::*;
use crate::runtime::exec::{Exec, ExecEnd, ExecError, ExecRequest, ExecSpec, Size};

fn sh(script: &str) -> ExecSpec {
    ExecSpec { command: ["sh", "-c", script].map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

/// Reads to the end; a terminal's lines end in `\r\n`.
async fn text(from: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut text = String::new();
    from.read_to_string(&mut text).await.unwrap();
    text.replace('\r', "")
}

/// Reads until `what` was said.
async fn wait_for(from: &mut (impl AsyncReadExt + Unpin), what: &str) -> String {
    let mut heard = Vec::new();
    let read = async {
        while !String::from_utf8_lossy(&heard).contains(what) {
            assert_ne!(from.read_buf(&mut heard).await.unwrap(), 0, "{}", String::from_utf8_lossy(&heard));
        }
    };
    timeout(TIMEOUT, read).await.unwrap_or_else(|_| panic!("never {what:?}"));
    String::from_utf8_lossy(&heard).into_owned()
}

impl Agent {
    async fn running(&self) -> String {
        let id = fresh_id();
        self.runtime.create(order(&id, "sleep 600")).await.unwrap();
        id
    }

    async fn exec(&self, id: &str, spec: ExecSpec) -> Exec {
        self.runtime.exec(id, spec).await.unwrap()
    }

    /// Runs it to its end.
    async fn output_of(&self, id: &str, spec: ExecSpec) -> (String, String, ExecEnd) {
        let Exec { stdin, mut stdout, stderr, requests: _held, end, .. } = self.exec(id, spec).await;
        drop(stdin);
        let mut stderr = stderr.unwrap();
        let all = async { tokio::join!(text(&mut stdout), text(&mut stderr), end) };
        timeout(TIMEOUT, all).await.expect("it ends in time")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_where_the_workload_does() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(&id, "echo > mine; sleep 600");
    Arc::make_mut(&mut order.spec).envs.insert("LEVEL".to_owned(), "info".to_owned());
    agent.runtime.create(order).await.unwrap();
    until("it has begun", || agent.runtime.shared.work(&id).join("mine").exists()).await;
    let mut spec = sh("ls; echo $LEVEL $EXTRA; echo oops >&2; ulimit -c; cat; exit 7");
    spec.envs.insert("EXTRA".to_owned(), "more".to_owned());
    let (stdout, stderr, end) = agent.output_of(&id, spec).await;
    assert_eq!((stdout.as_str(), stderr.as_str(), end), ("mine\ninfo more\n0\n", "oops\n", Ok(7)));
    let elsewhere = ExecSpec { working_dir: "/usr".to_owned(), ..sh("pwd; kill -9 $$") };
    assert_eq!(agent.output_of(&id, elsewhere).await, ("/usr\n".to_owned(), String::new(), Ok(137)));
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&id);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn a_command_joins_the_namespaces_and_control_groups_of_its_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let agent = root_agent(dir.path()).await;
    let id = agent.running().await;
    let script = "hostname; ls -d /proc/[0-9]* | wc -l; cat /proc/self/cgroup; readlink /proc/1/ns/mnt /proc/self/ns/mnt";
    let (seen, ..) = agent.output_of(&id, sh(script)).await;
    assert!(seen.starts_with("web\n"), "the sandbox's host name: {seen}");
    let processes: usize = seen.lines().nth(1).unwrap().trim().parse().unwrap();
    assert!(processes < 10, "it sees {processes} processes");
    let mounts: Vec<_> = seen.lines().rev().take(2).collect();
    assert_eq!(mounts[0], mounts[1], "the sandbox's mounts");
    assert!(seen.contains(&format!("/{id}\n")), "it is in the sandbox's groups: {seen}");
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&id);
}

#[tokio::test(flavor = "multi_thread")]
async fn input_goes_in_and_ends_and_binary_data_stays_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let exec = agent.exec(&id, ExecSpec { stdin: true, command: vec!["cat".to_owned()], ..sh("") }).await;
    let Exec { stdin, mut stdout, requests: _held, end, .. } = exec;
    let sent: Vec<u8> = (0..3_000_000u32).map(|index| (index.wrapping_mul(index) >> 7) as u8).collect();
    let mut stdin = stdin.unwrap();
    let write = async {
        stdin.write_all(&sent).await.unwrap();
        drop(stdin);
    };
    let mut received = Vec::new();
    let all = async { tokio::join!(write, stdout.read_to_end(&mut received), end) };
    let ((), read, end) = timeout(TIMEOUT, all).await.unwrap();
    assert_eq!((read.unwrap(), end), (sent.len(), Ok(0)));
    assert!(received == sent);
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_has_its_size_and_passes_keys_on() {
    // What is started in the background ignores Ctrl-C, and what it starts does too, unless it listens itself, as agents do.
    let _listening = signal(SignalKind::interrupt()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let script = "tty; stty size; trap 'stty size; exit 5' WINCH; echo ready; while :; do sleep 0.01; done";
    let terminal = Some(Size { rows: 33, columns: 101 });
    let exec = agent.exec(&id, ExecSpec { terminal, ..sh(script) }).await;
    let Exec { stdin, mut stdout, requests, end, stderr, .. } = exec;
    assert!(stderr.is_none());
    let resized = async {
        let heard = wait_for(&mut stdout, "ready").await;
        assert!(heard.contains("/dev/pts/") && heard.contains("33 101"), "{heard}");
        requests.send(ExecRequest::Resize(Size { rows: 44, columns: 99 })).await.unwrap();
        wait_for(&mut stdout, "44 99").await;
    };
    let ((), end) = tokio::join!(resized, end);
    assert_eq!(end, Ok(5));
    drop(stdin);

    // Ctrl-C reaches it too.
    let script = "trap 'echo stopped; exit 6' INT; echo ready; while :; do sleep 0.01; done";
    let exec = agent.exec(&id, ExecSpec { terminal, ..sh(script) }).await;
    let Exec { stdin, mut stdout, requests: _held, end, .. } = exec;
    let typed = async {
        wait_for(&mut stdout, "ready").await;
        // Ctrl-C.
        stdin.unwrap().write_all(b"\x03").await.unwrap();
        wait_for(&mut stdout, "stopped").await;
    };
    let ((), end) = tokio::join!(typed, end);
    assert_eq!(end, Ok(6));
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_told_signals_and_ends_when_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let script = "trap 'echo got it; exit 9' USR1; echo ready; while :; do sleep 0.01; done";
    // The shell says there that its `sleep` got the signal too.
    let Exec { mut stdout, stderr: _held, requests, end, .. } = agent.exec(&id, sh(script)).await;
    let output_of = async {
        wait_for(&mut stdout, "ready").await;
        requests.send(ExecRequest::Signal(Signal::SIGUSR1 as i32)).await.unwrap();
        wait_for(&mut stdout, "got it").await;
    };
    assert_eq!(tokio::join!(output_of, end).1, Ok(9));

    // What is still there of the first command is on its way out.
    let before = processes(&id);
    // It does not listen, and neither does its child.
    let script = "trap '' HUP TERM; sh -c 'sleep 600; :' & echo ready; sleep 600; wait";
    let mut exec = agent.exec(&id, sh(script)).await;
    wait_for(&mut exec.stdout, "ready").await;
    assert!(!processes(&id).is_subset(&before));
    drop(exec);
    until("all of it is gone", || processes(&id).is_subset(&before)).await;
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_came_later_runs_commands_too() {
    let dir = tempfile::tempdir().unwrap();
    let first = agent(dir.path()).await;
    let id = first.running().await;
    first.kill().await;
    let second = agent(dir.path()).await;
    second.runtime.recover().await.unwrap();
    assert_eq!(second.output_of(&id, sh("echo still here")).await.0, "still here\n");
    second.runtime.remove(&id, Duration::ZERO).await.unwrap();
    let error = second.runtime.exec(&id, sh("true")).await.unwrap_err();
    assert_eq!(error, ExecError::NotRunning);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_can_not_be_run_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let refused = async |spec| agent.runtime.exec(&id, spec).await.unwrap_err();
    let missing = ExecSpec { command: vec!["no-such-program".to_owned()], ..ExecSpec::default() };
    let error = refused(missing).await;
    assert!(
        matches!(&error, ExecError::NotFound(why) if why.starts_with("no-such-program: No such")),
        "{error:?}"
    );
    let dir = ExecSpec { command: vec!["/usr".to_owned()], ..ExecSpec::default() };
    assert!(matches!(refused(dir).await, ExecError::CanNotStart(_)));
    let error = refused(ExecSpec { working_dir: "/no/such".to_owned(), ..sh("true") }).await;
    assert!(matches!(&error, ExecError::CanNotStart(why) if why.contains("/no/such")), "{error:?}");
    let error = refused(ExecSpec { user: "nobody".to_owned(), ..sh("true") }).await;
    assert!(matches!(error, ExecError::NotSupported(_)), "{error:?}");
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_namespaces_commands_end_with_their_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = poor_agent(dir.path()).await;
    let id = agent.running().await;
    let mut exec = agent.exec(&id, sh("setsid sleep 600 & echo ready; sleep 600")).await;
    wait_for(&mut exec.stdout, "ready").await;
    agent.runtime.end(&id, TIMEOUT).await.unwrap();
    let (_, end) = tokio::join!(agent.exit(&id), exec.end);
    assert_eq!(end, Ok(137));
    assert_eq!(processes(&id), BTreeSet::new(), "nothing is left when the exit is told");
}
