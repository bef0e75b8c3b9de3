//! A store, an agent's volume manager, and the leader's view of one volume.

use std::path::{Path, PathBuf};
use std::process::Command;

use sandkeeper_proto::v1::{Checkpoint, CheckpointOffer, VolumeAssignment, VolumePlan};
use sandkeeper_store::{CheckpointRef, Progress, Store, StoreUrl};
use sandkeeper_volumes::{Config, Inventory, Volumes};
use tempfile::TempDir;
use test_disks::Leftovers;
use test_wait::eventually;
use uuid::Uuid;

pub const CLUSTER: &str = "33333333-3333-4333-8333-333333333333";
pub const VOLUME: &str = "22222222-2222-4222-8222-222222222222";
pub const SIZE: u64 = 32 << 20;

/// Runs a program that must succeed, and returns its output.
pub fn run(command: &mut Command) -> String {
    let output = command.output().expect("the program is installed");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Bytes that do not compress.
pub fn noise(length: usize) -> Vec<u8> {
    (0..length / 16).flat_map(|_| Uuid::new_v4().into_bytes()).collect()
}

pub fn plan_in(dir: &Path) -> VolumePlan {
    let volume = VolumeAssignment {
        volume_id: VOLUME.to_owned(),
        name: "data".to_owned(),
        size_bytes: SIZE,
        pin: 1,
        attachment: 1,
        next_sequence: 1,
        ..VolumeAssignment::default()
    };
    VolumePlan {
        store_url: StoreUrl::directory(&dir.join("store")).expect("the path is absolute").to_string(),
        checkpoint_interval_millis: 3_600_000,
        assignments: vec![volume],
        ..VolumePlan::default()
    }
}

pub struct Fixture {
    pub volumes: Volumes,
    pub plan: VolumePlan,
    store: Store,
    dir: TempDir,
}

impl Fixture {
    /// Starts with a simulated manager, and a plan that it has not received.
    pub async fn simulated() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let plan = plan_in(dir.path());
        let store = Store::open(&plan.store_url.parse().expect("a URL")).await.expect("the store opens");
        store.mark(CLUSTER.parse().expect("a UUID"), &plan.store_url).await.expect("the store is writable");
        Self { volumes: Volumes::simulated(Config::new("")), plan, store, dir }
    }

    /// Starts with the manager of the agent "a".
    pub async fn real() -> Self {
        sandkeeper_volumes::supported().expect("this machine supports volumes");
        let mut fixture = Self::simulated().await;
        fixture.switch_to("a").await;
        fixture
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Shuts the manager down and starts that of `agent`, which may be the same.
    pub async fn switch_to(&mut self, agent: &str) {
        self.volumes.shutdown().await;
        self.volumes = Volumes::open(Config::new(self.path(agent))).await.expect("the manager starts");
    }

    /// Switches to an agent on its own disk of 1 GiB, and returns its directory. The disk has no reflinks, so the
    /// agent creates its own XFS on every machine.
    pub async fn switch_to_small_disk(&mut self) -> PathBuf {
        let (disk, at) = (self.path("disk"), self.path("ext4"));
        std::fs::File::create(&disk).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
        std::fs::create_dir(&at).expect("a mount point");
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk));
        run(Command::new("mount").args(["-o", "loop,noinit_itable"]).args([&disk, &at]));
        self.switch_to("ext4/volumes").await;
        at.join("volumes")
    }

    pub fn volume(&mut self) -> &mut VolumeAssignment {
        &mut self.plan.assignments[0]
    }

    pub fn send(&self) {
        self.volumes.apply(CLUSTER, self.plan.clone());
    }

    pub fn inventory(&self) -> Inventory {
        self.volumes.inventory().borrow().clone()
    }

    pub async fn transfer_error(&self) -> String {
        let status = self.volumes.status();
        let error = || Some(status.borrow().activities.first()?.transfer.clone()?.error);
        eventually("a transfer error", async || error().filter(|error| !error.is_empty())).await
    }

    pub async fn mount(&mut self) -> PathBuf {
        self.send();
        let attachment = self.volume().attachment;
        let mounted = self.volumes.mount(VOLUME, attachment).await.expect("the volume mounts");
        self.volume().copy_expected = true;
        mounted.path
    }

    /// Assigns the volume to a virtual machine, and returns its image.
    pub async fn attach_raw(&mut self) -> PathBuf {
        self.volume().vm_written = true;
        self.send();
        let attachment = self.volume().attachment;
        let image = self.volumes.attach_raw(VOLUME, attachment).await.expect("the volume attaches");
        self.volume().copy_expected = true;
        image
    }

    /// Waits for an offer, and records it as the leader would.
    pub async fn record(&mut self) -> CheckpointOffer {
        let offer = eventually("an offer", async || self.inventory().offers.pop()).await;
        let volume = self.volume();
        assert_eq!(offer.parent, volume.head.clone().unwrap_or_default().name);
        if offer.checkpoint.is_some() {
            volume.head.clone_from(&offer.checkpoint);
            volume.next_sequence += 1;
        }
        if offer.checkpoint_request == volume.checkpoint_request {
            volume.checkpoint_request = 0;
        }
        if offer.is_final {
            // The next plan with this volume gives it a new pin.
            (volume.pin, volume.attachment) = (volume.attachment + 1, volume.attachment + 1);
            (volume.detached, volume.copy_expected) = (false, false);
            self.volumes.apply(CLUSTER, VolumePlan { assignments: Vec::new(), ..self.plan.clone() });
        } else {
            self.send();
        }
        offer
    }

    /// Requests a checkpoint. Returns `None` if the volume is unchanged.
    pub async fn checkpoint(&mut self) -> Option<Checkpoint> {
        self.volume().checkpoint_request = 1;
        self.send();
        self.record().await.checkpoint
    }

    pub fn detach(&mut self) {
        let attachment = self.volume().attachment;
        self.volumes.release(VOLUME, attachment);
        self.volume().detached = true;
        self.send();
    }

    /// Detaches the volume and records its final checkpoint.
    pub async fn stop(&mut self) -> Checkpoint {
        self.detach();
        assert!(self.record().await.is_final);
        self.volume().head.clone().expect("the volume has a checkpoint")
    }

    /// Downloads a checkpoint, checks its file system, and extracts one file. Returns the path of that file.
    pub async fn extract(&self, checkpoint: &Checkpoint, file: &str) -> PathBuf {
        let (image, extracted) = (self.path("image"), self.path(&Uuid::new_v4().to_string()));
        let reference = CheckpointRef { name: checkpoint.name.clone(), digest: checkpoint.digest.clone() };
        self.store.download(&reference, &image, None, &Progress::default()).await.expect("it downloads");
        run(Command::new("e2fsck").arg("-fn").arg(&image));
        run(Command::new("debugfs")
            .arg("-R")
            .arg(format!("dump /data/{file} {}", extracted.display()))
            .arg(&image));
        extracted
    }

    pub async fn read(&self, checkpoint: &Checkpoint, file: &str) -> Vec<u8> {
        std::fs::read(self.extract(checkpoint, file).await).expect("the checkpoint has the file")
    }

    pub fn leftovers(&self) -> Leftovers {
        Leftovers::under(self.dir.path())
    }

    /// Shuts down, and waits until no mount and no loop device is left.
    pub async fn finish(self) {
        self.volumes.shutdown().await;
        eventually("the loop devices to go", async || self.leftovers().is_empty()).await;
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        Leftovers::clear(self.dir.path());
    }
}
