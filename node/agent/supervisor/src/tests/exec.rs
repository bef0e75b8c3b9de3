//! Commands that end with their caller.

use std::io::Write;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{self, ExecCommand, ProcessLimit, TunnelFailureKind as Kind};
use test_wait::blocking::eventually;

use super::harness::{Supervisor, exists, shell};
use crate::STDIN_WINDOW;

/// Prints the id of a descendant that has left its session, lost its parent, and ignores SIGHUP and SIGTERM.
pub(super) const ESCAPE: &str = "(setsid sh -c 'trap \"\" HUP TERM; echo $$; exec sleep 100' &); sleep 100";

#[test]
fn a_command_starts_clean_and_reports_its_streams_and_exit() {
    let inherit = ["sh", "-c", "trap '' HUP INT CHLD; exec \"$@\" 7</dev/null", "sh"];
    let supervisor = Supervisor::start_with(&inherit, |config| {
        config.envs.extend(["A", "B", "ID"].map(|name| (name.to_owned(), "sandbox".to_owned())));
        config.protected_envs = vec!["ID".into()];
        config.data_limit = Some(1 << 30);
    });
    let envs = ["B", "ID"].map(|name| (name.to_owned(), "task".to_owned())).into();
    let script = "cat; echo $A $B $ID $PWD $(ulimit -d); echo oops >/dev/stderr; exit 3";
    let outcome = supervisor.exec(ExecCommand { envs, working_dir: "/usr".into(), ..shell(script) }).finish();
    assert_eq!(outcome.text(), "sandbox task sandbox /usr 1048576\n");
    assert_eq!((&outcome.stderr[..], outcome.code()), (&b"oops\n"[..], 3));
    assert!(outcome.usage().peak_memory_bytes > 0 && outcome.usage().wall_time.is_some());

    let command = ["grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status"].map(String::from).into();
    for line in supervisor.output(ExecCommand { command, ..Default::default() }).lines() {
        // The C library reserves signals 32 and 33.
        assert_eq!(u64::from_str_radix(&line[8..], 16).unwrap() & !(0b11 << 31), 0, "{line}");
    }
    assert_eq!(supervisor.output(shell("ls /proc/$$/fd; cat /proc/$$/oom_score_adj")), "0\n1\n2\n1000\n");
    assert_eq!(supervisor.list(), []);
}

#[test]
fn a_command_that_cannot_start_reports_why() {
    let supervisor = Supervisor::start();
    let program = |name: &str| ExecCommand { command: vec![name.into()], ..Default::default() };
    for (command, kind, reason) in [
        (program("no-such-program"), Kind::ProgramNotFound, "no-such-program: No such file"),
        (program("/etc/passwd"), Kind::CanNotStart, "/etc/passwd: Permission denied"),
        (program("a\0b"), Kind::CanNotStart, "nul byte"),
        (ExecCommand::default(), Kind::CanNotStart, "the command is empty"),
        (
            ExecCommand { working_dir: "/nowhere".into(), ..shell("") },
            Kind::CanNotStart,
            "/nowhere: no such directory",
        ),
        (ExecCommand { user: "root".into(), ..shell("") }, Kind::NotSupported, "cannot select a user"),
    ] {
        let outcome = supervisor.exec(command).finish();
        assert!(outcome.failure().0 == kind && outcome.failure().1.contains(reason), "{outcome:?}");
        assert!(outcome.started.is_none());
    }
    assert_eq!(
        supervisor.call(Task::Stats(v1::StatsTask::default())).finish().failure().0,
        Kind::NotSupported
    );

    // Silent connections block no other, and the first of a burst is still served.
    let mut silent: Vec<_> = (0..200).map(|_| supervisor.connect()).collect();
    assert_eq!(supervisor.output(shell("echo alive")), "alive\n");
    let mut oversized = silent.remove(0);
    oversized.stream.write_all(&[0xff; 4]).unwrap();
    assert!(oversized.finish().failure().1.contains("exceeds the limit"));
    assert_eq!(supervisor.output(shell("echo alive")), "alive\n");
    drop(silent);
}

#[test]
fn large_streams_arrive_whole_and_each_input_is_acknowledged() {
    let supervisor = Supervisor::start();
    let data: Vec<u8> = (0..=250).cycle().take(STDIN_WINDOW).collect();
    let mut call = supervisor.exec(ExecCommand { stdin: true, ..shell("cat") });
    for round in 1..=4 {
        call.stdin(data.clone());
        call.until(|outcome| outcome.taken.len() == round);
    }
    call.end_stdin();
    let outcome = call.finish();
    assert!(outcome.stdout == data.repeat(4) && outcome.code() == 0);
    assert_eq!(outcome.taken, [STDIN_WINDOW as u64; 4]);

    // A command that reads nothing still gets signals, real-time ones too.
    let mut call = supervisor.exec(ExecCommand { stdin: true, ..shell("sleep 100; true") });
    call.started();
    call.stdin(data);
    call.send(Input::Signal(37));
    let outcome = call.finish();
    assert_eq!((outcome.code(), outcome.usage().signal), (128 + 37, 37));
}

