//! A supervisor that sends nonsense.

use sandkeeper_agent_shim::{SandboxDir, ShimProcess};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task as Wanted;
use tokio::time::timeout;

use super::*;

fn frames(outputs: impl IntoIterator<Item = Output>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for output in outputs {
        let output = Some(v1::ExecOutput { output: Some(output) });
        frame::encode(&v1::TunnelUp { output, ..Default::default() }, &mut bytes);
    }
    bytes
}

fn started() -> Output {
    Output::Started(v1::ExecStarted { stdin_window: u64::MAX, ..Default::default() })
}

fn command() -> Wanted {
    Wanted::Command(v1::ExecCommand::default())
}

fn list() -> Wanted {
    Wanted::ListProcesses(v1::ListProcessesTask {})
}

struct Connection {
    reader: Reader,
    liveness: Liveness,
    oom_kills: OomKills,
    dir: tempfile::TempDir,
}

/// A connection on which the supervisor sends `bytes`, and then `rest`.
fn connection(bytes: Vec<u8>, rest: impl AsyncRead + Send + Unpin + 'static) -> Connection {
    let reader = Box::new(tokio::io::AsyncReadExt::chain(io::Cursor::new(bytes), rest));
    let dir = tempfile::tempdir().unwrap();
    let guard = ShimProcess::find(std::process::id().cast_signed()).unwrap();
    let liveness = Liveness::new(&SandboxDir::new(dir.path().into()), guard);
    Connection { reader, liveness, oom_kills: OomKills::default(), dir }
}

/// Runs a task to its end, and sends it five bytes of input.
async fn run(connection: Connection, task: Wanted) -> Result<v1::ExecExited, String> {
    let running = async {
        let checks = Checks { liveness: connection.liveness, oom_kills: connection.oom_kills };
        let mut task =
            checks.start(connection.reader, Box::new(tokio::io::sink()), &v1::ExecTask::from(task)).await?;
        assert_eq!(task.started.stdin_window, sandkeeper_supervisor::STDIN_WINDOW as u64);
        task.send(Input::Stdin("hello".into())).await;
        loop {
            if let Output::Exited(exited) = task.outputs.next().await? {
                return Ok(exited);
            }
        }
    };
    running.await.map_err(|failure: TunnelFailure| failure.reason)
}

#[tokio::test]
async fn a_message_that_breaks_a_rule_ends_the_task() {
    let after_start = |outputs: Vec<Output>| frames([started()].into_iter().chain(outputs));
    let files = vec![v1::FileInfo::default(); 100_000];
    let processes = vec![v1::Process { command: vec![String::new(); 100_000], ..Default::default() }];
    let stats =
        Some(v1::SandboxStats { disks: vec![v1::DiskUsage::default(); 100_000], ..Default::default() });
    let attributes = (0..20_000).map(|name| (name.to_string(), String::new())).collect();
    let file = Some(v1::FileInfo { attributes, ..Default::default() });
    let file_events = vec![v1::FileEvent { file, ..Default::default() }];
    let result = |result| after_start(vec![Output::Result(result)]);
    for (task, bytes, expected) in [
        (command(), u32::MAX.to_be_bytes().to_vec(), "exceeds the limit"),
        (command(), vec![0, 0, 0, 2, 0xff, 0xff], "cannot be decoded"),
        (command(), frames([Output::Stdout("early".into())]), "out of order"),
        (command(), after_start(vec![started()]), "out of order"),
        (command(), vec![0; 1000], "too many empty messages"),
        (command(), after_start(vec![Output::Stdout("".into()); 100]), "too many empty messages"),
        (
            list(),
            after_start(vec![Output::Result(v1::TaskResult::default()); 100]),
            "too many empty messages",
        ),
        (command(), after_start(vec![Output::StdinTaken(6)]), "was not sent"),
        (command(), after_start(vec![Output::StdinTaken(5), Output::StdinTaken(0)]), "was not sent"),
        (command(), result(v1::TaskResult::default()), "does not belong"),
        (command(), after_start(vec![Output::Skipped(1)]), "does not belong"),
        (list(), result(v1::TaskResult { files, ..Default::default() }), "too many entries"),
        (list(), result(v1::TaskResult { file_events, ..Default::default() }), "too many entries"),
        (list(), result(v1::TaskResult { processes, ..Default::default() }), "too many entries"),
        (list(), result(v1::TaskResult { stats, ..Default::default() }), "too many entries"),
    ] {
        let reason = run(connection(bytes, tokio::io::empty()), task).await.unwrap_err();
        assert!(reason.starts_with("invalid response") && reason.contains(expected), "{expected}: {reason}");
    }
}

