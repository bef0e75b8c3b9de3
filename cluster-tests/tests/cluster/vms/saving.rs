//! Saved memory: moves, damage, golden snapshots and forks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::{Cluster, by_name};
use sandkeeper_client::v1::{self, Phase, Suspension};

use super::counter::{COUNTER, assert_continues, count, sandbox, until_unpinned};
use super::harness::{VM, VmCluster, options, qemu_pids, wait_for_memory_snapshot};

fn agent_of(cluster: &Cluster, sandbox: &v1::Sandbox) -> usize {
    cluster.agents.iter().position(|agent| agent.name == sandbox.agent_id).unwrap()
}

/// Overwrites a block of the memory image in an agent's cached copy of a machine volume.
pub fn damage_memory(data_dir: &Path, volume: &str) {
    let records = fs::read_dir(data_dir.join("volumes/copies")).unwrap().map(|entry| entry.unwrap().path());
    let mut records = records.filter(|path| fs::read_to_string(path).is_ok_and(|text| text.contains(volume)));
    let image = records.next().unwrap().with_extension("img");
    let image = data_dir.join("volumes/images").join(image.file_name().unwrap());
    let found =
        Command::new("debugfs").args(["-R", "bmap /data/memory.img 1000"]).arg(&image).output().unwrap();
    let block: u64 = String::from_utf8_lossy(&found.stdout).trim().parse().unwrap();
    assert_ne!(block, 0, "{found:?}");
    File::options().write(true).open(image).unwrap().write_all_at(&[7; 4096], block * 4096).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn a_saved_machine_moves_survives_damage_and_keeps_its_volumes_from_containers() {
    let mut cluster = VmCluster::prepare(options(3)).await;
    let flags = &mut cluster.agents[2].flags;
    flags.retain(|flag| {
        !flag.contains("--qemu=") && !flag.contains("--vm-kernel=") && flag != "--runtime=qemu"
    });
    flags.push("--runtime=containerd".to_owned());
    cluster.start_all().await;
    cluster.cli("volume create data --size 16MiB").await;
    let volumes = "--home-size 16MiB --volume data:/data";
    cluster.cli(&format!("create box {VM} --runtime-class qemu {volumes} --mode strong -- {COUNTER}")).await;
    let before = count(&cluster, "box").await;
    let first = agent_of(&cluster, &sandbox(&cluster, "box").await);

    assert!(cluster.cli("suspend box").await.contains("SUSPENDED(saved)"));
    let saved = sandbox(&cluster, "box").await;
    assert_eq!(saved.suspension(), Suspension::Saved);
    assert!(
        cluster.cli("get box").await.contains(&saved.saved_on_machine) && !saved.saved_on_machine.is_empty()
    );
    assert_eq!(qemu_pids(&cluster, first), [0; 0]);
    cluster.cli(&format!("agents drain {}", cluster.agents[first].name)).await;
    cluster.stop_agent(first);
    assert!(cluster.cli("resume box").await.contains("RUNNING"));
    let second = agent_of(&cluster, &sandbox(&cluster, "box").await);
    assert_ne!(first, second);
    let moved = assert_continues(&cluster, "box", &before).await;

    // This resume arrives during the save, or just after it.
    let suspend = v1::SuspendSandboxRequest { r#ref: Some(by_name("box")), ..Default::default() };
    cluster.client().suspend(suspend).await.unwrap();
    assert!(cluster.cli("resume box").await.contains("RUNNING"));
    let moved = assert_continues(&cluster, "box", &moved).await;

    // The guest has not synced this file when the suspend begins.
    cluster.cli("exec box -- echo kept > /data/note").await;
    cluster.cli("suspend box").await;
    until_unpinned(&cluster, "box.machine").await;
    damage_memory(&cluster.agents[second].data_dir, "box.machine");
    cluster.try_cli("resume box").await.failed_saying(&["damaged", "boots it with the files"]);
    let failed = sandbox(&cluster, "box").await;
    assert_eq!((failed.phase(), failed.saved_on_machine.as_str()), (Phase::Failed, ""));
    cluster.cli("start box --wait").await;
    let booted = count(&cluster, "box").await;
    assert!(booted.process != moved.process && booted.value > moved.value, "{moved:?}, then {booted:?}");
    assert_eq!(cluster.cli("exec box -- cat /data/note").await, "kept\n");

    cluster.cli("volume snapshot create written --volume data").await;
    cluster.cli("terminate box --grace 0s --wait").await;
    until_unpinned(&cluster, "data").await;
    cluster.cli("volume create copy --from written").await;
    assert!(cluster.cli("volume get copy").await.contains("virtual machines only"));
    let container = format!("create container {VM} --runtime-class runc");
    for mount in ["--volume data:/data", "--volume copy:/data:ro", "--home-from written"] {
        let refused = cluster.try_cli(&format!("{container} {mount} -- sleep 600")).await;
        refused.failed_saying(&["virtual machine"]);
    }
    cluster.cli(&format!("{container} --home-size 16MiB -- sleep 600")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]
async fn clones_continue_one_process_with_their_own_randomness_address_and_time() {
    let cluster = VmCluster::start(options(1)).await;
    // An instance is ready once its counter has chosen its random value.
    let mut create = cluster.command(&format!("template create base {VM} --home-size 16MiB"));
    create.args(["--ready-command", "test -e /tmp/state", "--", "sh", "-c", COUNTER]);
    assert_eq!(cluster_tests::run_command(create).await.code, Some(0));
    wait_for_memory_snapshot(&cluster, "base").await;

    let seconds = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let mut distinct = BTreeSet::new();
    let mut check_identity = async |name: &str| {
        let script = "head -c 16 /dev/urandom | md5sum; cat /sys/class/net/eth0/address; hostname; \
                      ip -o -4 address show eth0 | awk '{ print $4 }'; date +%s";
        let earliest = seconds() - 1;
        let output = cluster.cli(&format!("exec {name} -- {script}")).await;
        let lines: Vec<_> = output.lines().collect();
        let [ref identity @ .., time] = lines[..] else { panic!("no output") };
        assert!((earliest..=seconds() + 1).contains(&time.parse().unwrap()), "{name}: {output}");
        assert_eq!(identity.len(), 4, "{name}: {output}");
        for line in identity {
            assert!(distinct.insert((*line).to_owned()), "{name} shares {line}");
        }
    };
    for name in ["one", "two"] {
        cluster.cli(&format!("create {name} --template base")).await;
        check_identity(name).await;
    }
    let one = count(&cluster, "one").await;
    assert_eq!(count(&cluster, "two").await.process, one.process);

    cluster.cli("exec one -- echo in memory > /dev/shm/note").await;
    cluster.cli("fork one three --wait").await;
    check_identity("three").await;
    assert_continues(&cluster, "three", &one).await;
    assert_eq!(cluster.cli("exec three -- cat /dev/shm/note").await, "in memory\n");
    cluster.cli("wait one").await;
    assert_continues(&cluster, "one", &one).await;

    cluster.cli("suspend two").await;
    cluster.cli("start two --cold --wait").await;
    assert_ne!(count(&cluster, "two").await.process, one.process);
}
