//! The Windows console, which Wine shows in a pseudoterminal.

use tokio::process::Command;

use super::laptop::{Laptop, cluster};
use crate::exec::pty::Session;

#[tokio::test]
#[ignore = "needs root, crun, Wine and a toolchain for Windows"]
async fn a_command_gets_the_size_the_keys_and_ctrl_c() {
    let (cluster, token) = cluster().await;
    let laptop = Laptop::windows(&cluster, &token).await;
    let start = |line: &str| Session::start(&Command::from(laptop.command(line)), 31, 97);
    let wait = "while :; do sleep 0.1; done";

    let script = "trap 'exit 9' INT; stty size | tr ' ' x; read -r line; echo got-$line";
    let mut session = start(&format!("exec -it web -- {script}; {wait}"));
    session.until_shown("31x97").await;
    session.type_in("ü\r");
    session.until_shown("got-ü").await;
    session.type_in("\x03");
    assert_eq!(session.ended().await.code(), Some(9), "{}", session.shown());

    // Without a terminal in the sandbox, Ctrl-C is an event that becomes SIGINT.
    let mut session = start(&format!(r"exec web -- trap 'exit 8' INT; printf '\377ready\n'; {wait}"));
    session.until_shown("\u{fffd}ready").await;
    session.type_in("\x03");
    assert_eq!(session.ended().await.code(), Some(8), "{}", session.shown());
    cluster.terminate_all().await;
}
