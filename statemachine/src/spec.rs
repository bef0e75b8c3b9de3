//! What a caller asks for in a sandbox.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::{RequestId, SandboxName};
use crate::lifecycle::{Check, Lifecycle};
use crate::template::Template;

/// When a create is answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// When the allocation has committed.
    #[default]
    Fast,
    /// When it runs, or has failed and been rolled back.
    Strong,
}

/// What happens to a sandbox whose agent is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailurePolicy {
    /// It stays LOST or FAILED until someone acts.
    #[default]
    Manual,
    /// It gets the next generation on another agent after the recovery timeout.
    AutoRecreate,
}

/// What was asked for when a sandbox was created. Only a claim and a change of its environment replace it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// What people call it.
    pub name: SandboxName,
    /// What it runs, and where it may.
    pub template: Arc<Template>,
    /// When its create is answered.
    pub mode: Mode,
    /// The request that made it.
    pub request_id: RequestId,
    /// How it begins and ends.
    pub lifecycle: Lifecycle,
    /// Its root file system can't be written.
    pub read_only_root: bool,
}

impl SandboxSpec {
    /// A FAST sandbox with nothing else set.
    pub fn new(name: SandboxName, template: Template, request_id: RequestId) -> Self {
        let (template, lifecycle) = (template.into(), Lifecycle::default());
        Self { name, template, mode: Mode::Fast, request_id, lifecycle, read_only_root: false }
    }

    /// About how much memory it takes if it shares nothing, bytes: its texts, and some hundred bytes for the rest.
    pub fn text_bytes(&self) -> u64 {
        const REST: usize = 512;
        let probe = match self.lifecycle.readiness.as_deref().map(|probe| &probe.check) {
            Some(Check::Command(command)) => &command[..],
            Some(Check::Http { path, .. }) => std::slice::from_ref(path),
            Some(Check::Tcp(_)) | None => &[],
        };
        let Template { image, working_dir, command, args, agent_selector, .. } = &*self.template;
        let texts = [image, working_dir].into_iter().chain(command).chain(args);
        let class = self.template.runtime_class.as_deref().map_or(0, str::len);
        let pairs = self.template.environment_bytes() + agent_selector.text_bytes();
        let egress: usize = self.template.options().egress.iter().flatten().map(SmolStr::len).sum();
        let paths = self.template.mounts().iter().map(|mount| &mount.path);
        (REST + texts.chain(probe).chain(paths).map(String::len).sum::<usize>() + pairs + class + egress)
            as u64
    }

    /// Its template, to be changed: a copy of it, if others have it too.
    pub fn template_mut(&mut self) -> &mut Template {
        Arc::make_mut(&mut self.template)
    }
}
