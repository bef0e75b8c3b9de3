//! Processes that outlive their callers.

use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::process_ref::Process;
use sandkeeper_proto::v1::{AttachTask, ExecCommand, ProcessRef, StartTask, TunnelFailureKind as Kind};
use test_wait::blocking::eventually;

use super::exec::ESCAPE;
use super::harness::{Supervisor, detached, exists, shell};

#[test]
fn a_detached_process_is_listed_attached_and_replayed() {
    let supervisor = Supervisor::start();
    let command = ExecCommand { stdin: true, ..shell("echo $PPID; cat; echo bye >&2; exit 5") };
    let mut first = supervisor.call(detached("job", command.clone()));
    let (process, monitor) = (first.started().process.unwrap(), first.line());
    drop(first);
    assert_eq!(supervisor.list(), std::slice::from_ref(&process));
    assert_eq!((process.process_id, process.detached, &process.command), (1, true, &command.command));
    let failure = |name| supervisor.call(detached(name, shell("true"))).finish().failure().0;
    assert_eq!((failure("job"), failure("1st")), (Kind::AlreadyExists, Kind::Invalid));
    assert_eq!(supervisor.attach("other", None).finish().failure().0, Kind::NotFound);

    let (mut all, mut new) = (supervisor.attach("job", Some(0)), supervisor.attach("job", None));
    assert_eq!((all.started().offset, new.started().offset), (0, monitor.len() as u64 + 1));
    new.stdin("hello\n");
    new.end_stdin();
    let (all, new) = (all.finish(), new.finish());
    assert_eq!((all.text(), all.code(), all.taken.len()), (format!("{monitor}\nhello\n"), 5, 0));
    assert_eq!((new.text().as_str(), new.code(), &new.taken[..]), ("hello\n", 5, &[6][..]));

    eventually("the monitor has exited", || !exists(&monitor));
    let late = supervisor.attach("job", Some(monitor.len() as u64 + 3)).finish();
    assert_eq!((late.text().as_str(), &late.stderr[..], late.exited), ("llo\n", &b"bye\n"[..], all.exited));
    assert_eq!(supervisor.list()[0].exit_code, Some(5));
    assert_eq!(supervisor.signal("job", 15, false).failure().0, Kind::Invalid);
    assert_eq!(supervisor.call(detached("job", shell("exit 6"))).finish().code(), 6);
    assert_eq!(supervisor.attach("job", None).finish().code(), 6, "a name selects the newest process");
}

#[test]
fn a_stalled_caller_misses_output_and_the_process_continues() {
    const BYTES: u64 = 8_000_000;
    let supervisor = Supervisor::start();
    let command = ExecCommand { stdin: true, ..shell(&format!("read go; head -c {BYTES} /dev/zero")) };
    let mut starter = supervisor.call(detached("flood", command));
    starter.started();
    starter.shut_down();
    let mut stalled = supervisor.attach("flood", Some(0));
    stalled.started();
    stalled.stdin("\n");
    eventually("the process has exited", || supervisor.list()[0].exit_code.is_some());
    let stalled = stalled.finish();
    assert!(stalled.skipped > 0);
    assert_eq!(stalled.skipped + stalled.stdout.len() as u64, BYTES);

    let late = supervisor.attach("flood", Some(0)).finish();
    assert!((750_000..=1 << 20).contains(&late.stdout.len()));
    assert_eq!(late.started.unwrap().offset + late.stdout.len() as u64, BYTES);
}

#[test]
fn the_starter_misses_no_output() {
    let supervisor = Supervisor::start();
    let mut starter = supervisor.call(detached("flood", shell("head -c 8000000 /dev/zero")));
    starter.started();
    // Longer than another caller may stall.
    supervisor.output(shell("sleep 2.5"));
    assert_eq!(supervisor.list()[0].exit_code, None);
    let starter = starter.finish();
    assert_eq!((starter.skipped, starter.stdout.len()), (0, 8_000_000));
}

