//! The volume store of a cluster, and the mounts of its agents.

use std::path::PathBuf;

use test_disks::Leftovers;

use super::{Cluster, VolumeOptions, VolumeStore};
use crate::eventually;
use crate::leftovers::remove_leftovers;

impl Cluster {
    /// The directory of [`VolumeStore::Directory`].
    pub fn store_dir(&self) -> PathBuf {
        self.folder().join("store")
    }

    /// The URL of the volume store, if the cluster has one.
    pub fn store_url(&self) -> Option<String> {
        match &self.options.volumes.as_ref()?.store {
            VolumeStore::None => None,
            VolumeStore::Directory => Some(format!("file://{}", self.store_dir().display())),
            VolumeStore::Url(url) => Some(url.clone()),
        }
    }

    /// The volume options. Changes apply to later starts of control nodes.
    pub fn volume_options(&mut self) -> &mut VolumeOptions {
        self.options.volumes.as_mut().expect("the cluster has volume options")
    }

    /// The flags of `server` for the volume options.
    pub(super) fn volume_flags(&self) -> Vec<String> {
        let Some(volumes) = &self.options.volumes else { return Vec::new() };
        let durations = [
            ("checkpoint-interval", volumes.checkpoint_interval),
            ("volume-retention", volumes.retention),
            ("volume-gc-interval", volumes.gc_interval),
        ];
        let durations = durations.map(|(flag, duration)| format!("--{flag}={}ms", duration.as_millis()));
        self.store_url().map(|url| format!("--volume-store={url}")).into_iter().chain(durations).collect()
    }

    /// Simulates a power cut: kills an agent and its process sandboxes, and removes its mounts. Its files remain.
    pub fn power_off_agent(&mut self, index: usize) {
        self.kill_agent(index);
        remove_leftovers(&self.agents[index].data_dir);
    }

    /// Simulates the loss of an agent's machine: like [`Cluster::power_off_agent`], and deletes its data directory.
    pub fn destroy_agent(&mut self, index: usize) {
        self.power_off_agent(index);
        std::fs::remove_dir_all(&self.agents[index].data_dir).expect("nothing uses the data directory");
    }

    /// Uses up the blocks and inodes of the volumes that hold `dirs`, with files below `DIR/junk`. The late writes to
    /// `scattered` need extent blocks, which ext4 takes from its own reserve.
    pub async fn fill_volumes(&self, sandbox: &str, dirs: &str) {
        let script = format!(
            "for dir in {dirs}; do mkdir $dir/junk && cd $dir/junk && fallocate -l 2M scattered && : > big || exit; \
             i=0; while echo -n > $i; do i=$((i + 1)); done; \
             for size in 64k 4k; do dd if=/dev/zero bs=$size >> big; sync; done; \
             for i in 1 2 3 4 5 6; do echo x | dd of=scattered bs=256k seek=$i conv=notrunc,fsync; done; \
             stat -f -c '%a %d' .; done"
        );
        let free = self.cli(&format!("exec {sandbox} -- {script}")).await;
        assert!(free.lines().all(|line| line == "0 0"), "free blocks and inodes: {free}");
    }

    /// The mounts and loop devices of an agent, except for the file system that holds its images.
    pub fn volume_mounts(&self, index: usize) -> Leftovers {
        Leftovers::under(&self.agents[index].data_dir).without_image_pool()
    }

    /// Waits until no agent has a volume mounted or on a loop device, and asserts that nothing is frozen.
    pub async fn wait_no_volume_mounts(&self) {
        for (index, agent) in self.agents.iter().enumerate() {
            eventually(&format!("{} has no volume mounts or loop devices", agent.name), || async {
                let found = self.volume_mounts(index);
                if found.is_empty() { Ok(()) } else { Err(format!("{found:#?}")) }
            })
            .await;
        }
        let frozen = Leftovers::under(self.folder()).thaw();
        assert!(frozen.is_empty(), "frozen file systems: {frozen:?}");
    }
}
