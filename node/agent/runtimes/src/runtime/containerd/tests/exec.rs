//! Commands and copies in a container that has no supervisor.

use test_wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::runtime::exec::{Exec, ExecEnd, ExecError, Size};

fn sh(script: &str) -> ExecSpec {
    ExecSpec { command: ["sh", "-c", script].map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

/// An agent that has recovered the container `a`. As in release 0.1.0, its workload is process 1 and nothing of the
/// agent's program is mounted.
async fn upgraded_agent(containerd: &Containerd) -> Agent {
    let agent = agent(containerd).await;
    let labels = record::labels(&order("a", "").spec, &agent.runtime.shared.owner, None);
    let labels: Vec<_> = labels.iter().map(|(key, value)| format!("--label={key}={value}")).collect();
    let cgroup = format!("--cgroup={}", agent.runtime.shared.cgroup("a").display());
    let mut arguments = vec!["run", "--detach", "--null-io", &cgroup];
    arguments.extend(labels.iter().map(String::as_str).chain([BUSYBOX, "a", "sleep", "600"]));
    containerd.ctr(&arguments);
    assert_eq!(agent.runtime.recover().await.unwrap()[0].phase, Phase::Running);
    assert!(agent.runtime.connect("a").await.unwrap().is_none());
    agent
}

/// Sends `input` and waits for the exit. Returns stdout, stderr and the exit code.
async fn to_its_end(exec: Exec, input: &[u8]) -> (Vec<u8>, String, ExecEnd) {
    let Exec { stdin, mut stdout, stderr, requests: _held, end, .. } = exec;
    let (mut output, mut errors) = (Vec::new(), String::new());
    let write = async {
        if let Some(mut stdin) = stdin {
            stdin.write_all(input).await.unwrap();
        }
    };
    let read_errors = async {
        if let Some(mut stderr) = stderr {
            stderr.read_to_string(&mut errors).await.unwrap();
        }
    };
    let all = async { tokio::join!(write, stdout.read_to_end(&mut output), read_errors, end).3 };
    let end = timeout(TIMEOUT, all).await.expect("it ends in time");
    (output, errors, end)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_container_of_release_0_1_0_still_runs_commands_and_copies() {
    let containerd = Containerd::busybox();
    let agent = upgraded_agent(&containerd).await;
    let spec = ExecSpec { stdin: true, ..sh("cat; echo oops >&2; exit 7") };
    let exec = agent.runtime.exec("a", spec).await.unwrap();
    assert_eq!(to_its_end(exec, b"hello").await, (b"hello".to_vec(), "oops\n".to_owned(), Ok(7)));
    let exec =
        agent.runtime.exec("a", sh("grep -E 'CapBnd|NoNewPrivs|Seccomp:' /proc/self/status")).await.unwrap();
    let (own, ..) = to_its_end(exec, b"").await;
    let exec =
        agent.runtime.exec("a", sh("grep -E 'CapBnd|NoNewPrivs|Seccomp:' /proc/1/status")).await.unwrap();
    assert_eq!(to_its_end(exec, b"").await.0, own, "it has no more rights than the container's own command");
    let terminal = Some(Size { rows: 33, columns: 101 });
    let exec = agent.runtime.exec("a", ExecSpec { terminal, ..sh("sleep 0.2; stty size") }).await.unwrap();
    let (shown, ..) = to_its_end(exec, b"").await;
    assert_eq!(String::from_utf8_lossy(&shown).trim(), "33 101");
    let missing = ExecSpec { command: vec!["no-such-program".to_owned()], ..ExecSpec::default() };
    assert!(matches!(agent.runtime.exec("a", missing).await.unwrap_err(), ExecError::NotFound(_)));

    let read = FilesTask::Read { path: "/etc/passwd".into() };
    let (stream, errors, end) = to_its_end(agent.runtime.copy("a", read).await.unwrap(), b"").await;
    assert_eq!((errors.as_str(), end), ("", Ok(0)));
    let write = FilesTask::Write { path: "/tmp/copy".into(), into_directory: false };
    assert_eq!(to_its_end(agent.runtime.copy("a", write).await.unwrap(), &stream).await.2, Ok(0));
    let exec = agent.runtime.exec("a", sh("cmp /etc/passwd /tmp/copy")).await.unwrap();
    assert_eq!(to_its_end(exec, b"").await.2, Ok(0));

    // The caller disconnects.
    let exec = agent.runtime.exec("a", sh("trap '' HUP TERM; while :; do sleep 0.1; done")).await.unwrap();
    drop(exec);
    let dir = agent.runtime.shared.guards.dir("a").path().to_owned();
    eventually("all files of commands are gone", async || !has_exec_files(&dir)).await;
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&containerd);
}

/// The reader does not have to wait for the drain timeout.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn output_ends_with_its_command() {
    let containerd = Containerd::busybox();
    let agent = upgraded_agent(&containerd).await;
    let exec = agent.runtime.exec("a", sh("echo done")).await.unwrap();
    let Exec { mut stdout, mut stderr, requests: _held, end, drain_timeout, .. } = exec;
    let (mut output, mut errors) = (Vec::new(), Vec::new());
    let read = async {
        stdout.read_to_end(&mut output).await.unwrap();
        stderr.as_mut().unwrap().read_to_end(&mut errors).await.unwrap();
    };
    let (ended, read) = tokio::join!(end, timeout(drain_timeout, read));
    assert_eq!((ended, read.is_ok()), (Ok(0), true));
    assert_eq!((&output[..], &errors[..]), (&b"done\n"[..], &b""[..]));
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
}

/// containerd discards a command's output 2 s after it is asked to delete the command.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_slow_reader_loses_no_output() {
    const BYTES: usize = 100_000;
    let containerd = Containerd::busybox();
    let agent = upgraded_agent(&containerd).await;
    let exec = agent.runtime.exec("a", sh(&format!("head -c {BYTES} /dev/zero"))).await.unwrap();
    let Exec { mut stdout, stderr: _held, requests: _also_held, end, .. } = exec;
    assert_eq!(end.await, Ok(0));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let mut output = Vec::new();
    let read = timeout(TIMEOUT, stdout.read_to_end(&mut output));
    // The output ends only once the command is deleted, which waits for the reader.
    let _ = timeout(Duration::from_secs(1), read).await;
    assert_eq!(output.len(), BYTES);
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
}
