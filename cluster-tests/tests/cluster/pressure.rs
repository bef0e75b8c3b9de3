//! Agents that run short of memory, disk space or inodes. A control group or a loop device stands for a small host.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::{Cluster, eventually, scrape};
use serde_json::Value;
use test_containerd::{Archive, Containerd};
use test_disks::{FileSystem, LoopDisk};

use crate::builds::harness::{BASE, build, import, options};

pub const MIB: u64 = 1 << 20;

pub async fn start(disk: Option<&LoopDisk>, flags: &[&str]) -> Cluster {
    let mut options = options(1, 1);
    options.agent_flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let mut cluster = Cluster::prepare(options).await;
    if let Some(disk) = disk {
        cluster.agents[0].data_dir = disk.path().join("agent");
    }
    cluster.start_all().await;
    import(&cluster, "default", &Archive::busybox().named(BASE)).await;
    cluster
}

pub async fn create(cluster: &Cluster, name_and_flags: &str) {
    cluster
        .cli(&format!("create {name_and_flags} --image {BASE} --mode strong -- trap '' TERM; sleep 600"))
        .await;
}

pub async fn shows(cluster: &Cluster, command: &str, parts: &[&str]) {
    eventually(&format!("`{command}` shows {parts:?}"), || async {
        let text = cluster.cli(command).await;
        if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
    })
    .await;
}

async fn wait_evicted(cluster: &Cluster, resource: &str) {
    shows(cluster, "get hog", &["FAILED", &format!("evicted: its agent ran short of {resource}")]).await;
    shows(cluster, "agents list", &["READY "]).await;
}

/// A memory limit on the control group around an agent's sandboxes, until it is dropped.
struct SmallHost(PathBuf, &'static str);

impl SmallHost {
    async fn around(cluster: &Cluster, sandbox: &str) -> Self {
        let found: Value =
            serde_json::from_str(&cluster.cli(&format!("get {sandbox} -o json")).await).unwrap();
        let id = found["sandbox"]["sandbox_id"].as_str().unwrap();
        let (top, file, unlimited) = if Path::new("/sys/fs/cgroup/memory").exists() {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "-1")
        } else {
            ("/sys/fs/cgroup", "memory.max", "max")
        };
        let output = std::process::Command::new("find").args([top, "-name", id]).output().unwrap();
        let own = PathBuf::from(String::from_utf8(output.stdout).unwrap().lines().next().unwrap());
        fs::write(own.with_file_name(file), "256M").unwrap();
        Self(own.with_file_name(file), unlimited)
    }
}

impl Drop for SmallHost {
    fn drop(&mut self) {
        let _ = fs::write(&self.0, self.1);
    }
}