#[test]
fn a_timeout_spares_background_jobs_of_a_finished_process() {
    let supervisor = Supervisor::start();
    let start = |script| {
        let timeout = Some(prost_types::Duration { seconds: 2, nanos: 0 });
        let task = StartTask { command: Some(shell(script)), detach: true, timeout, ..Default::default() };
        supervisor.call(Task::Start(task)).finish()
    };
    let left = start("sleep 100 >/dev/null 2>&1 & echo $!").text();
    assert_eq!(start("sleep 100").code(), 137);
    supervisor.output(shell(&format!("kill {left}")));
}

#[test]
fn exited_processes_and_their_output_are_bounded() {
    let supervisor = Supervisor::start();
    for index in 0..70 {
        let script =
            if index < 60 { format!(": {}", "é".repeat(3000)) } else { "head -c 900000 /dev/zero".into() };
        assert_eq!(supervisor.call(detached(&format!("p{index}"), shell(&script))).finish().code(), 0);
    }
    let processes = supervisor.list();
    assert_eq!((processes.len(), processes[0].name.as_str()), (64, "p6"));
    assert!(processes[0].command[2].len() < 1100 && processes[0].command[2].ends_with('…'));
    let kept = |name| supervisor.attach(name, Some(0)).finish().stdout.len();
    assert_eq!((kept("p65"), kept("p66")), (0, 900_000));
}

#[test]
fn an_exit_code_is_found_by_id_after_the_process_has_left_the_list() {
    let supervisor = Supervisor::start();
    for code in 1..=70 {
        assert_eq!(supervisor.call(detached("", shell(&format!("exit {code}")))).finish().code(), code);
    }
    assert!(supervisor.list().iter().all(|process| process.process_id != 3));
    let process = Some(ProcessRef { process: Some(Process::ProcessId(3)) });
    assert_eq!(supervisor.call(Task::Attach(AttachTask { process, offset: Some(0) })).finish().code(), 3);
}

#[test]
fn a_signal_reaches_the_group_or_the_whole_tree() {
    let supervisor = Supervisor::start();
    let mut call = supervisor.call(detached("tree", shell(ESCAPE)));
    let escaped = call.line();
    assert_eq!(supervisor.signal("tree", 65, false).failure().0, Kind::Invalid);
    assert_eq!(supervisor.signal("tree", 10, true).results[0].processes[0].name, "tree");
    assert_eq!(call.finish().code(), 128 + 10);
    eventually("the descendant is killed", || !exists(&escaped));

    let mut call = supervisor.call(detached("group", shell(ESCAPE)));
    let escaped = call.line();
    supervisor.signal("group", 9, false);
    assert_eq!(call.finish().code(), 137);
    supervisor.output(shell(&format!("kill -9 {escaped}")));
}

#[test]
fn a_command_does_not_outlive_its_monitor_or_its_supervisor() {
    let supervisor = Supervisor::start();
    let mut call = supervisor.call(detached("job", shell("kill -STOP $PPID; echo $PPID; sleep 100")));
    let (pid, monitor) = (call.started().process.unwrap().pid, call.line());
    supervisor.output(shell(&format!("kill -9 {monitor}")));
    assert_eq!(call.finish().exited, None);
    eventually("the command is killed", || !exists(pid));
    assert_eq!(supervisor.attach("job", Some(0)).finish().code(), 137);

    let mut call = supervisor.call(detached("job", shell("sleep 100")));
    call.started();
    drop(supervisor);
    assert_eq!(call.finish().code(), 128 + 1);
}

#[test]
fn list_and_signal_work_with_a_full_table_of_descriptors() {
    let supervisor = Supervisor::start_with(&["prlimit", "--nofile=32"], |_| {});
    let mut count = 0;
    let refusal = loop {
        let mut call = supervisor.call(detached(&format!("p{count}"), shell("sleep 100")));
        let first: sandkeeper_proto::v1::TunnelUp = crate::frame::read(&mut call.stream).unwrap().unwrap();
        match first.failure {
            Some(failure) => break failure,
            None => count += 1,
        }
    };
    assert_eq!(refusal.kind(), Kind::TooMany);
    let silent = [(); 4].map(|()| supervisor.connect());
    assert_eq!(supervisor.list().len(), count);
    for index in 0..count {
        assert_eq!(supervisor.signal(&format!("p{index}"), 9, true).code(), 0);
    }
    drop(silent);
    eventually("a command starts again", || supervisor.exec(shell("true")).finish().exited.is_some());
}
