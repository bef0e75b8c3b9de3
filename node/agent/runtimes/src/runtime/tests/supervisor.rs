//! The supervisor of a container, and the ways to it.

use std::os::unix::net::UnixListener;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use test_wait::eventually;

use super::*;
use crate::runtime::supervisor::testing::{command, read_files, run, run_in, sh, start};

const SCRATCH: &str = "sandkeeper.test/scratch:1";

/// Imports an image with one static program and nothing else, except traps for a dynamic loader.
fn import_scratch(engine: &impl Engine) {
    let config =
        json!({ "User": "7:8", "Cmd": ["/busybox", "sleep", "600"], "Env": ["LD_PRELOAD=/busybox"] });
    let image =
        Archive::scratch().named(SCRATCH).with_config(config).with_file("etc/ld.so.preload", b"/busybox");
    engine.import(&image.write(&engine.folder().join("scratch.tar")));
}

fn scratch(id: &str) -> Order {
    with(order(id, ""), |spec| (spec.image, spec.command) = (SCRATCH.to_owned(), Vec::new()))
}

/// Checks every kind of task in a container of [`SCRATCH`].
async fn check_tasks(agent: &Agent<impl Engine>, id: &str) {
    let runtime = &agent.runtime;
    let script = |script: &str| command(&["/busybox", "sh", "-c", script]);
    let who = script(
        "echo $(/busybox id -u):$(/busybox id -g) $LD_PRELOAD; /busybox grep CapEff /proc/self/status",
    );
    let found = run(runtime, id, Task::Command(who.clone())).await.text();
    assert_eq!(found, "7:8 /busybox\nCapEff:\t0000000000000000\n");
    let as_root = v1::ExecCommand { user: "0".to_owned(), ..who };
    assert!(run(runtime, id, Task::Command(as_root)).await.text().starts_with("0:0 "));

    let archive = run(runtime, id, read_files("/etc/ld.so.preload")).await.stdout;
    let write = v1::WriteFiles { path: "/dev/shm/copy".to_owned(), ..Default::default() };
    start(runtime, id, Task::WriteFiles(write)).await.unwrap().feed(&archive).await.text();
    let operation = Some(v1::file_operation::Operation::Read(v1::ReadOperation::default()));
    let read = v1::FileOperation { path: "/dev/shm/copy".to_owned(), operation, ..Default::default() };
    assert_eq!(run(runtime, id, Task::File(read)).await.text(), "/busybox");

    let command = v1::ExecCommand { stdin: true, ..script("echo begun; read word; echo $word; exit 3") };
    let detached = v1::StartTask { command: Some(command), detach: true, ..Default::default() };
    let process_id =
        start(runtime, id, Task::Start(detached)).await.unwrap().started.process.unwrap().process_id;
    let process = Some(v1::ProcessRef { process: Some(v1::process_ref::Process::ProcessId(process_id)) });
    let attached = start(runtime, id, Task::Attach(v1::AttachTask { process, offset: Some(0) })).await;
    let done = attached.unwrap().feed(b"later\n").await;
    assert_eq!((&done.stdout[..], done.exited.exit_code), (&b"begun\nlater\n"[..], 3));

    let dir = agent.guards().dir(id).path().to_owned();
    eventually("no relay is left", async || !has_exec_files(&dir)).await;
}

with_every_engine! {
    "needs root, containerd, crun and runsc":
    tasks_need_nothing_of_the_image_with_or_without_init,
    tasks_work_under_gvisor,
    a_container_that_misbehaves_harms_only_itself,
}

