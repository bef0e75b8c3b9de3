//! The store loses or corrupts an object that a volume or snapshot needs. The object is never put back.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::RngExt;
use rand::seq::IndexedRandom;
use sandkeeper_store::CheckpointRef;

use super::Fault;
use crate::chaos::fold::Fold;
use crate::chaos::rig::Rig;
use crate::chaos::store_checks;
use crate::chaos::volumes::notes::DamagedObject;
use crate::chaos::volumes::objects::objects_of;

/// What happens to the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// It is deleted, or loses its content.
    Loss,
    /// Its bytes change, and its size does not.
    Corruption,
}

/// Damages one manifest or pack, and waits until the cluster has handled that.
pub(super) struct DamageObject {
    damage: Damage,
    /// The checkpoint has failed verification because of the object.
    confirmed: bool,
    /// The volumes of the running sandboxes, with the revision at which the object was damaged.
    repairable: Vec<(String, u64)>,
}

impl DamageObject {
    pub(super) fn by(damage: Damage) -> Self {
        Self { damage, confirmed: false, repairable: Vec::new() }
    }

    async fn damage(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        let (checkpoint, object) = choose(rig).context("found no intact checkpoint")?;
        let name = object.strip_prefix(rig.cluster.store_dir())?.to_string_lossy().into_owned();
        rig.oracle.remark(&format!("{:?} of {name}, which {} needs", self.damage, checkpoint.name));
        rig.oracle.notes().damaged_objects.push(DamagedObject { name: name.clone(), evident_since: None });
        match self.damage {
            Damage::Loss if rig.rng.random_bool(0.75) => fs::remove_file(&object)?,
            Damage::Loss => File::options().write(true).open(&object)?.set_len(0)?,
            Damage::Corruption => invert(&object)?,
        }
        let verified = store_checks::open(rig).await?.verify(&checkpoint).await;
        self.confirmed = verified.is_err_and(|error| error.is_damage() && error.to_string().contains(&name));

        let revision = rig.catch_up().await?;
        if let Some(noted) = rig.oracle.notes().damaged_objects.last_mut() {
            noted.evident_since = (self.damage == Damage::Loss).then_some(revision);
        }
        // An agent fault can keep a copy out of reach for longer than the check waits.
        if !rig.has_agent_fault {
            let mounts =
                rig.oracle.with_fold(Fold::running_writers).into_iter().flat_map(|found| found.volumes);
            self.repairable = mounts.map(|mount| (mount.volume_id, revision)).collect();
        }
        Ok(())
    }
}

/// A checkpoint that a volume or snapshot refers to, and an intact object of it. Half of the time that is its largest
/// object, which later checkpoints share.
fn choose(rig: &mut Rig) -> Option<(CheckpointRef, PathBuf)> {
    let store = rig.cluster.store_dir();
    let checkpoints: Vec<_> = rig.oracle.with_fold(|fold| {
        let model = fold.volumes();
        let intact = model.referrers().filter(|(subject, _)| !model.damage.is_damaged(subject));
        intact.map(|(_, checkpoint)| checkpoint.reference()).collect()
    });
    let checkpoint = checkpoints.choose(&mut rig.rng)?;
    let mut objects = objects_of(&store, &checkpoint.name);
    objects.retain(|object| rig.oracle.notes().damage_in(&object.to_string_lossy()).is_none());
    let object = if rig.rng.random_bool(0.5) {
        objects.iter().max_by_key(|object| object.metadata().map_or(0, |metadata| metadata.len()))
    } else {
        objects.choose(&mut rig.rng)
    };
    Some((checkpoint.clone(), object?.clone()))
}

/// Inverts every byte, because a checkpoint may need only a few blocks of a pack.
fn invert(object: &Path) -> io::Result<()> {
    let inverted: Vec<_> = fs::read(object)?.into_iter().map(|byte| !byte).collect();
    File::options().write(true).open(object)?.write_all_at(&inverted, 0)
}

impl Fault for DamageObject {
    fn inject<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        self.damage(rig).boxed_local()
    }

    fn heal<'a>(&'a mut self, rig: &'a mut Rig) -> LocalBoxFuture<'a, anyhow::Result<bool>> {
        async move {
            store_checks::damage_is_handled(rig, &self.repairable).await?;
            Ok(self.confirmed)
        }
        .boxed_local()
    }
}
