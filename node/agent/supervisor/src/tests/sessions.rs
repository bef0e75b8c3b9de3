//! SSH sessions: shells, their hangup, and the SFTP server.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use fork::Signal;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::{ExecCommand, SessionKind, TerminalSize};
use test_wait::blocking::eventually;

use super::harness::{Supervisor, exists};
use crate::{sftp, tree};

const TERMINAL: Option<TerminalSize> = Some(TerminalSize { rows: 24, columns: 80 });

fn supervisor() -> Supervisor {
    Supervisor::start_with(&[], |config| {
        let home = config.working_dir.join("home");
        fs::create_dir(&home).unwrap();
        fs::write(home.join(".profile"), "export PROFILE=read\n").unwrap();
        config.envs.insert("HOME".into(), home.to_str().unwrap().into());
    })
}

fn session(kind: SessionKind, line: Option<&str>) -> ExecCommand {
    let command = [":session"].into_iter().chain(line).map(String::from).collect();
    ExecCommand { command, session: kind.into(), stdin: true, ..Default::default() }
}

#[test]
fn a_shell_starts_in_the_home_and_only_a_login_reads_the_profile() {
    let supervisor = supervisor();
    let line = "test -x $SHELL -a -n \"$USER\" && echo $(pwd) $PROFILE";
    let home = supervisor.path("home").display().to_string();
    assert_eq!(supervisor.output(session(SessionKind::Shell, Some(line))).trim(), home);

    let mut login = supervisor.exec(session(SessionKind::Shell, None));
    login.stdin(format!("{line}; exit 4\n"));
    let outcome = login.finish();
    assert_eq!((outcome.text().lines().last(), outcome.code()), (Some(&*format!("{home} read")), 4));
}

#[test]
fn a_hangup_ends_the_shell_and_spares_nohup_and_setsid() {
    let supervisor = supervisor();
    // Each survivor reports itself once it is protected, and proves later that it still runs.
    let survivor = "sh -c 'echo $$ >$0; until [ -e go ]; do sleep 0.02; done; rm $0'";
    let line = format!(
        "nohup {survivor} a >/dev/null 2>&1 & setsid {survivor} b >/dev/null 2>&1 & \
         until [ -s a -a -s b ]; do sleep 0.02; done; echo $$; sleep 600"
    );
    let mut call =
        supervisor.exec(ExecCommand { terminal: TERMINAL, ..session(SessionKind::Shell, Some(&line)) });
    let shell = call.line();
    call.shut_down();
    eventually("the shell has exited", || !exists(shell.trim()));
    eventually("the monitor is done", || supervisor.list().is_empty());
    fs::write(supervisor.path("home/go"), "").unwrap();
    eventually("both have continued", || {
        ["home/a", "home/b"].iter().all(|name| !supervisor.path(name).exists())
    });

    let pid =
        supervisor.output(session(SessionKind::Shell, Some("nohup sleep 600 >/dev/null 2>&1 & echo $!")));
    assert!(exists(pid.trim()));
    tree::signal_process(pid.trim().parse().unwrap(), Signal::KILL);
}

#[test]
fn a_session_without_a_terminal_delivers_the_output_of_its_background_processes() {
    let supervisor = supervisor();
    // The reader continues when the shell's exit closes the input. It then outlasts both limits of a plain command.
    let line = "exec 3<&0; (cat <&3; sleep 0.3; head -c 3000000 /dev/zero; exec >&-; sleep 0.2; echo late >&2) & exit 3";
    let outcome = supervisor.exec(session(SessionKind::Shell, Some(line))).finish();
    assert_eq!((outcome.stdout.len(), &outcome.stderr[..], outcome.code()), (3_000_000, &b"late\n"[..], 3));
}

#[test]
fn a_disconnect_without_a_terminal_closes_the_pipes_and_sends_no_signal() {
    let supervisor = supervisor();
    let disconnect = |line| {
        let mut call = supervisor.exec(session(SessionKind::Shell, Some(line)));
        let pid = call.line();
        call.shut_down();
        eventually("the process has exited", || !exists(&pid));
    };
    disconnect("echo $$; cat; touch finished");
    assert!(supervisor.path("home/finished").exists());
    disconnect("trap '' HUP; echo $$; exec yes");
    disconnect("sh -c 'while kill -0 $0; do sleep 0.02; done; echo $$; exec yes' $$ &");
    eventually("the monitors are done", || supervisor.list().is_empty());
}

