//! The stored metadata of a copy.

use anyhow::{Result, ensure};
use sandkeeper_proto::v1::{Checkpoint, VolumeAssignment, VolumeKind};
use sandkeeper_store::CheckpointRef;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::lineage::Lineage;

const VERSION: u32 = 1;
/// The version of a marked record. A release that does not know the mark ignores the copy instead of mounting it.
const MARKED_VERSION: u32 = 2;

/// The metadata of one image of a volume. It is stored as JSON, and is durable before the image is mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub copy_id: Uuid,
    pub volume_id: String,
    pub namespace: String,
    pub name: String,
    pub cluster_id: String,
    pub pin: i64,
    /// The attachment for which the copy was last mounted.
    pub attachment: i64,
    /// A container's writable layer needs setuid programs. Other volumes are mounted with `nosuid`.
    pub allows_setuid: bool,
    /// The image is grown to this size before it is mounted.
    pub size_bytes: u64,
    /// The bytes in use at the last checkpoint.
    pub used_bytes: u64,
    /// The checkpoint that has exactly the image's data. It is cleared before the image can change.
    pub matches: Option<CheckpointRef>,
    /// The image was repaired, and no recorded checkpoint has reported that yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repaired: bool,
    /// A virtual machine has had the image, or its source. The mark is stored before one gets it, and is never cleared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vm_written: bool,
    /// It is a machine volume, from which large files are deleted shortly before a checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_machine: bool,
    /// `None` in the record of an older release, until a plan has assigned the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<Lineage>,
    /// The copy does not descend from a head that its volume has had under this pin. This is never cleared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stale: bool,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    copy: T,
}

impl Record {
    /// The record of a new copy that starts from the assignment's head.
    pub(crate) fn new(cluster_id: &str, assignment: &VolumeAssignment) -> Self {
        Self {
            copy_id: Uuid::new_v4(),
            volume_id: assignment.volume_id.clone(),
            namespace: assignment.namespace.clone(),
            name: assignment.name.clone(),
            cluster_id: cluster_id.to_owned(),
            pin: assignment.pin,
            attachment: assignment.attachment,
            allows_setuid: assignment.kind() == VolumeKind::Disk,
            size_bytes: assignment.size_bytes,
            used_bytes: assignment.head.as_ref().map_or(0, |head| head.used_bytes),
            matches: assignment.head.as_ref().map(reference),
            repaired: false,
            vm_written: is_marked(assignment),
            is_machine: assignment.kind() == VolumeKind::Machine,
            lineage: Some(Lineage::at(assignment)),
            is_stale: false,
        }
    }

    /// Whether the image has exactly the data of the assignment's head.
    pub(crate) fn matches_head(&self, assignment: &VolumeAssignment) -> bool {
        self.matches
            .as_ref()
            .zip(assignment.head.as_ref())
            .is_some_and(|(own, head)| own.digest == head.digest)
    }

    pub(crate) fn encode(&self) -> Result<String> {
        let version = if self.vm_written { MARKED_VERSION } else { VERSION };
        Ok(serde_json::to_string_pretty(&Versioned { version, copy: self })? + "\n")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let Versioned { version, copy } = serde_json::from_slice::<Versioned<serde_json::Value>>(bytes)?;
        ensure!(
            [VERSION, MARKED_VERSION].contains(&version),
            "it has format version {version}, and this release reads {VERSION} and {MARKED_VERSION}"
        );
        Ok(serde_json::from_value(copy)?)
    }
}

/// Whether a virtual machine has written the volume, or is about to.
pub(crate) fn is_marked(assignment: &VolumeAssignment) -> bool {
    assignment.vm_written || assignment.head.as_ref().is_some_and(|head| head.vm_written)
}

/// The store's name for a checkpoint.
pub(crate) fn reference(checkpoint: &Checkpoint) -> CheckpointRef {
    CheckpointRef { name: checkpoint.name.clone(), digest: checkpoint.digest.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("golden-copy-1.json");

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let record = Record::decode(GOLDEN.as_bytes()).unwrap();
        assert_eq!(
            (record.name.as_str(), record.pin, record.size_bytes),
            ("web.home", 1_700_000_000, 5 << 30)
        );
        assert_eq!(record.encode().unwrap(), GOLDEN);
    }

    #[test]
    fn a_marked_record_has_a_version_that_older_releases_refuse() {
        let record = Record { vm_written: true, ..Record::decode(GOLDEN.as_bytes()).unwrap() };
        let text = record.encode().unwrap();
        assert!(text.contains(r#""version": 2"#), "{text}");
        assert_eq!(Record::decode(text.as_bytes()).unwrap(), record);
    }

    #[test]
    fn a_newer_version_is_refused() {
        let error = Record::decode(br#"{"version": 3, "copy": {}}"#).unwrap_err();
        assert!(error.to_string().contains("format version 3"), "{error}");
    }
}
