//! The values that control nodes have encrypted with the secrets key. The state cannot read them.

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::encoding::digest_of;
use crate::values::ids::{Digest, Label, Revision, SandboxId, SandboxName};
use crate::volume::VolumeId;

/// A record that may have encrypted values. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SealedRecord {
    /// A sandbox's secret variables.
    Sandbox(SandboxId),
    /// A template's secret variables.
    Template(SandboxName),
    /// An unfinished build's secrets, followed by the secret variables of its template.
    Build(Label, Uuid),
    /// A named secret.
    Secret(Label, SmolStr),
    /// The key of the interception authority that was replaced at this revision, or of the current one.
    Authority(Option<Revision>),
    /// The key of the memory on a machine volume.
    Memory(VolumeId),
    /// The signing key that is kept with a token.
    SigningKey(Label),
    /// The SSH host key.
    HostKey,
}

/// What a value was encrypted as. It decrypts as nothing else.
///
/// It is exhaustive, so that a new kind of value does not compile until it can be encrypted again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose<'a> {
    /// The variable of this namespace and name.
    Variable(&'a Label, &'a str),
    /// The named secret of this namespace and name.
    Secret(&'a Label, &'a str),
    /// The secrets of a build in this namespace.
    Build(&'a Label),
    /// The key of an interception authority.
    Authority,
    /// The key of a memory image.
    Memory,
    /// A gateway's signing key.
    SigningKey,
    /// The SSH host key.
    HostKey,
}

/// An encrypted text with its purpose.
pub type SealedValue<'a> = (Purpose<'a>, &'a str);

/// New texts for all encrypted values of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reencryption {
    pub(crate) record: SealedRecord,
    /// A digest, so that no text under the old key enters the log again.
    replaces: Digest,
    pub(crate) texts: Vec<String>,
}

impl Reencryption {
    /// Replaces `old`, which [`crate::State::sealed_values`] has returned, by `texts` of the same order and lengths.
    pub fn new(record: SealedRecord, old: &[SealedValue<'_>], texts: Vec<String>) -> Self {
        Self { record, replaces: digest(old), texts }
    }

    /// The bytes of its texts.
    pub fn text_bytes(&self) -> usize {
        self.texts.iter().map(String::len).sum()
    }

    /// Whether it was made for these values. Equal lengths keep the record within its limits.
    pub(crate) fn fits(&self, values: &[SealedValue<'_>]) -> bool {
        !values.is_empty()
            && digest(values) == self.replaces
            && values.iter().map(|(_, text)| text.len()).eq(self.texts.iter().map(String::len))
    }
}

fn digest(values: &[SealedValue<'_>]) -> Digest {
    digest_of(&values.iter().map(|(_, text)| *text).collect::<Vec<_>>())
}
