//! Tasks beside the workload.

use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_task::Task::Command;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use test_wait::eventually;

use super::*;
use crate::runtime::exec::ExecError;
use crate::runtime::supervisor::Task;
use crate::runtime::supervisor::testing::{command, run, run_in, sh, start};

impl Agent {
    async fn running(&self) -> String {
        let id = fresh_id();
        self.runtime.create(order(&id, "exec sleep 600")).await.unwrap();
        id
    }

    async fn exec(&self, id: &str, command: v1::ExecCommand) -> Task {
        start(&self.runtime, id, Command(command)).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_where_the_workload_does() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(&id, "echo > mine; sleep 600");
    Arc::make_mut(&mut order.spec).envs.insert("RUST_LOG".to_owned(), "info".to_owned());
    agent.runtime.create(order).await.unwrap();
    eventually("it has begun", async || agent.runtime.shims.work(&id).join("mine").exists()).await;
    let mut spec =
        sh("ls; echo $RUST_LOG $EXTRA $SANDKEEPER_SANDBOX_ID; echo oops >&2; ulimit -c; cat; exit 7");
    spec.envs.extend(["EXTRA", shim::ID_VARIABLE].map(|name| (name.to_owned(), "more".to_owned())));
    let done = agent.exec(&id, v1::ExecCommand { stdin: true, ..spec }).await.feed(b"input").await;
    assert_eq!(String::from_utf8_lossy(&done.stdout), format!("mine\ninfo more {id}\n0\ninput"));
    assert_eq!((done.stderr.as_str(), done.exited.exit_code), ("oops\n", 7));
    let elsewhere = v1::ExecCommand { working_dir: "/usr".to_owned(), ..sh("pwd; kill -9 $$") };
    let done = run(&agent.runtime, &id, Command(elsewhere)).await;
    assert_eq!((&done.stdout[..], done.exited.exit_code), (&b"/usr\n"[..], 137));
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
    let seen = run_in(&agent.runtime, &id, script).await;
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
async fn a_terminal_has_its_size_and_passes_keys_on() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let script =
        "tty; stty size; trap 'stty size' WINCH; trap 'exit 6' INT; echo ready; while :; do sleep 0.01; done";
    let terminal = Some(v1::TerminalSize { rows: 33, columns: 101 });
    let mut task = agent.exec(&id, v1::ExecCommand { terminal, stdin: true, ..sh(script) }).await;
    let shown = task.wait_for("ready").await;
    assert!(shown.contains("/dev/pts/") && shown.contains("33 101"), "{shown}");
    task.send(Input::Resize(v1::TerminalSize { rows: 44, columns: 99 })).await;
    task.wait_for("44 99").await;
    // Ctrl-C.
    task.send(Input::Stdin("\x03".into())).await;
    assert_eq!(task.finish().await.exited.exit_code, 6);
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_gets_signals_and_ends_when_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let mut task = agent.exec(&id, sh("trap 'exit 9' USR1; echo ready; while :; do sleep 0.01; done")).await;
    task.wait_for("ready").await;
    task.send(Input::Signal(Signal::SIGUSR1 as i32)).await;
    assert_eq!(task.finish().await.exited.exit_code, 9);

    // Any remaining processes of the first command are exiting.
    let before = processes(&id);
    let mut task = agent.exec(&id, sh("sh -c 'sleep 600; :' & echo ready; sleep 600; wait")).await;
    task.wait_for("ready").await;
    assert!(!processes(&id).is_subset(&before));
    drop(task);
    eventually("all of it is gone", async || processes(&id).is_subset(&before)).await;
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_supervisor_serves_all_tasks_and_agents_and_is_replaced_if_it_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let first = poor_agent(dir.path()).await;
    let id = first.running().await;
    // The parent of a command's monitor.
    let script = "cut -d ' ' -f 4 /proc/$PPID/stat";
    let racing = futures::future::join_all((0..4).map(|_| run_in(&first.runtime, &id, script))).await;
    assert!(racing.iter().all(|pid| *pid == racing[0]), "{racing:?}");
    first.kill().await;
    let second = poor_agent(dir.path()).await;
    second.runtime.recover().await.unwrap();
    assert_eq!(run_in(&second.runtime, &id, script).await, racing[0]);

    let supervisor = racing[0].trim().parse().unwrap();
    assert!(processes(&id).contains(&supervisor));
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(supervisor), Signal::SIGKILL).unwrap();
    let socket = second.runtime.shims.guards.dir(&id).path().join("supervisor.sock");
    eventually("it is gone", async || std::os::unix::net::UnixStream::connect(&socket).is_err()).await;
    assert_ne!(run_in(&second.runtime, &id, script).await, racing[0]);
    second.runtime.remove(&id, Duration::ZERO).await.unwrap();
    assert_eq!(second.runtime.connect(&id).await.unwrap_err(), ExecError::NotRunning);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_cannot_start_reports_why() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = agent.running().await;
    let elsewhere = v1::ExecCommand { working_dir: "/no/such".to_owned(), ..sh("true") };
    let other_user = v1::ExecCommand { user: "nobody".to_owned(), ..sh("true") };
    for (command, kind, text) in [
        (command(&["no-such-program"]), TunnelFailureKind::ProgramNotFound, "no-such-program: No such"),
        (command(&["/usr"]), TunnelFailureKind::CanNotStart, "/usr"),
        (elsewhere, TunnelFailureKind::CanNotStart, "/no/such"),
        (other_user, TunnelFailureKind::NotSupported, "user"),
    ] {
        let failure = start(&agent.runtime, &id, Command(command)).await.err().unwrap();
        assert!(failure.kind() == kind && failure.reason.contains(text), "{failure:?}");
    }
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn without_namespaces_commands_end_with_their_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = poor_agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(&id, "exec sleep 600");
    Arc::make_mut(&mut order.spec).memory_bytes = 16 << 20;
    agent.runtime.create(order).await.unwrap();
    let mut task =
        agent.exec(&id, sh("(env -i setsid sleep 600 & echo $! > unmarked); ulimit -d; sleep 600")).await;
    assert_eq!(task.wait_for("\n").await, "16384\n", "without control groups, an rlimit bounds its memory");
    let unmarked = fs::read_to_string(agent.runtime.shims.work(&id).join("unmarked")).unwrap();
    let unmarked = procfs::process::Process::new(unmarked.trim().parse().unwrap()).unwrap();
    eventually("it has no environment", async || unmarked.cmdline().unwrap() == ["sleep", "600"]).await;
    agent.runtime.end(&id, TIMEOUT).await.unwrap();
    let (_, done) = tokio::join!(agent.exit(&id), task.finish());
    assert_eq!(done.exited.exit_code, 137);
    assert_eq!(processes(&id), BTreeSet::new(), "nothing is left when the exit is reported");
    assert!(!unmarked.is_alive());
}
