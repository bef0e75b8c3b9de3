//! Keeps the files of existing sandboxes when their quota begins to stop sandboxes instead of terminating them.

use sandkeeper_vocabulary::nanos::SECOND;

use crate::access::SandboxRules;
use crate::limits::MAX_DURATION_NANOS;
use crate::spec::shared_spec::{RunLimit, SharedSpec};
use crate::state::{Phase, Sandbox, State};

impl State {
    /// Converts the sandboxes of the namespaces that stop on expiry now, and did not `before`.
    pub(super) fn convert_lifetimes(&mut self, before: &Self) {
        let live = before.sandboxes().filter(|sandbox| sandbox.status.phase != Phase::Terminating);
        for sandbox in live.filter(|sandbox| sandbox.spec.template.has_user_files()) {
            let rules =
                |state: &Self| state.sandbox_rules(&sandbox.spec.name.namespace).cloned().unwrap_or_default();
            let old = rules(before);
            let new = rules(self);
            if old.stop_on_expiry.is_none() && new.stop_on_expiry.is_some() {
                self.convert_lifetime(sandbox, &new);
            }
        }
    }

    fn convert_lifetime(&mut self, sandbox: &Sandbox, new: &SandboxRules) {
        let mut spec = SharedSpec::clone(&sandbox.spec.template);
        let mut expiry = sandbox.status.expire_time;
        if let Some(end) = spec.lifetime_end.take() {
            spec.run_limit = new.max.ttl_nanos().map(|duration| RunLimit { duration, since: self.last_time });
            // The end of a lifetime is rounded up to a second.
            if expiry.is_some_and(|time| time <= end && time.plus(SECOND) > end) {
                expiry = None;
            }
        }
        // An expiry time may come from a default that is long gone, and cannot be told from one that a caller chose.
        if let Some(time) = expiry.filter(|_| sandbox.expiry_policy().is_none()) {
            let lifetime = time.0.saturating_sub(sandbox.created.0).clamp(SECOND, MAX_DURATION_NANOS);
            spec.stop_on_expiry(new.defaults.ttl_nanos().unwrap_or(lifetime));
            // The expiry time of a paused sandbox is that of its termination.
            if sandbox.status.is_paused() {
                expiry = None;
            }
        }
        if spec != *sandbox.spec.template {
            self.change_spec(&sandbox.id, |_, _| spec);
            self.change_sandbox(&sandbox.id, |sandbox| sandbox.record_mut().status.expire_time = expiry);
        }
    }
}
