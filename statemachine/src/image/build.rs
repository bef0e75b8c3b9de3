//! The record of a build.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::encoding::encode_into;
use crate::image_name::{BlobDigest, ImageName};
use crate::spec::named_template::{TemplateSpec, WarmRange};
use crate::values::ids::{AgentId, Label, SandboxId, Timestamp};
use crate::values::text_map::Labels;

/// One run of a Dockerfile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Build {
    /// Unique within its namespace.
    pub id: Uuid,
    /// The sandbox in which its steps run.
    pub sandbox: SandboxId,
    /// When it was started.
    pub created: Timestamp,
    /// The blob with its request, which has the Dockerfile.
    pub request: BlobDigest,
    /// The names that its image gets.
    pub images: Vec<ImageName>,
    /// The templates that get its image.
    pub templates: Vec<Label>,
    /// The caller's notes.
    pub labels: Labels,
    /// Its input or its result.
    pub progress: BuildProgress,
}

/// See [`Build`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildProgress {
    /// Its sandbox is PENDING, ALLOCATED or RUNNING.
    Unfinished(Box<BuildInput>),
    /// It got this result at this time.
    Finished(Timestamp, BuildResult),
}

/// The inputs of a build, which are needed only until it finishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BuildInput {
    /// The blobs with its files.
    pub contexts: Vec<BlobDigest>,
    /// Its secrets and logins, which a control node has encrypted.
    pub secrets: Option<String>,
    /// The specification of its templates, apart from the image.
    pub template: Option<TemplateSpec>,
    /// Their pools. None: an existing template keeps its own.
    pub warm: Option<WarmRange>,
    /// In nanoseconds.
    pub timeout: i64,
}

/// How a build has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BuildResult {
    /// The digest of its image, or why there is none.
    pub image: Result<BlobDigest, BuildFailure>,
    /// The blob with its log.
    pub log: Option<BlobDigest>,
    /// Where it ran.
    pub agent: Option<AgentId>,
}

/// Why a build has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BuildFailure {
    /// The complete message.
    pub message: String,
    /// The line in the Dockerfile, or 0.
    pub line: u32,
    /// Set if a command failed.
    pub exit_code: Option<i32>,
}

impl BuildFailure {
    /// A failure that belongs to no instruction.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }
}

impl Build {
    /// Its input, until it has finished.
    pub fn input(&self) -> Option<&BuildInput> {
        if let BuildProgress::Unfinished(input) = &self.progress { Some(input) } else { None }
    }

    /// Its result, once it has finished.
    pub fn result(&self) -> Option<&BuildResult> {
        if let BuildProgress::Finished(_, result) = &self.progress { Some(result) } else { None }
    }

    /// The name of its first image without the tag, or else that of its first template.
    pub(crate) fn repository(&self) -> &str {
        repository_of(&self.images, &self.templates)
    }

    /// The blobs that it keeps.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = BlobDigest> {
        let contexts = self.input().into_iter().flat_map(|input| input.contexts.iter().copied());
        contexts.chain([self.request]).chain(self.result().and_then(|result| result.log))
    }

    pub(super) fn bytes(&self) -> usize {
        let mut encoded = Vec::new();
        encode_into(self, &mut encoded);
        encoded.len()
    }
}

/// See [`Build::repository`].
pub(crate) fn repository_of<'a>(images: &'a [ImageName], templates: &'a [Label]) -> &'a str {
    images.first().map(ImageName::repository).or(templates.first().map(Label::as_str)).unwrap_or_default()
}