#[test]
fn only_a_terminal_without_a_locale_gets_utf8() {
    let supervisor = Supervisor::start();
    let lang = |terminal, name: &str, value: &str| {
        let envs = [(name.to_owned(), value.to_owned())].into();
        supervisor.output(ExecCommand { terminal, envs, ..shell("echo $LANG") }).trim().to_owned()
    };
    let terminal = Some(v1::TerminalSize { rows: 24, columns: 80 });
    assert_eq!(lang(terminal, "LANG", ""), "C.UTF-8");
    assert_eq!(lang(terminal, "LANG", "de_DE"), "de_DE");
    assert_eq!(lang(terminal, "LC_CTYPE", "C"), "");
    assert_eq!(lang(None, "OTHER", ""), "");
}

#[test]
fn a_terminal_is_resized_and_ends_with_ctrl_d() {
    let supervisor = Supervisor::start();
    let script = "stty -echo; echo $TERM $(stty size </dev/tty); cat; stty size >&2";
    let terminal = Some(v1::TerminalSize { rows: 30, columns: 90 });
    let mut call = supervisor.exec(ExecCommand { terminal, ..shell(script) });
    assert_eq!(call.line(), "xterm 30 90");
    call.send(Input::Resize(v1::TerminalSize { rows: 40, columns: 100 }));
    call.stdin("typed\n");
    call.end_stdin();
    let outcome = call.finish();
    assert_eq!((outcome.text().as_str(), outcome.code()), ("xterm 30 90\r\ntyped\r\n40 100\r\n", 0));
    assert_eq!(outcome.taken, [6]);
}

#[test]
fn an_abandoned_command_is_asked_to_exit_and_then_killed_with_its_descendants() {
    let supervisor = Supervisor::start();
    let script = format!("trap 'echo >asked; exit' HUP TERM; {ESCAPE}");
    let mut call = supervisor.exec(ExecCommand { stdin: true, ..shell(&script) });
    let escaped = call.line();
    // The monitor must notice the hangup although it has stopped reading.
    call.stdin(vec![0; STDIN_WINDOW]);
    call.stdin(vec![0; STDIN_WINDOW]);
    drop(call);
    eventually("the descendant is killed", || !exists(&escaped));
    assert!(supervisor.path("asked").exists());
}

#[test]
fn a_task_does_not_start_after_its_caller_disconnects() {
    let supervisor = Supervisor::start();
    let pid = Pid::from_raw(supervisor.child.id() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    supervisor.exec(shell("true")).shut_down();
    kill(pid, Signal::SIGCONT).unwrap();
    assert_eq!(supervisor.exec(shell("true")).started().process.unwrap().process_id, 1);
}

#[test]
fn a_timeout_kills_all_descendants() {
    let supervisor = Supervisor::start();
    let start = |script: &str| {
        let timeout = Some(prost_types::Duration { seconds: 2, nanos: 0 });
        supervisor.call(Task::Start(v1::StartTask {
            command: Some(shell(script)),
            timeout,
            ..Default::default()
        }))
    };
    let (running, left) = (start(ESCAPE), start("sleep 100 >/dev/null 2>&1 & echo $!"));
    let (running, left) = (running.finish(), left.finish());
    assert_eq!((running.code(), running.usage().limit()), (137, ProcessLimit::Timeout));
    assert!(running.usage().wall_time.unwrap().seconds >= 2);
    for pid in running.text().lines().chain(left.text().lines()) {
        eventually("the descendant is killed", || !exists(pid));
    }
}

#[test]
fn a_background_job_outlives_its_command_and_may_write() {
    let supervisor = Supervisor::start();
    let script =
        "(until [ -e go ]; do sleep 0.01; done; head -c 3000000 /dev/zero && echo >done) & echo $PPID";
    let monitor = supervisor.output(shell(script));
    std::fs::write(supervisor.path("go"), "").unwrap();
    eventually("the job is done", || supervisor.path("done").exists());
    eventually("the monitor has exited", || !exists(monitor.trim()));

    // One that never stops writing does not hold up the exit.
    assert_eq!(supervisor.exec(shell("yes & echo $! >pid")).finish().code(), 0);
    supervisor.output(shell("kill $(cat pid)"));
}

#[test]
fn a_kill_counts_as_out_of_memory_only_if_the_counter_rises() {
    let supervisor = Supervisor::start_with(&[], |config| {
        config.oom_counters = vec!["/nowhere".into(), config.working_dir.join("events")];
    });
    let limit = |script| supervisor.exec(shell(script)).finish().usage().limit();
    assert_eq!(
        limit("printf 'oom_kill_disable 0\\noom_kill 1\\n' >events; kill -9 $$"),
        ProcessLimit::Memory
    );
    assert_eq!(limit("kill -9 $$"), ProcessLimit::Unspecified);
    assert_eq!(limit("echo oom_kill 2 >events"), ProcessLimit::Unspecified);
}
