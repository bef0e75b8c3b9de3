//! Commands about blobs, cluster images and builds.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use super::CreateSandbox;
use crate::image::{BuildFailure, BuildInput, ImageContent, LayerIndex};
use crate::image_name::{BlobDigest, ImageName};
use crate::values::ids::{AgentId, Label};
use crate::values::text_map::Labels;

/// A command about a namespace's catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogCommand {
    /// The namespace.
    pub namespace: Label,
    /// What to do.
    pub action: CatalogAction,
}

/// See [`CatalogCommand`]. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CatalogAction {
    /// Change a blob. A control node also gives these commands on behalf of agents.
    Blob(BlobAction),
    /// Name an image.
    Tag(ImageName, Arc<ImageContent>),
    /// Delete a name.
    Untag(ImageName),
    /// Let all namespaces use the image that now has this name.
    Share(ImageName),
    /// Undo that, whichever namespace has shared it.
    Unshare(ImageName),
    /// Remove what nothing refers to, as far as one entry allows.
    Collect {
        /// Replaces the usual retention of blobs and finished builds, in nanoseconds.
        older_than: Option<i64>,
    },
    /// Queue a build, unless it exists.
    StartBuild(Box<NewBuild>),
    /// Fail a build, unless it has finished.
    CancelBuild {
        /// The build.
        id: Uuid,
        /// The blob with its log so far.
        log: Option<BlobDigest>,
    },
    /// Record an agent's result, unless the build has finished.
    FinishBuild {
        /// The build.
        id: Uuid,
        /// Its image, or why there is none.
        image: Result<Arc<ImageContent>, BuildFailure>,
        /// The blob with its log.
        log: Option<BlobDigest>,
    },
    /// Change the index of the image with this digest. Only control nodes give these commands.
    Index(BlobDigest, IndexAction),
}

/// See [`CatalogAction::Index`]. All are idempotent. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum IndexAction {
    /// Have this agent index the image, if it needs one.
    Assign(AgentId),
    /// Record the result of this agent, or why it has none.
    Finish(AgentId, Result<Vec<LayerIndex>, String>),
}

/// See [`CatalogAction::Blob`]. All are idempotent. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BlobAction {
    /// Open or renew an upload. Its objects may be written only after this.
    Reserve {
        /// See [`crate::StoredBlob::object`].
        object: Uuid,
        /// Its size as far as it is known.
        bytes: u64,
        /// The upload must still be open. Otherwise some of its objects may be gone.
        renew: bool,
    },
    /// Record an upload as a blob.
    Commit {
        /// The upload.
        object: Uuid,
        /// The verified digest.
        digest: BlobDigest,
        /// The size.
        bytes: u64,
        /// A second name.
        alias: Option<SmolStr>,
    },
    /// Close an upload without a blob.
    Abort(Uuid),
    /// Restart the grace period of the blobs with these digests or aliases.
    Keep(Vec<SmolStr>),
    /// Record that a blob cannot be read from this object.
    ReportDamage(BlobDigest, Uuid),
    /// Record that this object of a blob is whole, and stored under the cluster's own id.
    Adopt(BlobDigest, Uuid),
    /// Record an upload as a blob of an index. Only an agent that is indexing an image of the namespace may send it.
    CommitIndex {
        /// The upload, which needs to reserve no bytes.
        object: Uuid,
        /// The verified digest.
        digest: BlobDigest,
        /// The size.
        bytes: u64,
    },
}

/// See [`CatalogAction::StartBuild`], and [`crate::Build`] for the fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of Build")]
pub struct NewBuild {
    pub id: Uuid,
    pub sandbox: CreateSandbox,
    pub request: BlobDigest,
    pub images: Vec<ImageName>,
    pub templates: Vec<Label>,
    pub labels: Labels,
    pub input: BuildInput,
}

impl CatalogAction {
    /// Whether it may add to the namespace's usage.
    pub(crate) fn is_new_work(&self) -> bool {
        matches!(
            self,
            Self::Blob(BlobAction::Reserve { .. } | BlobAction::Commit { .. } | BlobAction::Keep(_))
                | Self::Tag(..)
                | Self::StartBuild(_)
        )
    }

    pub(crate) fn is_about_index(&self) -> bool {
        matches!(self, Self::Index(..) | Self::Blob(BlobAction::CommitIndex { .. }))
    }

    pub(crate) fn is_release(&self) -> bool {
        matches!(self, Self::Blob(BlobAction::Abort(_)) | Self::Untag(_) | Self::CancelBuild { .. })
    }

    /// Whether a late repeat could undo a later command.
    pub(crate) fn is_remembered(&self) -> bool {
        matches!(self, Self::Tag(..) | Self::Untag(_) | Self::Share(_) | Self::Unshare(_))
    }
}
