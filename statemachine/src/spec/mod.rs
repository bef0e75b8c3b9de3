//! The specification of a sandbox.

pub(crate) mod devices;
pub(crate) mod host_dirs;
pub(crate) mod lifecycle;
pub(crate) mod named_template;
pub(crate) mod network;
pub(crate) mod options;
pub(crate) mod shared_spec;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::spec::lifecycle::{Check, Lifecycle};
use crate::spec::shared_spec::SharedSpec;
use crate::values::ids::{RequestId, SandboxName};

/// The label that sets the runtime class of a new sandbox with an image, and that carries the class to agents.
pub const RUNTIME_CLASS_LABEL: &str = "runtime-class";

/// When a create returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// When the allocation has committed.
    #[default]
    Fast,
    /// When it runs, or has failed and been rolled back.
    Strong,
}

/// What happens to a sandbox that is LOST or FAILED.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailurePolicy {
    /// It stays LOST or FAILED until someone acts.
    #[default]
    Manual,
    /// It gets the next generation on another agent after the recovery timeout.
    AutoRecreate,
}

/// The spec that a sandbox was created with. Only a claim, an update or a new egress policy replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Its name.
    pub name: SandboxName,
    /// What it runs, and where it may run.
    pub template: Arc<SharedSpec>,
    /// When its create returns.
    pub mode: Mode,
    /// The request that created it.
    pub request_id: RequestId,
    /// Its start and stop settings.
    pub lifecycle: Lifecycle,
    /// Its root file system is read-only.
    pub read_only_root: bool,
}

impl SandboxSpec {
    /// A FAST sandbox with nothing else set.
    pub fn new(name: SandboxName, template: SharedSpec, request_id: RequestId) -> Self {
        let template = template.into();
        let lifecycle = Lifecycle::default();
        Self { name, template, mode: Mode::Fast, request_id, lifecycle, read_only_root: false }
    }

    /// Its approximate memory use in bytes if it shares nothing: its strings, plus a few hundred bytes.
    pub fn text_bytes(&self) -> u64 {
        const REST: usize = 512;
        let probe = match self.lifecycle.readiness.as_deref().map(|probe| &probe.check) {
            Some(Check::Command(command)) => &command[..],
            Some(Check::Http { path, .. }) => std::slice::from_ref(path),
            Some(Check::Tcp(_)) | None => &[],
        };
        let SharedSpec { image, working_dir, command, args, agent_selector, .. } = &*self.template;
        let texts = [image, working_dir].into_iter().chain(command).chain(args);
        let class = self.template.runtime_class.as_deref().map_or(0, str::len);
        let pairs = self.template.environment_bytes() + agent_selector.text_bytes();
        let egress = self.template.options().egress_bytes();
        let images =
            self.template.options().image_mounts().iter().flat_map(|mount| [&mount.name, &mount.path]);
        let hosts =
            self.template.options().host_mounts().iter().flat_map(|mount| [&mount.subdir, &mount.path]);
        let paths = self.template.mounts().iter().map(|mount| &mount.path).chain(images).chain(hosts);
        let devices: usize = self.template.options().devices().iter().map(|request| request.kind.len()).sum();
        let texts: usize = texts.chain(probe).chain(paths).map(String::len).sum();
        (REST + texts + pairs + class + egress + devices) as u64
    }

    /// Records its namespace in its host mounts, where placement reads it. They may come from another's template.
    pub(crate) fn bind_host_mounts(&mut self) {
        let namespace = Some(self.name.namespace.clone());
        if self.template.options().host_mounts().iter().any(|mount| mount.namespace != namespace) {
            for mount in self.template_mut().options.get_or_insert_default().host_mounts.iter_mut().flatten()
            {
                mount.namespace.clone_from(&namespace);
            }
        }
    }

    /// Mutable access to its template, which is copied first if it is shared.
    pub fn template_mut(&mut self) -> &mut SharedSpec {
        Arc::make_mut(&mut self.template)
    }
}
