//! The supervisor with a workload.

use std::fs::{Permissions, set_permissions};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;

use sandkeeper_proto::v1::{ExecCommand, TunnelFailureKind as Kind};
use test_wait::blocking::eventually;

use super::harness::{Supervisor, detached, shell};
use crate::{User, tree};

const NAMESPACE: [&str; 5] = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"];

fn with_workload(command: &[&str]) -> Supervisor {
    Supervisor::start_with(&[], |config| {
        config.workload = Some(command.iter().map(ToString::to_string).collect())
    })
}

#[test]
fn the_workload_gets_signals_and_sets_the_exit_code() {
    let script =
        "trap 'echo term >&2' TERM; trap 'exit 9' 37; echo ready; for i in $(seq 6000); do sleep 0.01; done";
    let mut supervisor = with_workload(&["sh", "-c", script]);
    let mut log = BufReader::new(supervisor.child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let pid = supervisor.child.id() as i32;
    assert_eq!(log.next().unwrap(), "ready");
    tree::signal_process(pid, fork::Signal::TERM);
    assert_eq!(log.next().unwrap(), "term");
    tree::signal_process(pid, tree::signal(37).unwrap());
    assert_eq!(supervisor.child.wait().unwrap().code(), Some(9));

    let mut killed = with_workload(&["sh", "-c", "kill -9 $$"]);
    assert_eq!((killed.report.as_str(), killed.child.wait().unwrap().code()), ("started", Some(137)));
    let missing = with_workload(&["no-such-program"]);
    assert!(missing.report.contains("program_not_found: true, reason: \"no-such-program: No such file"));
    assert!(with_workload(&["/etc"]).report.contains("false, reason: \"/etc: Permission denied"));
}

#[test]
#[ignore = "needs root"]
fn as_process_1_it_switches_users_reaps_orphans_and_survives_its_sandbox() {
    let script = "grep -E '^(Uid|Groups|CapPrm|CapEff)' /proc/self/status | xargs >/dev/stdout; \
        cat /proc/self/oom_score_adj; exec sleep 100 >&- 2>&-";
    let mut supervisor = Supervisor::start_with(&NAMESPACE, |config| {
        config.workload = Some(shell(script).command);
        config.user = Some(User { uid: 1234, gid: 1235, groups: vec![50], home: "/".into() });
        config.workload_oom_score_adj = Some(200);
    });
    let mut log = BufReader::new(supervisor.child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let none = "0".repeat(16);
    assert_eq!(
        log.next().unwrap(),
        format!("Uid: 1234 1234 1234 1234 Groups: 50 1235 CapPrm: {none} CapEff: {none}")
    );
    assert_eq!(log.next().unwrap(), "200");

    let run_as = |user: &str, script: &str| ExecCommand { user: user.into(), ..shell(script) };
    assert_eq!(supervisor.output(run_as("", "id -u >/dev/stdout; ! ls /proc/1/fd 2>&-")), "1234\n");
    assert_eq!(supervisor.output(run_as("root", "echo $(id -G) $HOME")), "0 /root\n");
    assert_eq!(supervisor.exec(run_as("no-such-user", "")).finish().failure().0, Kind::CanNotStart);
    assert_eq!(
        supervisor.call(detached("", run_as("no-such-user", ""))).finish().failure().0,
        Kind::NotFound
    );

    // The socket refuses other users of the sandbox, whatever its mode.
    for name in ["", "socket"] {
        set_permissions(supervisor.path(name), Permissions::from_mode(0o777)).unwrap();
    }
    let connect = "python3 -c \"import socket; s = socket.socket(socket.AF_UNIX); s.connect('socket'); print(s.recv(1))\"";
    assert_eq!(supervisor.output(run_as("", connect)), "b''\n");

    supervisor.output(run_as("", "for i in 1 2 3; do (tail --pid $$ -s 0.01 -f /dev/null >&- 2>&- &); done"));
    supervisor.exec(run_as("4321", "kill -9 -1")).finish();
    supervisor.output(run_as("root", "kill -9 1; kill -STOP 1"));
    // The supervisor, the workload, this command and its monitor.
    eventually("all orphans are reaped", || supervisor.output(shell("set /proc/[0-9]*; echo $#")) == "4\n");

    drop(supervisor.exec(run_as("root", "kill -9 -1")).stream.read_to_end(&mut Vec::new()));
    assert_eq!(supervisor.child.wait().unwrap().code(), Some(137));
}

#[test]
#[ignore = "needs root"]
fn a_fork_bomb_is_listed_and_killed() {
    // RLIMIT_NPROC counts the processes of one user, so this user must have no others.
    let uid = (2_000_000 + std::process::id()).to_string();
    let keep_access = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"];
    let limited = ["prlimit", "--nproc=24", "setpriv", "--pdeathsig=KILL", "--reuid", &uid];
    let supervisor = Supervisor::start_with(&[&NAMESPACE[..], &limited, &keep_access].concat(), |_| {});
    let bomb = "import os, time\nwhile True:\n  try: os.fork() or os.setsid()\n  except OSError: print(flush=True); time.sleep(0.05)";
    let command =
        ExecCommand { command: ["python3", "-c", bomb].map(String::from).into(), ..Default::default() };
    let mut call = supervisor.call(detached("bomb", command));
    call.line();
    let refused = supervisor.exec(shell("true")).finish();
    assert_eq!(
        refused.failure(),
        (
            Kind::TooMany,
            "cannot create a process: the sandbox has reached its limit of processes; stop some, or raise `processes` on its agent"
        )
    );
    assert_eq!(supervisor.list().len(), 1);
    supervisor.signal("bomb", 9, true);
    assert_eq!(call.finish().code(), 137);
    eventually("the bomb is gone", || {
        supervisor.exec(shell("set /proc/[0-9]*; echo $#")).finish().text() == "3\n"
    });
}