async fn tasks_need_nothing_of_the_image_with_or_without_init<E: Engine>() {
    let engine = E::new();
    import_scratch(&engine);
    let first = agent(&engine).await;
    first.runtime.create(with(scratch("init"), |spec| spec.read_only_root = true)).await.unwrap();
    first.runtime.create(with(scratch("side"), |spec| spec.no_init = true)).await.unwrap();
    first.kill().await;
    let agent = agent(&engine).await;
    agent.runtime.recover().await.unwrap();
    // The copy that these containers use is not this agent's current one yet.
    agent.runtime.sweep().await.unwrap();
    for (id, first_process) in [("init", "sandkeeper-init\n"), ("side", "busybox\n")] {
        let name = Task::Command(command(&["/busybox", "cat", "/proc/1/comm"]));
        let both = tokio::join!(run(&agent.runtime, id, name.clone()), run(&agent.runtime, id, name));
        assert_eq!([both.0.text(), both.1.text()], [first_process; 2]);
        let connection = agent.runtime.connect(id).await.unwrap();
        assert!(format!("{connection:?}").contains("stream: Unix"), "{id}");
        check_tasks(&agent, id).await;
        agent.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    agent.runtime.sweep().await.unwrap();
    assert_eq!(fs::read_dir(engine.folder().join("agent/supervisors")).unwrap().count(), 0);
    agent.nothing_is_left(&engine);
}

async fn tasks_work_under_gvisor<E: Engine>() {
    let engine = E::new();
    import_scratch(&engine);
    let config = ContainerdConfig {
        classes: [("gvisor".to_owned(), engine.runsc())].into(),
        ..ContainerdConfig::default()
    };
    let mut agent = agent_with(&engine, config).await;
    // runsc names abstract sockets after the id, for the whole host.
    let id = &uuid::Uuid::new_v4().to_string();
    let order =
        with(scratch(id), |spec| spec.labels = [(RUNTIME_CLASS.to_owned(), "gvisor".to_owned())].into());
    agent.runtime.create(order).await.unwrap();
    let kernel = run(&agent.runtime, id, Task::Command(command(&["/busybox", "dmesg"]))).await.text();
    assert!(kernel.contains("gVisor"), "{kernel}");
    check_tasks(&agent, id).await;
    agent.runtime.end(id, TIMEOUT).await.unwrap();
    assert_eq!(agent.exit(id).await.exit_code, Some(143), "the stop signal reaches the workload");
    agent.runtime.remove(id, Duration::ZERO).await.unwrap();
}

async fn a_container_that_misbehaves_harms_only_itself<E: Engine>() {
    let engine = E::busybox();
    let config = ContainerdConfig { processes: 32, ..ContainerdConfig::default() };
    let agent = agent_with(&engine, config).await;
    let runtime = &agent.runtime;
    let limited =
        |id| with(order(id, "exec sleep 600"), |spec| (spec.cpu_millis, spec.memory_bytes) = (500, 64 << 20));
    for id in ["bad", "good"] {
        runtime.create(limited(id)).await.unwrap();
    }
    assert!(runtime.log("good").unwrap().exists(), "a follower can wait for the first line");
    let script = "grep -E 'CapBnd|NoNewPrivs|Seccomp:' /proc/";
    assert_eq!(
        run_in(runtime, "bad", &format!("{script}self/status")).await,
        run_in(runtime, "bad", &format!("{script}1/status")).await
    );
    let written = run_in(runtime, "bad", "touch /.sandkeeper/sandkeeper; true").await;
    assert!(written.contains("Read-only file system"), "{written}");
    let as_app = v1::ExecCommand { user: "app".to_owned(), ..sh("test -w /dev/.sandkeeper.sock") };
    assert_eq!(run(runtime, "bad", Task::Command(as_app)).await.exited.exit_code, 1);

    let hog = run(runtime, "bad", Task::Command(command(&["tail", "/dev/zero"]))).await.exited;
    assert_eq!((hog.exit_code, hog.usage.unwrap().limit()), (137, v1::ProcessLimit::Memory));

    // Nobody reads the flood. The bomb waits until the socket has been replaced.
    let _flood = start(runtime, "bad", Task::Command(command(&["yes"]))).await.unwrap();
    let host_socket = engine.folder().join("host.sock");
    let listener = UnixListener::bind(&host_socket).unwrap();
    listener.set_nonblocking(true).unwrap();
    let script = format!(
        "ln -sf {} /dev/.sandkeeper.sock; echo linked; read go; b() {{ b | b & }}; while :; do (b); done 2>&1",
        host_socket.display()
    );
    let bomb = v1::ExecCommand { stdin: true, ..sh(&script) };
    let mut bomb = start(runtime, "bad", Task::Command(bomb)).await.unwrap();
    bomb.wait_for("linked").await;
    let refused = start(runtime, "bad", Task::Command(sh("true"))).await.err().unwrap();
    assert!(refused.reason.contains("cannot reach the sandbox's supervisor"), "{refused:?}");
    assert!(listener.accept().is_err(), "the agent has followed the link");
    bomb.send(v1::exec_input::Input::Stdin("\n".into())).await;
    bomb.wait_for("can't fork").await;

    assert_eq!(run_in(runtime, "good", "echo fine").await, "fine\n");
    for id in ["bad", "good"] {
        runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    agent.nothing_is_left(&engine);
}
