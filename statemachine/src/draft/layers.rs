//! Keeps, discards and gives up the writable layer of a container. See `state/layers.rs`.

use super::{Cause, Draft};
use crate::event::EventKind;
use crate::spec::shared_spec::KeptLayer;
use crate::state::{Phase, Sandbox};

impl Draft {
    /// Keeps the layer of a generation that is about to end, if the sandbox is suspended or keeps its files. Returns whether
    /// it does.
    pub(crate) fn keep_layer_if_wanted(&mut self, cause: &Cause, sandbox: &Sandbox) -> bool {
        let is_wanted = self.state.keeps_layer(sandbox);
        if is_wanted {
            self.keep_layer(cause, sandbox, false);
        }
        is_wanted
    }

    /// Records the layer of the current generation, unless that has not started or was stopped before.
    pub(crate) fn keep_layer(&mut self, cause: &Cause, sandbox: &Sandbox, is_copied: bool) {
        let Some(now) = self.state.sandbox(&sandbox.id) else { return };
        let status = &now.status;
        let known = now.spec.template.layer.as_deref();
        let has_new_files = match status.phase {
            Phase::Allocated | Phase::Running | Phase::Lost => now.has_started(),
            Phase::Failed => known.is_none() && now.readable_layer().is_some(),
            Phase::Pending | Phase::Stopping | Phase::Stopped | Phase::Terminating => false,
        };
        let Some(agent) = status.agent.clone().filter(|_| has_new_files && self.state.can_keep_layer(now))
        else {
            return;
        };
        let generation = known.map_or(status.generation, |layer| layer.generation);
        let reason = format!("its files are kept on agent {agent}");
        self.set_layer(cause, sandbox, Some(KeptLayer { agent, generation, is_copied }), &reason);
    }

    /// Records whether the store has the files of the sandbox's layer, if it has one.
    pub(crate) fn set_layer_copied(&mut self, cause: &Cause, sandbox: &Sandbox, is_copied: bool) {
        let Some(layer) = self.state.sandbox(&sandbox.id).and_then(|now| now.spec.template.layer.clone())
        else {
            return;
        };
        let reason =
            if is_copied { "its files are in the volume store" } else { "it continues with its files" };
        self.set_layer(cause, sandbox, Some(KeptLayer { is_copied, ..*layer }), reason);
    }

    /// Replaces the record of the layer, and forgets an earlier loss.
    pub(crate) fn set_layer(
        &mut self,
        cause: &Cause,
        sandbox: &Sandbox,
        layer: Option<KeptLayer>,
        reason: &str,
    ) {
        let Some(spec) = self.state.sandbox(&sandbox.id).map(|now| &now.spec.template) else { return };
        let layer = layer.map(Box::new);
        if spec.layer != layer || spec.has_lost_files() {
            let kind = EventKind::SandboxLayerChanged { layer, is_lost: false };
            self.push_sandbox(&mut cause.consequence(), sandbox, kind, reason);
        }
    }

    /// Records that the files that the sandbox has written since its last copy are gone.
    pub(crate) fn lose_files(&mut self, cause: &Cause, sandbox: &Sandbox, why: &str) {
        let cause = &mut cause.consequence();
        let kind = EventKind::SandboxLayerChanged { layer: None, is_lost: true };
        self.push_sandbox(cause, sandbox, kind, format!("its newest files outside volumes are lost: {why}"));
        if sandbox.spec.template.kept_files.is_none() {
            self.push_sandbox(
                cause,
                sandbox,
                EventKind::SandboxFilesKept(None),
                "the volume store has no copy",
            );
        }
    }
}
