//! Tells an agent which writable layers to keep. It deletes all others.

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_statemachine::{Capabilities, LAYERS_SINCE, LayerVersion, State};

use super::Worker;

/// The most layers in a plan, which must fit into one message. An agent with more gets none, and so deletes nothing.
const MAX_LAYERS: usize = 50_000;

/// The last plan of this session and term.
pub(super) struct SentLayers {
    version: LayerVersion,
    plan: v1::LayerPlan,
}

impl Worker {
    /// Sends the plan if it has changed.
    pub(super) fn plan_layers(&mut self, state: &State) {
        let agent = &self.session.spec.agent_id;
        let is_ready = self.view.is_some()
            && state.cluster_version() >= LAYERS_SINCE
            // A backup does not know the layers that were kept after it.
            && state.unconfirmed_restore().is_none()
            && self.session.spec.effective_capabilities().features.contains(Capabilities::KEEP_LAYERS);
        let version = state.layer_version(agent);
        if !is_ready
            || (!self.named_layer && self.layers.as_ref().is_some_and(|sent| sent.version == version))
        {
            return;
        }
        let layers = state.layers_on(agent).filter_map(|sandbox| {
            let layer = sandbox.spec.template.layer.as_ref()?;
            let sandbox_id = sandbox.id.to_string();
            Some(v1::KeptLayer { sandbox_id, generation: layer.generation, copied: layer.is_copied })
        });
        let plan = v1::LayerPlan { layers: layers.take(MAX_LAYERS + 1).collect() };
        let is_known = !self.named_layer && self.layers.as_ref().is_some_and(|sent| sent.plan == plan);
        if !is_known && plan.layers.len() <= MAX_LAYERS {
            // If the outbox is full, the next heartbeat plans again.
            let Some(_sequence) = self.send(Body::LayerPlan(plan.clone())) else { return };
        }
        self.layers = Some(SentLayers { version, plan });
        self.named_layer = false;
    }
}
