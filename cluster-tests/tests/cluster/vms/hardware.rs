//! The CPU and the devices of a guest.

use cluster_tests::{Cluster, by_name, eventually};
use futures::{StreamExt, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use sandkeeper_client::{ExecEvent, ExecTask, v1};
use sandkeeper_statemachine::limits::MAX_MOUNTS;

use super::counter::{COUNTER, assert_continues, count, sandbox};
use super::harness::{VM, VmCluster, options};

async fn has_avx2(cluster: &Cluster) -> bool {
    cluster.cli("exec box -- cat /proc/cpuinfo").await.contains(" avx2")
}

async fn suspend_at(cluster: &Cluster, level: &str) {
    cluster.cli("suspend box").await;
    let machine = sandbox(cluster, "box").await.saved_on_machine;
    assert!(machine.contains(level), "{machine}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn saved_memory_keeps_its_cpu_level_and_a_boot_gets_avx2() {
    let mut cluster = VmCluster::prepare(options(1)).await;
    cluster.agents[0].flags.push("--vm-cpu-level=x86-64-v2".to_owned());
    cluster.start_all().await;
    cluster.cli(&format!("create box {VM} --home-size 16MiB --mode strong -- {COUNTER}")).await;
    let before = count(&cluster, "box").await;
    assert!(!has_avx2(&cluster).await);
    suspend_at(&cluster, "x86-64-v2").await;

    cluster.stop_agent(0);
    cluster.agents[0].flags.retain(|flag| !flag.starts_with("--vm-cpu-level"));
    cluster.start_agent(0);
    eventually("the agent has both levels", || async {
        let agent = cluster.cli(&format!("agents get {}", cluster.agents[0].name)).await;
        if agent.contains("x86-64-v2") && agent.contains("x86-64-v3") { Ok(()) } else { Err(agent) }
    })
    .await;
    cluster.cli("resume box").await;
    assert_continues(&cluster, "box", &before).await;
    suspend_at(&cluster, "x86-64-v2").await;

    cluster.cli("start box --cold --wait").await;
    assert!(has_avx2(&cluster).await);
    let booted = count(&cluster, "box").await;
    suspend_at(&cluster, "x86-64-v3").await;
    cluster.cli("resume box").await;
    assert_continues(&cluster, "box", &booted).await;
}

/// Earlier guests held 512.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_guest_holds_600_connections_and_runs_a_command() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let cluster = VmCluster::start(options(1)).await;
    let flags = VM.replace("256MiB", "1GiB");
    cluster.cli(&format!("create box {flags} --mode strong -- nc -ll -p 80 -e cat")).await;
    let client = cluster.client();
    let connect = || client.exec(by_name("box"), ExecTask::Connect(v1::ConnectTask { port: 80 }));
    eventually("the server listens", || async {
        connect().await.map(drop).map_err(|error| error.to_string())
    })
    .await;
    let echoed = stream::iter(0..600).then(async |_| {
        let (input, mut output) = connect().await.unwrap().split();
        output.started().await.unwrap();
        input.write("x".into()).await;
        assert_eq!(output.next().await.unwrap(), ExecEvent::Stdout("x".into()));
        (input, output)
    });
    let _held: Vec<_> = echoed.collect().await;
    assert_eq!(cluster.cli("exec box -- echo ok").await.trim(), "ok");
}

/// Under KVM, a pin of the second I/O APIC shares its route with the same pin of the first, which uses pins up to 9.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn the_most_volumes_use_no_shared_interrupt_route() {
    let cluster = VmCluster::start(options(1)).await;
    let mut mounts = Vec::new();
    for index in 0..MAX_MOUNTS {
        cluster.cli(&format!("volume create v{index} --size 16MiB")).await;
        mounts.push(format!("--volume v{index}:/v{index}"));
    }
    cluster
        .cli(&format!("create box {VM} --home-size 16MiB {} --mode strong -- sleep 600", mounts.join(" ")))
        .await;
    let interrupts = cluster.cli("exec box -- cat /proc/interrupts").await;
    let pin =
        |line: &str| line.split_whitespace().find_map(|word| word.split_once('-')?.0.parse::<u32>().ok());
    let pins =
        |virtio| interrupts.lines().filter(move |line| line.contains("virtio") == virtio).filter_map(pin);
    assert_eq!(pins(true).count(), MAX_MOUNTS + 6, "{interrupts}");
    assert!(pins(true).all(|pin| pins(false).all(|other| other != pin)), "{interrupts}");
}