#[test]
fn backspace_erases_a_whole_character() {
    let supervisor = supervisor();
    let line = "read -r word; echo \"<$word>\"";
    let mut call =
        supervisor.exec(ExecCommand { terminal: TERMINAL, ..session(SessionKind::Shell, Some(line)) });
    call.stdin("caf\u{e9}\x7fe\n");
    let text = call.finish().text();
    assert!(text.contains("<cafe>"), "{text:?}");
}

fn packet(kind: u8, fields: &[&[u8]]) -> Vec<u8> {
    string(&[&[kind, 0, 0, 0, 3], &fields.concat()[..]].concat())
}

fn string(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes()[..], bytes].concat()
}

#[test]
fn an_sftp_session_is_bounded_and_ends_like_a_program() {
    let supervisor = supervisor();
    let start = || supervisor.exec(session(SessionKind::Sftp, None));
    let mut call = start();
    call.stdin(packet(1, &[]));
    call.stdin(packet(14, &[&string(b"made"), &[0; 4]]));
    call.stdin(packet(14, &[&[0, 0, 0, 9]]));
    call.stdin(packet(11, &[&string(b".")]).repeat(513));
    call.end_stdin();
    let outcome = call.finish();
    assert_eq!(outcome.code(), 0);
    assert!(supervisor.path("home/made").is_dir());
    assert!(outcome.text().contains("The request is truncated"));
    assert_eq!(outcome.text().matches("512 files are already open").count(), 1);

    let mut call = start();
    call.stdin((256 * 1024 + 1_u32).to_be_bytes().to_vec());
    let outcome = call.finish();
    assert_eq!(outcome.code(), 1);
    assert!(String::from_utf8_lossy(&outcome.stderr).contains("exceeds the limit"));

    let mut call = start();
    call.stdin(packet(1, &[]));
    call.until(|outcome| !outcome.stdout.is_empty());
    call.send(Input::Signal(Signal::TERM.get()));
    assert_eq!(call.finish().usage().signal, Signal::TERM.get());
}

#[test]
#[ignore = "needs OpenSSH's sftp"]
fn the_sftp_server_serves_openssh() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let latin1 = OsStr::from_bytes(b"caf\xe9");
    let content: Vec<u8> = (0..1_000_000_u32).map(|index| (index % 251) as u8).collect();
    fs::create_dir_all(path("tree/many")).unwrap();
    fs::create_dir(path("remote")).unwrap();
    fs::write(path("tree").join(latin1), &content).unwrap();
    (0..250).for_each(|index| fs::write(path(&format!("tree/many/{index}")), "").unwrap());
    fs::write(path("file"), "first").unwrap();
    File::open(path("file")).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_000)).unwrap();
    let batch = format!(
        "cd {}\nput -r tree copy\nget -r copy back\nput -pf file\nchmod 4750 file\nln -s file soft\nln file hard\n\
         put file old\nput file new\n-rename -l old new\nrename old new\nmkdir empty\nrmdir empty\nput file gone\nrm gone\n\
         -get missing\ndf\nls -l\n",
        path("remote").display()
    );
    fs::write(path("batch"), batch).unwrap();

    // The client's "server" is a pair of `cat`s that lead to this process through two FIFOs.
    for name in ["requests", "responses"] {
        nix::unistd::mkfifo(&path(name), nix::sys::stat::Mode::S_IRWXU).unwrap();
    }
    let (requests, responses, home) = (path("requests"), path("responses"), path("remote"));
    let server =
        std::thread::spawn(move || sftp::serve(File::open(requests)?, File::create(responses)?, &home));
    let relay = "sh -c 'cat responses & exec cat >requests'";
    let output = Command::new("sftp").args(["-b", "batch", "-D", relay]).current_dir(&dir).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{stderr}");
    server.join().unwrap().unwrap();

    assert!(fs::read(path("back").join(latin1)).unwrap() == content);
    assert_eq!(fs::read_dir(path("back/many")).unwrap().count(), 250);
    let file = fs::metadata(path("remote/file")).unwrap();
    assert_eq!((file.mode() & 0o7777, file.mtime(), file.nlink()), (0o4750, 1_000_000_000, 2));
    assert_eq!(fs::read_link(path("remote/soft")).unwrap(), OsStr::new("file"));
    assert!(["old", "empty", "gone"].iter().all(|name| !path("remote").join(name).exists()));
    assert!(stderr.contains("remote rename") && stderr.contains("not found"), "{stderr}");
    for expected in ["-rwsr-x---    2 ", " 5 Sep  9  2001 file", "lrwxrwxrwx", "%Capacity"] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }
}
