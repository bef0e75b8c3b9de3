//! Tells an agent to create a sandbox, once everything that the sandbox needs is in place.

use sandkeeper_control_wire::{PAUSE, resources};
use sandkeeper_proto::v1::server_message::Body;
use sandkeeper_statemachine::{Capabilities, Generation, ReportedState, Sandbox, SandboxId, State};

use super::Worker;
use crate::applier::reconcile::SentKind;
use crate::applier::wire;
use crate::traces;

/// Replaces [`PAUSE`] for an agent of the first release, which lacks it. Not every `sleep` accepts `infinity`.
const SLEEP: [&str; 2] = ["sleep", "2147483647"];

impl Worker {
    pub(super) fn create(&mut self, state: &State, id: &SandboxId, generation: Generation) {
        let Some(sandbox) = state.sandbox(id) else { return };
        // A report about it is being decided, and may move it. It is reconciled again after that.
        if self.reporting.contains(id) {
            return;
        }
        // An agent starts nothing under a lease before one of its heartbeats was acknowledged.
        if wire::lease(sandbox).is_some() && self.acknowledged == 0 {
            self.undecided.insert(id.clone());
            return;
        }
        let Ok(remaining) = self.remaining(sandbox) else {
            self.undecided.insert(id.clone());
            return;
        };
        if let Some(feature) = self.missing_feature(state, sandbox) {
            let reason = format!("the agent no longer supports {feature}");
            return self.report(id, generation, ReportedState::AdmissionRefused { reason });
        }
        if self.wait_for_authority(state, sandbox, generation) {
            return;
        }
        // The agent can mount only what its plan assigns to it.
        if has_volumes(sandbox) && !self.sync_volumes_of(state, sandbox) {
            let retried =
                if self.plan_waits_for_outbox() { &mut self.wants_outbox } else { &mut self.undecided };
            retried.insert(id.clone());
            return;
        }
        let restore = state.saved_memory(sandbox).map(|memory| self.secrets.open_memory(memory));
        let restore = restore.transpose().map_err(|error| error.to_string());
        let (secret_envs, restore) = match (self.secrets.open_all(&sandbox.spec), restore) {
            (Ok(secret_envs), Ok(restore)) => (secret_envs, restore),
            // This also replaces a golden snapshot whose key was rotated away.
            (_, Err(reason)) if !sandbox.status.ever_ran => {
                return self.report(id, generation, ReportedState::MemoryLost { reason });
            }
            (Err(reason), _) | (_, Err(reason)) => {
                return self.report(id, generation, ReportedState::StartFailed { reason });
            }
        };
        let span = traces::send_create(sandbox, generation);
        let mut create = wire::create_command(state, sandbox, generation, remaining, secret_envs, restore);
        // The agent then counts the default memory of a virtual machine too.
        create.resources = Some(resources(self.session.spec.taken_by(sandbox.spec.template.resources)));
        create.reservation = wire::reservation(&self.session.spec, sandbox, generation);
        create.egress_plan = self.first_plan(state, sandbox);
        create.traceparent = span.traceparent();
        if self.session.spec.capabilities.is_none() && create.command == [PAUSE] && create.args.is_empty() {
            create.command = SLEEP.map(str::to_owned).into();
        }
        let is_sent = self.command(id, generation, SentKind::Create, Body::Create(create));
        // An agent ignores the settings of a repeated create, so it gets changes as an update.
        if is_sent && self.settings.get(id).is_none_or(|settings| settings.generation != generation) {
            let settings = self.wanted_settings(sandbox, generation, self.wanted_egress(state, sandbox));
            self.settings.insert(id.clone(), settings);
        }
    }

    /// A feature that the agent has lost in a restart since the allocation. It would run the sandbox without it.
    fn missing_feature<'a>(&self, state: &'a State, sandbox: &Sandbox) -> Option<&'a str> {
        if has_volumes(sandbox) && self.volumes.is_none() {
            return Some(Capabilities::VOLUMES);
        }
        let template = &sandbox.spec.template;
        let capabilities = self.session.spec.effective_capabilities();
        let secrets = template.secrets.as_ref().map(|_| Capabilities::SECRETS);
        let of_options =
            || template.options.as_ref().and_then(|_| capabilities.missing_for_options(&template.shape()));
        let vms = template.has_vm_volumes().then_some(Capabilities::VIRTUAL_MACHINES);
        let machine = state.saved_memory(sandbox).map(|memory| memory.machine.as_str());
        let layer = template.layer.as_ref().map(|_| Capabilities::KEEP_LAYERS);
        let reservations = sandbox.reservation().map(|_| Capabilities::RESERVATIONS);
        let mut needed = [secrets, vms, machine, layer, reservations].into_iter().flatten();
        needed
            .find(|feature| !capabilities.features.contains(*feature))
            .or_else(of_options)
            .or_else(|| self.missing_for_policy(state, sandbox))
    }
}

pub(super) fn has_volumes(sandbox: &Sandbox) -> bool {
    sandbox.spec.template.volumes.is_some()
}
