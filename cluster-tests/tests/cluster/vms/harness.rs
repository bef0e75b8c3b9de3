//! A cluster whose agents run virtual machines.
//!
//! Mark its tests `#[ignore = "needs root, loop devices, containerd, busybox and QEMU"]`. A boot takes seconds of CPU
//! time, so check many things against one VM.

use std::fs;
use std::ops::{Deref, DerefMut};

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, alive, eventually};
use test_containerd::Containerd;

/// Flags of `create` for a small VM.
pub const VM: &str = "--image sandkeeper.test/busybox:latest --memory 256MiB";

/// A [`Cluster`] in which each agent has its own containerd with the image [`test_containerd::BUSYBOX`].
pub struct VmCluster {
    cluster: Cluster,
    /// One for each agent.
    pub containerds: Vec<Containerd>,
}

/// One control node, `agents` agents and a volume store. Volumes are sparse, so their capacity takes no disk space.
pub fn options(agents: usize) -> ClusterOptions {
    let volumes = Some(VolumeOptions { disk_bytes: 32 << 30, ..VolumeOptions::default() });
    ClusterOptions { nodes: 1, agents, volumes, ..ClusterOptions::default() }
}

/// The flags of `agent` and `dev` that select virtual machines.
pub fn runtime_flags(containerd: &Containerd) -> Vec<String> {
    let address = format!("--containerd-address={}", containerd.address().display());
    [qemu_flags(), vec![address]].concat()
}

/// Like [`runtime_flags`], without containerd.
pub fn qemu_flags() -> Vec<String> {
    let mut flags = vec!["--runtime=qemu".to_owned()];
    for (flag, variable) in [("qemu", "SANDKEEPER_TEST_QEMU"), ("vm-kernel", "SANDKEEPER_TEST_KERNEL")] {
        flags.extend(std::env::var(variable).map(|path| format!("--{flag}={path}")));
    }
    flags
}

impl VmCluster {
    /// Starts the cluster, and waits until it is ready.
    pub async fn start(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options).await;
        cluster.start_all().await;
        cluster
    }

    /// Starts only the containerds. [`Cluster::start_all`] starts the rest.
    pub async fn prepare(options: ClusterOptions) -> Self {
        let mut cluster = Cluster::prepare(options).await;
        let containerds: Vec<_> = cluster.agents.iter().map(|_| Containerd::busybox()).collect();
        for (agent, containerd) in cluster.agents.iter_mut().zip(&containerds) {
            agent.flags.extend(runtime_flags(containerd));
        }
        Self { cluster, containerds }
    }
}

impl Deref for VmCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for VmCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// Waits until the golden snapshot of a template is in the store.
pub async fn wait_for_memory_snapshot(cluster: &Cluster, name: &str) {
    eventually("the golden snapshot is ready", || async {
        let template = cluster.cli(&format!("template get {name}")).await;
        let is_ready =
            template.lines().any(|line| line.starts_with("memory snapshot") && line.ends_with("ready"));
        if is_ready { Ok(()) } else { Err(template) }
    })
    .await;
}

/// The process ids of an agent's QEMUs. Their parents, the runners, name a file in its data directory.
pub fn qemu_pids(cluster: &Cluster, agent: usize) -> Vec<i32> {
    let data_dir = format!("{}/", cluster.agents[agent].data_dir.display());
    let is_ours = |pid: &i32| {
        let parent = status_field(*pid, "PPid").unwrap_or_default();
        let parents_command = fs::read(format!("/proc/{parent}/cmdline")).unwrap_or_default();
        status_field(*pid, "Name").is_some_and(|name| name.starts_with("qemu-system"))
            && String::from_utf8_lossy(&parents_command).contains(&data_dir)
            && alive(*pid)
    };
    let processes = fs::read_dir("/proc").unwrap();
    processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).filter(is_ours).collect()
}

/// A field of `/proc/PID/status`. `None`: the process is gone.
pub fn status_field(pid: i32, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.trim().to_owned()))
}
