//! The volumes in a sandbox's spec, and the rules for their mount paths.

use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::errors::SpecRefusal;

/// The mount path of a home.
pub const HOME: &str = "/home/agent";
/// The kernel's file systems, which a volume must not cover.
const RESERVED: [&str; 3] = ["/proc", "/sys", "/dev"];

/// A volume that is attached to a sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// The volume's id.
    pub volume_id: String,
    /// Identifies this attachment of the volume.
    pub attachment: i64,
    /// What the sandbox uses it for.
    pub kind: VolumeKind,
    /// The mount path. Empty for a disk and a machine volume.
    pub path: String,
    /// The sandbox cannot write to it.
    pub read_only: bool,
}

/// What a sandbox uses a volume for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeKind {
    /// A directory at a path that the user chose.
    Named,
    /// The home directory.
    Home,
    /// The writable layer of a container.
    Disk,
    /// The saved memory of a sandbox, and the files that it needs to continue.
    Machine,
}

impl fmt::Display for VolumeSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            VolumeKind::Named => write!(f, "the volume at {}", self.path),
            VolumeKind::Home => write!(f, "the home"),
            VolumeKind::Disk => write!(f, "the disk"),
            VolumeKind::Machine => write!(f, "the machine volume"),
        }
    }
}

/// Whether `path` is the root directory or lies in one of the kernel's file systems.
pub fn is_reserved(path: &Path) -> bool {
    path == Path::new("/") || RESERVED.iter().any(|reserved| path.starts_with(reserved))
}

/// Validates the volumes of one sandbox, and sorts them so that parents are mounted before their children.
pub fn in_mount_order(mut volumes: Vec<VolumeSpec>) -> Result<Vec<VolumeSpec>, SpecRefusal> {
    for (index, volume) in volumes.iter().enumerate() {
        check_path(volume)?;
        for earlier in &volumes[..index] {
            if earlier.volume_id == volume.volume_id {
                return Err(format!("volume {} is attached twice", volume.volume_id).into());
            }
            let is_same_place = if volume.path.is_empty() {
                earlier.kind == volume.kind
            } else {
                Path::new(&earlier.path) == Path::new(&volume.path)
            };
            if is_same_place {
                let reason = match volume.kind {
                    VolumeKind::Disk => "a sandbox can have only one disk".to_owned(),
                    VolumeKind::Machine => "a sandbox can have only one machine volume".to_owned(),
                    _ => format!("two volumes have the mount path {:?}", volume.path),
                };
                return Err(reason.into());
            }
        }
    }
    volumes.sort_by_key(|volume| Path::new(&volume.path).components().count());
    Ok(volumes)
}

fn check_path(volume: &VolumeSpec) -> Result<(), String> {
    let path = volume.path.as_str();
    let rule = match volume.kind {
        VolumeKind::Disk | VolumeKind::Machine if path.is_empty() => return Ok(()),
        VolumeKind::Disk => "a disk has no mount path",
        VolumeKind::Machine => "a machine volume has no mount path",
        VolumeKind::Home if path != HOME => "a home is mounted at /home/agent",
        _ if !path.starts_with('/') => "it must be absolute",
        _ if path.contains('\0') => "it must not contain a NUL byte",
        _ if path.split('/').any(|part| part == "." || part == "..") => "it must not contain . or ..",
        _ if is_reserved(Path::new(path)) => "it must not be /, or be in /proc, /sys or /dev",
        _ => return Ok(()),
    };
    Err(format!("mount path {path:?} is invalid: {rule}"))
}
