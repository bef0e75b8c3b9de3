//! A cluster whose sandboxes are containers with bash, as E2B's SDKs need them.

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions};
use serde_json::json;
use test_containerd::{Archive, Containerd};

use super::gateways::Gateways;

/// Busybox and bash. Commands run as `user` (1000) in `/home/user`.
pub const IMAGE: &str = "sandkeeper.test/base:latest";
const BASH: &str = "/bin/bash-static";

/// A cluster with one agent for containers, a volume store and gateways.
///
/// The namespace `default` has two templates of [`IMAGE`] without warm instances: `base`, and `disk` with a `--disk`.
pub struct Containers {
    // Dropped in this order.
    pub gateways: Gateways,
    pub cluster: Cluster,
    pub containerd: Option<Containerd>,
}

impl Containers {
    /// Starts one control node, an agent with 64 slots, and one gateway.
    pub async fn start() -> Self {
        Self::start_with(ClusterOptions { nodes: 1, slots: 64, ..ClusterOptions::default() }, 1).await
    }

    /// `options.agents` is ignored.
    pub async fn start_with(options: ClusterOptions, gateways: usize) -> Self {
        Self::start_on(None, options, gateways).await
    }

    /// With the runtime `containerd` if there is one, and otherwise with `oci`.
    pub async fn start_on(
        mut containerd: Option<Containerd>,
        mut options: ClusterOptions,
        gateways: usize,
    ) -> Self {
        options.agents = 1;
        options.volumes.get_or_insert(VolumeOptions { disk_bytes: 16 << 30, ..VolumeOptions::default() });
        let mut cluster = Cluster::prepare(options).await;
        if let Some(containerd) = &mut containerd {
            let address = format!("--containerd-address={}", containerd.address().display());
            cluster.agents[0].flags.extend(["--runtime=containerd".to_owned(), address]);
            containerd.share(cluster.folder());
        } else {
            cluster.agents[0].flags.push("--runtime=oci".to_owned());
        }
        cluster.start_all().await;
        for template in ["base", "disk --disk 64MiB"] {
            cluster.cli(&format!("template create {template} --image {IMAGE} -- exec sleep 86400")).await;
        }
        let containers = Self { gateways: Gateways::start(&cluster, gateways).await, cluster, containerd };
        containers.import(&image()).await;
        containers
    }

    pub async fn import(&self, image: &Archive) {
        match &self.containerd {
            Some(containerd) => containerd.import(&image.write(&containerd.folder().join("image.tar"))),
            None => self.cluster.import(image).await,
        }
    }
}

/// The archive of [`IMAGE`].
pub fn image() -> Archive {
    let bash = std::fs::read(BASH).unwrap_or_else(|error| {
        panic!("cannot read {BASH}: {error} (on Debian: apt-get install bash-static)")
    });
    let config = json!({ "Cmd": ["bash"], "Env": ["PATH=/bin"], "User": "user", "WorkingDir": "/home/user" });
    Archive::busybox()
        .named(IMAGE)
        .with_config(config)
        .with_directory("home", 0)
        .with_directory("home/user", 1000)
        .with_file("bin/bash", &bash)
        .with_file(
            "etc/passwd",
            b"root:x:0:0:root:/root:/bin/bash\nuser:x:1000:1000:user:/home/user:/bin/bash\n",
        )
        .with_file("etc/group", b"root:x:0:\nuser:x:1000:\n")
}
