//! Named templates: their specification, commands and events.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use uuid::Uuid;

use crate::encoding::tags;
use crate::spec::lifecycle::Lifecycle;
use crate::spec::shared_spec::SharedSpec;
use crate::spec::{FailurePolicy, Mode, SandboxSpec};
use crate::values::ids::{Label, RequestId, Revision, SandboxName, Timestamp};
use crate::values::text_map::Labels;
use crate::volume::OwnedVolume;

/// The name of a template, with its namespace.
pub type TemplateName = SandboxName;

/// What the sandboxes of a template run, and their defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateSpec {
    /// What a warm instance is started with. A change replaces the instances.
    pub instance: InstanceSpec,
    /// Labels, to which a create adds its own.
    pub labels: Labels,
    /// The default lifetime from the create on, in nanoseconds.
    pub ttl: Option<i64>,
    /// The default failure policy.
    pub failure_policy: FailurePolicy,
    /// The default recovery timeout, in seconds.
    pub recovery_timeout_seconds: u32,
}

impl TemplateSpec {
    /// Its approximate memory use in bytes.
    pub fn text_bytes(&self) -> u64 {
        let name = SandboxName { namespace: Label::default_name(), name: Label::default_name() };
        self.instance.named(name, RequestId::Uuid(Uuid::nil())).text_bytes() + self.labels.text_bytes() as u64
    }
}

/// What a sandbox of a template is started with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceSpec {
    /// What it runs, and where it may run.
    pub template: Arc<SharedSpec>,
    /// Its start and stop settings.
    pub lifecycle: Lifecycle,
    /// Its root file system is read-only.
    pub read_only_root: bool,
    /// Its home.
    pub home: Option<OwnedVolume>,
    /// Its disk.
    pub disk: Option<OwnedVolume>,
}

impl InstanceSpec {
    /// The spec of a sandbox with this name.
    pub fn named(&self, name: SandboxName, request_id: RequestId) -> SandboxSpec {
        let template = Arc::clone(&self.template);
        let lifecycle = self.lifecycle.clone();
        SandboxSpec {
            name,
            template,
            mode: Mode::Strong,
            request_id,
            lifecycle,
            read_only_root: self.read_only_root,
        }
    }
}

/// How many warm instances a template keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmRange {
    /// The number that is always kept.
    pub min: u32,
    /// The most that are kept while claims are frequent.
    pub max: u32,
}

/// The template of a create. A field of the create overrides the template's if it differs from its own default, or is
/// marked here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FromTemplate {
    /// The template's name.
    pub name: Label,
    /// The template's namespace, if it is not the sandbox's.
    #[serde(with = "tags::TemplateNamespace")]
    pub namespace: Option<Label>,
    /// The caller has set the pool.
    pub sets_pool: bool,
    /// The caller has set the failure policy.
    pub sets_failure_policy: bool,
    /// The caller has set the recovery timeout.
    pub sets_recovery_timeout: bool,
}

/// A command about a template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateCommand {
    /// The template.
    pub name: TemplateName,
    /// What to do.
    pub action: TemplateAction,
}

/// See [`TemplateCommand`]. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TemplateAction {
    /// Create it.
    Create {
        /// Its specification.
        spec: TemplateSpec,
        /// The size of its pool.
        warm: WarmRange,
    },
    /// Change the fields that are set. An update that sets none ends the rollout of the last one.
    Update {
        /// Only if it is still at this revision.
        expected_revision: Option<Revision>,
        /// Replaces the specification.
        spec: Option<TemplateSpec>,
        /// The secret variables of the old specification that the new one keeps.
        keep_secrets: Vec<SmolStr>,
        /// The new minimum. It raises a lower maximum, unless that is set too.
        warm_min: Option<u32>,
        /// The new maximum.
        warm_max: Option<u32>,
    },
    /// Delete it.
    Delete,
    /// Let all namespaces use it, or end that.
    Share(bool),
}

/// An event about a template.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateEvent {
    /// The template.
    pub name: TemplateName,
    /// What happened.
    pub change: TemplateChange,
}

/// See [`TemplateEvent`]. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TemplateChange {
    /// It was created.
    Created {
        /// Its specification.
        spec: Arc<TemplateSpec>,
        /// The size of its pool.
        warm: WarmRange,
    },
    /// It was updated.
    Updated {
        /// Its new specification, if that has changed.
        spec: Option<Arc<TemplateSpec>>,
        /// The size of its pool.
        warm: WarmRange,
    },
    /// It was deleted.
    Deleted,
    /// A warm instance failed.
    InstanceFailed(Backoff),
    /// No warm instance can be created.
    Blocked(Blocked),
    /// All namespaces may use it, or no longer.
    Shared(bool),
}

/// The recent failures of a template's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Backoff {
    /// The number of consecutive failures.
    pub failures: u32,
    /// No instance is started before this time.
    pub until: Timestamp,
    /// Why the last instance failed.
    pub reason: String,
}

/// The rejection of a warm instance's create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Blocked {
    /// See [`crate::Rejection::code`].
    pub code: SmolStr,
    /// The rejection's message.
    pub reason: String,
}
