//! The writable layers that agents have of containers without a disk.
//!
//! Like a volume, a layer that is to be kept ties its sandbox to its agent until the leader has copied it to the store. After
//! that it only saves a download.

use imbl::{OrdMap, OrdSet};

use crate::fleet::capabilities::Capabilities;
use crate::state::{Phase, RootFiles, Sandbox, State};
use crate::values::ids::{AgentId, Generation, SandboxId};
use crate::version::LAYERS_SINCE;

/// Sandboxes by agent.
type ByAgent = OrdMap<AgentId, OrdSet<SandboxId>>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LayerIndex {
    /// Those with a [`Sandbox::readable_layer`].
    readable: ByAgent,
    /// Those that wait for a copy.
    uncopied: ByAgent,
}

/// A sandbox's entries in the [`LayerIndex`].
#[derive(Clone, Default, PartialEq)]
pub(super) struct LayerMarks {
    readable: Option<AgentId>,
    uncopied: Option<AgentId>,
}

impl LayerMarks {
    pub(super) fn from_sandbox(sandbox: &Sandbox) -> Self {
        let readable = sandbox.readable_layer().map(|layer| layer.agent.clone());
        let uncopied = readable.clone().filter(|_| sandbox.has_uncopied_layer());
        Self { readable, uncopied }
    }
}

impl LayerIndex {
    pub(super) fn update(&mut self, id: &SandboxId, before: &LayerMarks, after: &LayerMarks) {
        move_between(&mut self.readable, id, before.readable.as_ref(), after.readable.as_ref());
        move_between(&mut self.uncopied, id, before.uncopied.as_ref(), after.uncopied.as_ref());
    }
}

fn move_between(index: &mut ByAgent, id: &SandboxId, before: Option<&AgentId>, after: Option<&AgentId>) {
    if before == after {
        return;
    }
    if let Some(agent) = before
        && let Some(ids) = index.get_mut(agent)
    {
        ids.remove(id);
        if ids.is_empty() {
            index.remove(agent);
        }
    }
    if let Some(agent) = after {
        index.entry(agent.clone()).or_default().insert(id.clone());
    }
}

/// Tells cheaply whether the layers of an agent may have changed.
#[derive(Clone, Debug)]
pub struct LayerVersion(Option<OrdSet<SandboxId>>);

impl PartialEq for LayerVersion {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(own), Some(other)) => own.ptr_eq(other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}

/// A writable layer that an agent can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadableLayer<'a> {
    /// The agent that has it.
    pub agent: &'a AgentId,
    /// The generation that created it.
    pub generation: Generation,
}

impl Sandbox {
    /// Whether it is a container that has its files outside volumes only on its agent.
    fn has_root_on_agent(&self) -> bool {
        let spec = &self.spec.template;
        !spec.image.is_empty()
            && !spec.is_one_off()
            && !spec.is_warm()
            && RootFiles::from_spec(spec) == RootFiles::Agent
    }

    /// Its kept layer, or else the layer that its exit has left.
    pub fn readable_layer(&self) -> Option<ReadableLayer<'_>> {
        let status = &self.status;
        match (status.phase, &self.spec.template.layer) {
            (Phase::Terminating, _) => None,
            (_, Some(layer)) => Some(ReadableLayer { agent: &layer.agent, generation: layer.generation }),
            (Phase::Failed, None) if self.has_started() && self.has_root_on_agent() => Some(ReadableLayer {
                agent: status.agent.as_ref().filter(|_| !self.spec.template.has_lost_files())?,
                generation: status.generation,
            }),
            _ => None,
        }
    }

    /// Whether the command of its current generation may have run.
    pub(crate) fn has_started(&self) -> bool {
        let status = &self.status;
        let is_probed = status.phase == Phase::Allocated && self.spec.lifecycle.readiness.is_some();
        status.running_since.is_some() || status.exit_code.is_some() || is_probed
    }

    /// Whether no process uses its layer, and the store lacks that layer's files.
    pub fn has_uncopied_layer(&self) -> bool {
        self.spec.template.pinned_to().is_some() && self.status.held.is_empty()
    }
}

impl State {
    /// The sandboxes that have a [readable layer](Sandbox::readable_layer) on an agent.
    pub fn layers_on<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = &'a Sandbox> + use<'a> {
        self.layers.readable.get(agent).into_iter().flatten().map(|id| self.indexed_sandbox(id))
    }

    /// A version that changes whenever the kept layers among [`Self::layers_on`] change.
    pub fn layer_version(&self, agent: &AgentId) -> LayerVersion {
        LayerVersion(self.layers.readable.get(agent).cloned())
    }

    /// The sandboxes that have an [uncopied layer](Sandbox::has_uncopied_layer) on an agent.
    pub fn uncopied_layers_on<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = &'a Sandbox> + use<'a> {
        self.layers.uncopied.get(agent).into_iter().flatten().map(|id| self.indexed_sandbox(id))
    }

    /// The sandboxes whose layers the leader can copy now.
    pub fn layers_to_copy(&self) -> impl Iterator<Item = &Sandbox> {
        let can_copy = self.volume_store().is_some() && self.unconfirmed_restore().is_none();
        let agents = self.layers.uncopied.keys().filter(move |agent| can_copy && !self.is_lost(agent));
        agents.flat_map(|agent| self.uncopied_layers_on(agent))
    }

    /// Whether the agent of a sandbox's last generation keeps layers.
    pub fn agent_keeps_layers(&self, sandbox: &Sandbox) -> bool {
        let agent = sandbox.status.agent.as_ref().and_then(|agent| self.agent(agent));
        self.cluster_version() >= LAYERS_SINCE
            && agent.is_some_and(|agent| {
                let capabilities = agent.spec.effective_capabilities();
                !sandbox.spec.template.image.is_empty()
                    && capabilities.features.contains(Capabilities::KEEP_LAYERS)
            })
    }

    /// Whether a sandbox has a layer that its agent could keep.
    pub fn can_keep_layer(&self, sandbox: &Sandbox) -> bool {
        sandbox.has_root_on_agent() && self.agent_keeps_layers(sandbox)
    }

    /// Whether the cluster's own stops and restarts keep the sandbox's files: it has that option, or has kept files before.
    pub(crate) fn keeps_files(&self, sandbox: &Sandbox) -> bool {
        let spec = &sandbox.spec.template;
        // The fork of a nesting container has its own image as its kept files.
        let has_kept_files = spec.root_image() != spec.cluster_image.as_deref() || spec.layer.is_some();
        spec.options().keeps_files() || (has_kept_files && self.can_keep_layer(sandbox))
    }

    /// Whether the end of its current generation leaves a layer that is to be kept.
    pub(crate) fn keeps_layer(&self, sandbox: &Sandbox) -> bool {
        (sandbox.status.suspension.is_some() || self.keeps_files(sandbox)) && self.can_keep_layer(sandbox)
    }
}
