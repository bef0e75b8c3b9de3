//! Names of volumes and volume snapshots.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::values::ids::{InvalidName, Label};

/// What a volume is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumeKind {
    /// Created by name. It outlives the sandboxes that use it.
    Named,
    /// The home directory of one sandbox.
    Home,
    /// The writable layer of one container.
    Disk,
    /// The saved memory and the temporary disks of one virtual machine. Since version 10.
    Machine,
}

impl VolumeKind {
    fn suffix(self) -> &'static str {
        match self {
            Self::Named => "",
            Self::Home => ".home",
            Self::Disk => ".disk",
            Self::Machine => ".machine",
        }
    }
}

/// The name of a volume. A home or disk is named after its sandbox; the dot keeps these apart from named volumes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VolumeName {
    /// The namespace.
    pub namespace: Label,
    /// The name of a named volume, or else of the sandbox.
    pub base: Label,
    /// Selects the suffix.
    pub kind: VolumeKind,
}

impl VolumeName {
    /// Parses `NAME`, `SANDBOX.home`, `SANDBOX.disk` or `SANDBOX.machine`.
    pub fn parse(namespace: Label, text: &str) -> Result<Self, InvalidName> {
        let owned = |kind: VolumeKind| Some((text.strip_suffix(kind.suffix())?, kind));
        let (base, kind) = [VolumeKind::Home, VolumeKind::Disk, VolumeKind::Machine]
            .into_iter()
            .find_map(owned)
            .unwrap_or((text, VolumeKind::Named));
        Ok(Self { namespace, base: base.parse()?, kind })
    }

    /// The name without its namespace.
    pub fn short(&self) -> String {
        format!("{}{}", self.base, self.kind.suffix())
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.namespace, self.base, self.kind.suffix())
    }
}

/// The name of a volume snapshot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The namespace.
    pub namespace: Label,
    /// Unique among the snapshots of the namespace.
    pub name: Label,
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}
