//! Processes that start with their sandbox.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::{ExecCommand, StartTask, TunnelFailureKind as Kind};
use test_wait::blocking::eventually;

use super::harness::{Supervisor, detached, shell};
use crate::PAUSE;

const RECORDS: &str = ".sandkeeper-autostart";

/// A generation of the sandbox that has this home.
fn generation(home: &Path) -> Supervisor {
    Supervisor::start_with(&[], |config| {
        config.workload = Some(vec![PAUSE.to_owned()]);
        config.home = Some(home.to_owned());
    })
}

/// The task as a control node sends it.
fn autostart(name: &str, mut command: ExecCommand) -> Task {
    command.command.insert(0, ":autostart".to_owned());
    let name = name.to_owned();
    Task::Start(StartTask {
        command: Some(command),
        detach: true,
        name,
        autostart: true,
        ..Default::default()
    })
}

fn wait_for_processes(supervisor: &Supervisor, count: usize) {
    eventually("the processes have started", || supervisor.list().len() == count);
}

#[test]
fn a_process_starts_in_every_generation_until_it_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let first = generation(home.path());
    let mut server = shell("trap '' HUP; echo \"[$SECRET]\"; exec sleep 600");
    server.envs.insert("SECRET".into(), "of a claim".into());
    let mut call = first.call(autostart("server", server));
    assert_eq!(call.line(), "[of a claim]");
    let process = call.started().process.unwrap();
    assert!(process.autostart && process.command[0] == "sh", "{process:?}");
    assert_eq!(first.call(autostart("once", shell("echo ran"))).finish().code(), 0);
    assert_eq!(first.signal("server", 1, false).code(), 0);
    drop(first);

    let second = generation(home.path());
    wait_for_processes(&second, 2);
    assert_eq!(second.attach("server", Some(0)).line(), "[]");
    assert_eq!(second.attach("once", Some(0)).finish().text(), "ran\n");
    assert!(second.list().iter().all(|process| process.autostart));
    // More exits than the list keeps.
    for _ in 0..70 {
        second.call(detached("", shell("true"))).finish();
    }
    for name in ["server", "once"] {
        assert_eq!(second.signal(name, 15, false).code(), 0);
    }
    assert!(second.list().iter().all(|process| !process.autostart));
    // Without its record, it leaves the list at the next exit, such as that of the server.
    assert!(matches!(second.signal("once", 15, false).failure().0, Kind::Invalid | Kind::NotFound));
    assert_eq!(fs::read_dir(home.path().join(RECORDS)).unwrap().count(), 0);
}

#[test]
fn a_failed_start_keeps_the_records_and_a_failed_restart_is_listed() {
    let home = tempfile::tempdir().unwrap();
    let program = home.path().join("program");
    symlink("/bin/true", &program).unwrap();
    let run = |path: &Path| ExecCommand { command: vec![path.display().to_string()], ..Default::default() };
    let first = generation(home.path());
    assert_eq!(first.call(autostart("tool", run(&program))).finish().code(), 0);
    for name in ["tool", "other"] {
        let failed = first.call(autostart(name, run(Path::new("/missing")))).finish();
        assert_eq!(failed.failure().0, Kind::ProgramNotFound);
    }
    fs::remove_file(&program).unwrap();
    fs::write(home.path().join(RECORDS).join("damaged"), "\u{ff}").unwrap();

    let second = generation(home.path());
    wait_for_processes(&second, 2);
    let outcome = second.attach("tool", Some(0)).finish();
    assert_eq!(outcome.code(), 127);
    assert!(String::from_utf8_lossy(&outcome.stderr).contains("program: No such file"), "{outcome:?}");
    assert_eq!(second.attach("damaged", Some(0)).finish().code(), 126);
}

#[test]
fn a_request_that_cannot_be_kept_starts_nothing() {
    let refusal = |supervisor: &Supervisor, name: &str, script: &str| {
        supervisor.call(autostart(name, shell(script))).finish().failure().1.to_owned()
    };
    assert!(refusal(&Supervisor::start(), "a", "true").contains("--home"));

    let home = tempfile::tempdir().unwrap();
    let supervisor = generation(home.path());
    symlink(supervisor.path(""), home.path().join(RECORDS)).unwrap();
    assert!(refusal(&supervisor, "a", "true").contains("cannot write"));
    fs::remove_file(home.path().join(RECORDS)).unwrap();
    assert!(refusal(&supervisor, "a", &"x".repeat(65_536)).contains("64 KiB"));
    assert_eq!(supervisor.list(), []);

    for index in (0..32).chain([0]) {
        assert_eq!(supervisor.call(autostart(&format!("p{index}"), shell("true"))).finish().code(), 0);
    }
    assert!(refusal(&supervisor, "a", "true").contains("limit is 32"));
}