async fn a_memory_hog_fails_alone(agent_flags: &[&str], image: &str) {
    let cluster = start(None, agent_flags).await;
    cluster.cli(&format!("create quiet {image} --memory 200MiB --mode strong -- sleep 600")).await;
    let _host = SmallHost::around(&cluster, "quiet").await;
    cluster.cli("exec quiet -- dd if=/dev/zero of=/dev/shm/data bs=1M count=80").await;
    cluster.cli("exec quiet --detach -- echo $$ >/dev/shm/pid; exec sleep 600").await;
    // The kernel is faster than the agent for the first, and slower for the second.
    for script in [
        "dd if=/dev/zero of=/dev/null bs=400M count=1; sleep 600",
        "for size in 140 $(yes 2 | head -n 60); do dd if=/dev/zero bs=${size}M | sleep 600 & sleep 0.3; done; wait",
    ] {
        cluster.cli(&format!("create hog {image} -- {script}")).await;
        wait_evicted(&cluster, "memory").await;
        cluster.cli("exec quiet -- kill -0 $(cat /dev/shm/pid)").await;
        cluster.cli("terminate hog --wait").await;
    }
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_container_that_exhausts_the_memory_fails_alone() {
    a_memory_hog_fails_alone(&["--runtime=oci"], &format!("--image {BASE}")).await;
}

#[tokio::test]
#[ignore = "needs root and busybox"]
async fn a_process_that_exhausts_the_memory_fails_alone() {
    a_memory_hog_fails_alone(&["--runtime=process"], "").await;
}

#[tokio::test]
#[ignore = "needs root, containerd and busybox"]
async fn a_container_of_containerd_that_exhausts_the_memory_fails_alone() {
    let containerd = Containerd::new();
    let address = format!("--containerd-address={}", containerd.address().display());
    a_memory_hog_fails_alone(&["--runtime=containerd", &address], &format!("--image {BASE}")).await;
}

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn a_sandbox_that_fills_the_disk_fails_and_keeps_its_home() {
    let disk = LoopDisk::new(FileSystem::Ext4, 1_200 * MIB);
    let mut cluster = start(Some(&disk), &["--runtime=oci"]).await;
    create(&cluster, "quiet --grace 0s").await;
    cluster.cli("exec quiet -- fallocate -l 40M /kept").await;
    create(&cluster, "hog --home-size 64MiB --grace 10m --failure-policy auto-recreate").await;
    cluster.cli("exec hog -- echo kept >/home/agent/note; sync /home/agent/note").await;
    let free = disk.free();
    let most = free - 20 * MIB;
    for (resource, script) in [
        ("disk", format!("fallocate -l {most} /big")),
        ("disk", format!("exec 3>/big; rm /big; fallocate -l {most} /proc/self/fd/3; sleep 600")),
        ("inodes", "mkdir /many; cd /many; seq $(($(stat -fc %d .) - 500)) | xargs touch".to_owned()),
    ] {
        cluster.try_cli(&format!("exec hog -- {script}")).await;
        wait_evicted(&cluster, resource).await;
        shows(&cluster, "get hog", &["not recreated"]).await;
        cluster.cli("start hog").await;
        shows(&cluster, "get hog", &["RUNNING"]).await;
        assert!(disk.free() > free / 2);
        assert_eq!(cluster.cli("exec hog -- cat /home/agent/note").await.trim(), "kept");
        cluster.cli("exec quiet -- test -f /kept").await;
    }
    cluster.cli("terminate quiet hog --grace 0s --wait").await;
    cluster.stop_agent(0);
}

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn an_agent_under_pressure_gets_no_work_and_spares_whom_it_must() {
    // The first sandbox is too small to help. The second would, but eviction is off.
    for (flag, size) in [("--on-pressure=evict", "1M"), ("--on-pressure=report", "100M")] {
        let disk = LoopDisk::new(FileSystem::Ext4, 1_000 * MIB);
        let cluster = start(Some(&disk), &["--runtime=oci", flag]).await;
        create(&cluster, "spared --grace 0s").await;
        cluster.cli(&format!("exec spared -- fallocate -l {size} /kept")).await;
        disk.fill(10 * MIB);
        shows(&cluster, "agents list", &["READY,DISK-PRESSURE"]).await;
        let metrics = scrape(&cluster.nodes[0].http).await.unwrap();
        assert!(metrics[r#"sandkeeper_agents_under_pressure{resource="disk"}"#] > 0.0);
        let next = |flags: &str| format!("create next --image {BASE} {flags} -- sleep 600");
        cluster.try_cli(&next("")).await.failed_saying(&["1 under memory or disk pressure"]);
        cluster.cli(&next("--wait-for-capacity")).await;
        shows(&cluster, "explain next", &["short of disk"]).await;
        disk.empty();
        shows(&cluster, "get next", &["RUNNING"]).await;
        cluster.cli("exec spared -- test -f /kept").await;
        cluster.cli("terminate spared next --grace 0s --wait").await;
    }
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_build_is_bounded_by_its_quota_and_evicted_like_a_sandbox() {
    let cluster = start(None, &["--runtime=oci"]).await;
    cluster.try_cli("quota set --max-build-disk 1KiB").await.failed_saying(&["at least 1 MiB"]);
    assert!(cluster.cli("quota set --max-build-disk 4MiB").await.contains("(builds 4MiB)"));
    let (one, two) = ("RUN fallocate -l 3M /a", "RUN fallocate -l 3M /a\nRUN fallocate -l 3M /b");
    assert_eq!(build(&cluster, "-t app", one).await.code, Some(0));
    for steps in [
        two,
        "RUN --mount=type=cache,target=/c fallocate -l 5M /c/a; sleep 600",
        "RUN seq 2000 | xargs touch",
    ] {
        build(&cluster, "-t app", steps).await.failed_saying(&["4 MiB", "--max-build-disk"]);
    }
    cluster.cli("quota set --max-build-disk none").await;
    assert_eq!(build(&cluster, "-t app", two).await.code, Some(0));

    create(&cluster, "quiet --memory 32MiB --grace 0s").await;
    let _host = SmallHost::around(&cluster, "quiet").await;
    let hog = build(&cluster, "-t app", "RUN dd if=/dev/zero of=/dev/null bs=400M count=1; sleep 600").await;
    hog.failed_saying(&["evicted: its agent ran short of memory"]);
    cluster.cli("exec quiet -- true").await;
}
