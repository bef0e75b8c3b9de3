//! Recovery, and what keeps running without the agent, the guard or containerd.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_wait::eventually;

use super::*;

fn guard(agent: &Agent, id: &str) -> Option<Pid> {
    let process = agent.runtime.shared.guards.dir(id).read_process().ok()??;
    Some(Pid::from_raw(process.pid))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn containers_survive_restarts_of_agent_and_containerd() {
    let mut containerd = Containerd::busybox();
    let first = agent(&containerd).await;
    let expires_at = Some(BootTime::now().after(Duration::from_hours(1)));
    let runs = Order { expires_at, ..with(order("runs", "sleep 600"), |spec| spec.generation = 4) };
    first.runtime.create(runs.clone()).await.unwrap();
    first.runtime.create(order("ends", "sleep 0.5; exit 6")).await.unwrap();
    let records = first.runtime.shared.guards.dir("ends");
    first.kill().await;
    containerd.kill();
    // The exit is detected without agent and containerd. Its status is known once containerd is back.
    containerd.restart();
    eventually("the guard wrote how it ended", async || records.read_exit().unwrap().is_some()).await;

    let second = agent(&containerd).await;
    let mut recovered = second.runtime.recover().await.unwrap();
    recovered.sort_by_key(|recovered| recovered.order.spec.sandbox_id != "runs");
    assert_eq!((&recovered[0].order, &recovered[0].phase), (&runs, &Phase::Running));
    let exited =
        Phase::Exited { exit_code: Some(6), reason: "exited with code 6".to_owned(), saved_memory: None };
    assert_eq!(recovered[1].phase, exited);
    for id in ["runs", "ends"] {
        second.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    second.nothing_is_left(&containerd);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_start_waits_for_containerd() {
    let mut containerd = Containerd::busybox();
    let agent = agent(&containerd).await;
    containerd.kill();
    let restart = tokio::task::spawn_blocking(move || {
        std::thread::sleep(Duration::from_millis(300));
        containerd.restart();
        containerd
    });
    let (created, restarted) = tokio::join!(agent.runtime.create(order("a", "sleep 600")), restart);
    created.unwrap();
    let containerd = restarted.unwrap();
    agent.runtime.remove("a", Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&containerd);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_start_goes_on_when_containerd_is_killed_in_the_middle() {
    let mut containerd = Containerd::busybox();
    let agent = agent(&containerd).await;
    // Restart later each time. A start takes about 100 ms.
    for turn in 0..6 {
        let (id, pause) = (format!("turn-{turn}"), Duration::from_millis(turn * 20));
        let restart = tokio::task::spawn_blocking(move || {
            std::thread::sleep(pause);
            containerd.restart();
            containerd
        });
        let (created, restarted) = tokio::join!(agent.runtime.create(order(&id, "sleep 600")), restart);
        containerd = restarted.unwrap();
        match created {
            Ok(()) => assert_eq!(containerd.containers(), [id.as_str()]),
            // A kill at one point makes containerd leak a directory, which blocks that id for good.
            Err(CreateError::Here(reason)) if reason.contains("failed to start shim: mkdir") => {}
            Err(error) => panic!("killed after {pause:?}: {error:?}"),
        }
        agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
        agent.nothing_is_left(&containerd);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_guard_that_is_killed_is_replaced() {
    let containerd = Containerd::busybox();
    let mut first = agent(&containerd).await;
    let script = "trap 'exit 5' TERM; while true; do echo x; sleep 0.01; done";
    first.runtime.create(order("a", script)).await.unwrap();
    let killed = guard(&first, "a").unwrap();
    kill(killed, Signal::SIGKILL).unwrap();
    eventually("it has another one", async || guard(&first, "a").is_some_and(|guard| guard != killed)).await;
    eventually("that is watched", async || first.runtime.shared.guards.handle("a").is_some()).await;
    let killed = guard(&first, "a").unwrap();
    first.kill().await;
    kill(killed, Signal::SIGKILL).unwrap();
    eventually("it is gone", async || !Path::new(&format!("/proc/{killed}/cwd")).exists()).await;

    first = agent(&containerd).await;
    assert_eq!(first.runtime.recover().await.unwrap()[0].phase, Phase::Running);
    let before = first.log("a").len();
    eventually("its output goes on", async || first.log("a").len() > before).await;
    first.runtime.end("a", Duration::from_secs(30)).await.unwrap();
    assert_eq!(first.exit("a").await.exit_code, Some(5));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn containers_are_recovered_by_label_without_the_data_directory() {
    let containerd = Containerd::busybox();
    let first = agent(&containerd).await;
    let ordered = with(order("a", "sleep 600"), |spec| spec.memory_bytes = 32 << 20);
    first.runtime.create(ordered.clone()).await.unwrap();
    let data_dir = first.runtime.shared.guards.data_dir.clone();
    first.kill().await;
    fs::remove_dir_all(&data_dir).unwrap();
    let second = agent(&containerd).await;
    let recovered = second.runtime.recover().await.unwrap();
    assert_eq!((&recovered[0].order, &recovered[0].phase), (&ordered, &Phase::Running));
    second.runtime.remove("a", Duration::ZERO).await.unwrap();
    second.nothing_is_left(&containerd);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn an_unmanaged_container_is_left_alone_until_adopted() {
    let containerd = Containerd::busybox();
    containerd.ctr(&["run", "--detach", BUSYBOX, "legacy", "sleep", "600"]);
    let unmanaged = ["--label", "sandkeeper/agent=another"];
    containerd.ctr(&[&["run", "--detach"][..], &unmanaged, &[BUSYBOX, "strange", "sleep", "600"]].concat());
    let first = agent(&containerd).await;
    let recovered = first.runtime.recover().await.unwrap();
    assert_eq!(recovered.len(), 1, "{recovered:?}");
    let spec = &recovered[0].order.spec;
    assert_eq!(
        (spec.sandbox_id.as_str(), spec.name.as_str(), spec.cluster_id.as_str()),
        ("legacy", "legacy", "")
    );
    first.runtime.adopt("legacy", "blue").await.unwrap();
    first.kill().await;
    let second = agent(&containerd).await;
    assert_eq!(second.runtime.recover().await.unwrap()[0].order.spec.cluster_id, "blue");
    second.runtime.remove("legacy", Duration::ZERO).await.unwrap();
    assert_eq!(containerd.containers(), ["strange"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_stopped_unmanaged_container_is_not_removed() {
    let containerd = Containerd::busybox();
    containerd.ctr(&["run", "--detach", BUSYBOX, "ended", "sleep", "600"]);
    let first = agent(&containerd).await;
    assert_eq!(first.runtime.recover().await.unwrap().len(), 1);
    first.kill().await;
    containerd.ctr(&["tasks", "kill", "--signal", "SIGKILL", "ended"]);
    eventually("the process exited", async || containerd.ctr(&["tasks", "list"]).contains("STOPPED")).await;
    let second = agent(&containerd).await;
    assert_eq!(second.runtime.recover().await.unwrap().len(), 0);
    second.runtime.sweep().await.unwrap();
    assert!(!second.runtime.shared.guards.dir("ended").path().exists(), "nobody guards it any more");
    assert_eq!(containerd.containers(), ["ended"]);
}

/// Creates a container, and cancels the creation of its task once the shim runs. Returns the shim.
async fn leak_shim(
    containerd: &Containerd,
    agent: &Agent,
    id: &str,
    owner: &str,
) -> procfs::process::Process {
    use std::os::unix::fs::PermissionsExt as _;

    use containerd_api::services::tasks::v1::CreateTaskRequest;

    let (helper, started) = (containerd.folder().join("slow-shim"), containerd.folder().join(id));
    let script = format!(
        "#!/bin/sh\ncontainerd-shim-runc-v2 \"$@\"\ncase \"$*\" in *start) touch {}; exec sleep 600;; esac\n",
        started.display()
    );
    fs::write(&helper, script).unwrap();
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();
    let (label, runtime) = (format!("sandkeeper/agent={owner}"), helper.to_str().unwrap());
    containerd.ctr(&["containers", "create", "--label", &label, "--runtime", runtime, BUSYBOX, id]);
    // A shim exits if its bundle is deleted before it serves, which it logs with its process id.
    let logged_pid = || {
        let log = containerd.log();
        log.split_once(&format!("sandkeeper/{id} pid="))?.1.split_once(' ')?.0.parse().ok()
    };
    let mut tasks = agent.runtime.shared.client.tasks();
    tokio::select! {
        created = tasks.create(CreateTaskRequest { container_id: id.to_owned(), ..Default::default() }) => {
            panic!("{created:?}")
        }
        () = eventually("the shim runs", async || started.exists() && logged_pid().is_some()) => {}
    }
    procfs::process::Process::new(logged_pid().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn the_janitor_ends_leaked_shims_of_its_own_containers_only() {
    let containerd = Containerd::busybox();
    let first = agent(&containerd).await;
    let own = first.runtime.shared.owner.agent_id.clone();
    let leaked = leak_shim(&containerd, &first, "leaked", &own).await;
    let reused = leak_shim(&containerd, &first, "reused", &own).await;
    let foreign = leak_shim(&containerd, &first, "foreign", "another").await;
    containerd.ctr(&["containers", "remove", "foreign"]);
    for id in ["leaked", "reused", "foreign"] {
        first.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    containerd.ctr(&["containers", "create", "--label", "sandkeeper/agent=another", BUSYBOX, "reused"]);
    first.kill().await;

    let second = agent(&containerd).await;
    let sweep = async |exit_time| leaked_shims::sweep(&second.runtime.shared, exit_time).await.unwrap();
    assert_eq!(sweep(Duration::from_secs(3600)).await, 0, "it may still exit by itself");
    assert!(leaked.is_alive());
    assert_eq!(sweep(Duration::ZERO).await, 1);
    eventually("the shim is gone", async || !leaked.is_alive()).await;
    assert!(reused.is_alive() && foreign.is_alive());

    containerd.ctr(&["containers", "remove", "reused"]);
    assert_eq!(sweep(Duration::ZERO).await, 1);
    eventually("the other shim is gone", async || !reused.is_alive()).await;
    sweep(Duration::ZERO).await;
    assert_eq!(fs::read_dir(containerd.folder().join("agent/removed")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn a_partly_created_container_is_removed() {
    let containerd = Containerd::busybox();
    let first = agent(&containerd).await;
    let dir = first.runtime.shared.guards.dir("only-a-folder");
    fs::create_dir(dir.path()).unwrap();
    let owner = format!("sandkeeper/agent={}", first.runtime.shared.owner.agent_id);
    containerd.ctr(&["containers", "create", "--label", &owner, BUSYBOX, "only-a-container"]);
    assert_eq!(first.runtime.recover().await.unwrap().len(), 0);
    first.nothing_is_left(&containerd);
}