#[tokio::test]
async fn a_failure_text_is_bounded_and_has_no_control_characters() {
    let (failure, mut bytes) = (failure(TunnelFailureKind::Invalid, "\x1b[2J\né".repeat(10_000)), Vec::new());
    frame::encode(&v1::TunnelUp { failure: Some(failure), ..Default::default() }, &mut bytes);
    let reason = run(connection(bytes, tokio::io::empty()), command()).await.unwrap_err();
    assert!(reason.starts_with(r"\u{1b}[2J\né") && reason.len() < 2100, "{reason}");
}

#[tokio::test]
async fn a_memory_limit_is_reported_only_if_the_kernel_confirms_it() {
    let dir = tempfile::tempdir().unwrap();
    let counter = dir.path().join("memory.events");
    for (exit_code, kills_after, expected) in [
        (137, 2, v1::ProcessLimit::Memory),
        (137, 1, v1::ProcessLimit::Unspecified),
        (143, 2, v1::ProcessLimit::Unspecified),
    ] {
        let usage = v1::ProcessUsage { limit: v1::ProcessLimit::Memory.into(), ..Default::default() };
        let exited = Output::Exited(v1::ExecExited { exit_code, usage: Some(usage) });
        std::fs::write(&counter, "oom 5\noom_kill 1\n").unwrap();
        let mut connection = connection(frames([started(), exited]), tokio::io::empty());
        connection.oom_kills = OomKills::read(vec![dir.path().join("missing"), counter.clone()]);
        std::fs::write(&counter, format!("oom_kill {kills_after}\n")).unwrap();
        assert_eq!(run(connection, command()).await.unwrap().usage.unwrap().limit(), expected);
    }
}

#[tokio::test]
async fn a_closed_connection_ends_a_command_as_killed_and_fails_other_tasks() {
    let closed = || {
        let connection = connection([frames([started()]), vec![0, 0, 1]].concat(), tokio::io::empty());
        connection.liveness.ended.cancel();
        connection
    };
    assert_eq!(run(closed(), command()).await.unwrap().exit_code, 137);
    assert_eq!(run(closed(), list()).await.unwrap_err(), "the sandbox is not running");
}

#[tokio::test]
async fn a_process_cannot_outlast_its_timeout_by_keeping_the_supervisor_busy_or_silent() {
    let timed = || {
        let timeout = Some(prost_types::Duration { seconds: 0, nanos: 1 });
        Wanted::Start(v1::StartTask { timeout, ..Default::default() })
    };
    let flood = frames([started()].into_iter().chain(vec![Output::Stdout(vec![0; 1 << 20].into()); 20]));
    let (silent, _open) = tokio::io::duplex(1);
    let (frozen, _also_open) = tokio::io::duplex(1);
    let frozen = connection(frames([started()]), frozen);
    SandboxDir::new(frozen.dir.path().into()).mark_frozen(true).unwrap();
    let (frozen, busy, silent) = tokio::join!(
        timeout(Duration::from_secs(6), run(frozen, timed())),
        run(connection(flood, tokio::io::empty()), timed()),
        run(connection(frames([started()]), silent), timed())
    );
    assert!(frozen.is_err(), "the time that a sandbox is frozen does not count: {frozen:?}");
    for reason in [busy.unwrap_err(), silent.unwrap_err()] {
        assert!(reason.contains("has reached its timeout"), "{reason}");
    }
}

#[test]
fn fuzz_supervisor_messages() {
    let result = v1::TaskResult { files: vec![v1::FileInfo::default(); 2], ..Default::default() };
    let outputs = [started(), Output::Result(result), Output::Stdout("text".into()), Output::StdinTaken(1)];
    let samples = outputs.map(|output| frames([output]).split_off(frame::HEADER_BYTES));
    test_fuzz::fuzz!("messages of a supervisor", samples, |bytes: &[u8]| {
        let mut protocol = Protocol::new(&v1::ExecTask::from(list()), Arc::default());
        // The first message changes what is valid.
        protocol.accept(bytes.to_vec().into()).is_ok() | protocol.accept(bytes.to_vec().into()).is_ok()
    });
}
