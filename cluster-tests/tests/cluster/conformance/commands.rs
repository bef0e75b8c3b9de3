//! Commands and files, in the sandbox `web`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use tokio::process::Command;

use super::subject::{Runtime, Subject};
use crate::exec::pty::Session;
use crate::exec::run;

/// Binary data that is larger than the buffers on its way.
fn data() -> Vec<u8> {
    (0..1_500_000u32).map(|index| (index.wrapping_mul(index) >> 9) as u8).collect()
}

fn command(subject: &Subject<'_>, line: &str) -> Command {
    let mut command = Command::from(subject.command(line));
    command.kill_on_drop(true);
    command
}

pub async fn exec_has_streams_and_exit_codes(subject: &Subject<'_>) {
    let line = "exec -i web -e A=b --working-dir /home/agent -- cat; echo $A $GREETING $PWD >&2; exit 3";
    let (ended, output) = run(command(subject, line), &data()).await;
    assert_eq!((ended.code, ended.stderr.as_str()), (Some(3), "b hello /home/agent\n"));
    assert!(output == data(), "{} bytes came back", output.len());

    assert_eq!(subject.try_cli("exec web -- kill -9 $$").await.code, Some(137));
    assert_ne!(subject.try_cli("exec web --timeout 100ms -- sleep 600").await.code, Some(0));
    let mut missing = command(subject, "exec web");
    missing.args(["--", "no-such-program"]);
    let (ended, _) = run(missing, b"").await;
    assert!(ended.code == Some(127) && ended.stderr.contains("no-such-program"), "{ended:#?}");
}

pub async fn exec_has_a_terminal(subject: &Subject<'_>) {
    let mut session = Session::start(&command(subject, "exec -it web -- exec sh"), 31, 97);
    // The quotes tell the shell's output from the echo of the input.
    session.type_in("echo it-\"runs\" $TERM $(stty size)\n");
    session.until_shown("it-runs vt100 31 97").await;
    session.resize(40, 120);
    session.type_in("until stty size | grep -q '40 120'; do sleep 0.05; done; echo new-\"size\"\n");
    session.until_shown("new-size").await;
    session.type_in("exit 9\n");
    assert_eq!(session.ended().await.code(), Some(9), "{}", session.shown());
}

pub async fn files_are_copied_both_ways(subject: &Subject<'_>) {
    let [sent, received] = ["sent", "received"].map(|name| subject.folder().join(name));
    fs::create_dir(&sent).unwrap();
    fs::write(sent.join("data"), data()).unwrap();
    fs::set_permissions(sent.join("data"), fs::Permissions::from_mode(0o750)).unwrap();
    symlink("data", sent.join("link")).unwrap();
    subject.cli(&format!("cp {} web:/home/agent/copy", sent.display())).await;
    assert_eq!(subject.exec("web", "stat -Lc '%s %a' /home/agent/copy/link").await, "1500000 750");
    let listing = subject.cli("files list web:/home/agent/copy").await;
    assert!(listing.contains("data") && listing.contains("link"), "{listing}");

    subject.cli(&format!("cp web:/home/agent/copy {}", received.display())).await;
    assert!(fs::read(received.join("data")).unwrap() == data());
    assert_eq!(fs::read_link(received.join("link")).unwrap(), Path::new("data"));
    let missing = subject.try_cli(&format!("cp web:/home/agent/missing {}", received.display())).await;
    missing.failed_saying(&["/home/agent/missing"]);
}

pub async fn exec_selects_a_user_only_with_an_image(subject: &Subject<'_>) {
    let ended = subject.try_cli("exec web --user app -- id -u").await;
    if subject.runtime == Runtime::Process {
        assert!(ended.code == Some(125) && ended.stderr.contains("cannot select a user"), "{ended:#?}");
    } else {
        assert_eq!(ended.stdout, "1000\n", "{ended:#?}");
    }
}

pub async fn a_read_only_root_names_the_home(subject: &Subject<'_>) {
    if subject.runtime != Runtime::Process {
        subject.create("fixed", "--read-only --home-size 16MiB --grace 0s", "exec sleep 600").await;
        let entry = subject.exec("fixed", "! touch /etc/passwd && grep /home/agent /etc/passwd").await;
        assert_eq!(entry, "root:x:0:0:root:/home/agent:/bin/sh");
        subject.cli("terminate fixed --wait").await;
    }
}

pub async fn a_paused_sandbox_outlives_signals_and_a_full_shm(subject: &Subject<'_>) {
    let mut create =
        command(subject, &format!("create paused {} --network bridge --grace 10m", subject.flags()));
    create.args(["--", ":pause"]);
    assert_eq!(run(create, b"").await.0.code, Some(0));
    subject.reaches("paused", sandkeeper_client::v1::Phase::Running).await;
    // The host name shows that the sandbox has its own namespaces.
    let script = "test $(busybox hostname) = paused || exit 1
        for signal in TERM INT HUP KILL; do kill -$signal 1; done
        for name in a b c; do dd if=/dev/zero of=/dev/shm/$name bs=1M count=300 2>&1; done; true";
    // Older versions of gVisor do not protect process 1 from SIGKILL.
    let script = if subject.runtime == Runtime::Gvisor { &script.replace(" KILL", "") } else { script };
    assert_eq!(subject.exec("paused", script).await.matches("No space left on device").count(), 3);
    assert_eq!(subject.exec("paused", "echo alive").await, "alive");
    // The wait would time out if the pause ignored the agent's signal too.
    subject.cli("terminate paused --wait").await;
}
