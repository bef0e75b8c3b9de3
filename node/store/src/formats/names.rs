//! The names of objects.
//!
//! ```text
//! clusters/<cluster>/volumes/<owner>/<sequence>-<random>/manifest
//! clusters/<cluster>/volumes/<owner>/<sequence>-<random>/label
//! clusters/<cluster>/volumes/<owner>/<sequence>-<random>/<random>.pack
//! clusters/<cluster>/volumes/<blob>/0-0000000000000000/<number>.pack
//! clusters/<cluster>/garbage/<Unix milliseconds>-<random>
//! clusters/<cluster>/markers/<hash of the recorded URL>
//! ```
//!
//! `backups` has the names of backups.
//!
//! Parsing accepts only the exact text that this module writes, so that garbage collection ignores all other objects.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::checkpoint::{CheckpointRef, Target};

/// The pack number that stands for a label.
const LABEL: NonZeroU64 = NonZeroU64::MAX;

/// The upper half of the attempt number of a checkpoint that refers only to its own owner's packs. It is in the name,
/// because garbage collection needs it when the manifest is lost.
const SELF_CONTAINED: u64 = 0x5e1f_c047;

/// The name of a manifest, label or pack, without its cluster. Stored formats use this type, so they cannot refer to the
/// objects of another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectId {
    pub owner: Uuid,
    pub sequence: u64,
    /// Random for each upload attempt. 0 for a blob.
    pub attempt: u64,
    /// `None` for the manifest.
    pub pack: Option<NonZeroU64>,
}

impl ObjectId {
    /// An unused name for a manifest that refers to new packs of its owner, and to no others than `shared`.
    pub fn new_manifest(target: Target, shared: impl IntoIterator<Item = Self>) -> Self {
        let mut attempt = random().get();
        if shared.into_iter().all(|pack| pack.owner == target.owner) {
            attempt = (SELF_CONTAINED << 32) | (attempt >> 32);
        }
        Self { owner: target.owner, sequence: target.sequence, attempt, pack: None }
    }

    /// Whether the manifest of this name may refer to the upload that wrote `object`. It never refers to a blob.
    pub fn may_refer_to(self, object: Self) -> bool {
        object.attempt != 0 && (object.owner == self.owner || self.attempt >> 32 != SELF_CONTAINED)
    }

    /// An unused name for a pack beside this object.
    pub fn new_pack(self) -> Self {
        Self { pack: Some(random()), ..self }
    }

    /// The label beside this object.
    pub fn label(self) -> Self {
        Self { pack: Some(LABEL), ..self }
    }

    /// The directory of the attempt that wrote this object.
    pub fn directory(self, cluster: Uuid) -> String {
        format!("{}/{}/{}-{:016x}", volumes_prefix(cluster), self.owner, self.sequence, self.attempt)
    }

    pub fn name(self, cluster: Uuid) -> String {
        let directory = self.directory(cluster);
        match self.pack {
            None => format!("{directory}/manifest"),
            Some(LABEL) => format!("{directory}/label"),
            Some(pack) => format!("{directory}/{pack:016x}.pack"),
        }
    }

    pub fn in_cluster(self, cluster: Uuid) -> ObjectName {
        ObjectName { cluster, id: self }
    }
}

/// The whole name of a manifest, label or pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectName {
    pub cluster: Uuid,
    pub id: ObjectId,
}

impl ObjectName {
    pub fn parse(name: &str) -> Option<Self> {
        let ["clusters", cluster, "volumes", owner, upload, file] = name.split('/').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (sequence, attempt) = parse_numbered(upload)?;
        let pack = match file.strip_suffix(".pack") {
            Some(pack) => NonZeroU64::new(u64::from_str_radix(pack, 16).ok()?),
            None => (file == "label").then_some(LABEL),
        };
        let cluster = cluster.parse().ok()?;
        let id = ObjectId { owner: owner.parse().ok()?, sequence, attempt, pack };
        (id.name(cluster) == name).then_some(Self { cluster, id })
    }
}

impl CheckpointRef {
    /// Where the checkpoint was written. `None` if its name is not that of a manifest.
    pub fn target(&self) -> Option<Target> {
        let ObjectName { cluster, id } = ObjectName::parse(&self.name)?;
        id.pack.is_none().then_some(Target { cluster, owner: id.owner, sequence: id.sequence })
    }
}

/// Whether `name` is that of an object under this cluster's id.
pub fn is_stored_by(cluster: Uuid, name: &str) -> bool {
    let mut id = Uuid::encode_buffer();
    let id = cluster.hyphenated().encode_lower(&mut id);
    name.strip_prefix("clusters/").is_some_and(|rest| rest.starts_with(&*id))
}

/// The name of a garbage list, without its cluster. Lists sort by date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListId {
    /// When the list's objects were found unreferenced, in Unix milliseconds.
    pub date: u64,
    random: u64,
}

impl ListId {
    pub fn new(date: u64) -> Self {
        Self { date, random: random().get() }
    }

    pub fn name(self, cluster: Uuid) -> String {
        format!("{}/{}-{:016x}", garbage_prefix(cluster), self.date, self.random)
    }

    pub fn parse(cluster: Uuid, name: &str) -> Option<Self> {
        let (date, random) = parse_numbered(name.rsplit('/').next()?)?;
        Some(Self { date, random }).filter(|id| id.name(cluster) == name)
    }
}

pub(crate) fn volumes_prefix(cluster: Uuid) -> String {
    format!("clusters/{cluster}/volumes")
}

pub(crate) fn garbage_prefix(cluster: Uuid) -> String {
    format!("clusters/{cluster}/garbage")
}

/// The name depends on the recorded URL, so the marker in a store that the cluster has left does not count.
pub(crate) fn marker(cluster: Uuid, recorded_url: &str) -> String {
    format!("clusters/{cluster}/markers/{}", &blake3::hash(recorded_url.as_bytes()).to_hex()[..16])
}

/// Parses `<decimal>-<hex>`.
fn parse_numbered(text: &str) -> Option<(u64, u64)> {
    let (number, random) = text.split_once('-')?;
    Some((number.parse().ok()?, u64::from_str_radix(random, 16).ok()?))
}

fn random() -> NonZeroU64 {
    // The fixed bits of the two halves of a version 4 UUID do not overlap.
    let (high, low) = Uuid::new_v4().as_u64_pair();
    NonZeroU64::new(high ^ low).unwrap_or(NonZeroU64::MIN)
}
