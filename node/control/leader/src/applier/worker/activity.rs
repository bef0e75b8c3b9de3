//! Whether an agent's sandboxes are frozen, idle or no longer ready, which egress plans they have, and what follows
//! from that.

use std::collections::HashMap;

use sandkeeper_proto::legacy_reasons::report_cause;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Phase, Sandbox, SandboxId};

use crate::applier::wire;

/// The terms of suspension, as the state wants them or as an agent reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SuspensionTerms {
    pub(super) frozen: bool,
    pub(super) idle_timeout_millis: u64,
}

impl SuspensionTerms {
    pub(super) fn wanted(sandbox: &Sandbox) -> Self {
        Self {
            frozen: sandbox.status.suspension.is_some(),
            idle_timeout_millis: wire::idle_timeout_millis(sandbox),
        }
    }

    pub(super) fn reported(report: &v1::SandboxReport) -> Self {
        Self { frozen: report.frozen, idle_timeout_millis: report.idle_timeout_millis }
    }
}

/// Whether the sandbox is a warm instance that must be replaced if its readiness probe starts to fail.
pub(super) fn needs_probing(sandbox: &Sandbox) -> bool {
    let template = &sandbox.spec.template;
    template.is_warm()
        && !template.is_golden()
        && sandbox.status.phase == Phase::Running
        && sandbox.spec.lifecycle.readiness.is_some()
}

/// The last report of each running sandbox that has such terms or egress rules, or is no longer ready.
#[derive(Default)]
pub(super) struct Activity(HashMap<SandboxId, Reported>);

#[derive(PartialEq, Eq)]
struct Reported {
    terms: SuspensionTerms,
    idle: bool,
    egress_digest: u64,
    /// Why a frozen virtual machine is not saved.
    save_error: Option<String>,
    /// Why its repeated readiness probe fails.
    not_ready: Option<String>,
}

impl Reported {
    fn plain(terms: SuspensionTerms, egress_digest: u64) -> Option<Self> {
        let is_notable = terms != SuspensionTerms::default() || egress_digest != 0;
        is_notable.then_some(Self { terms, idle: false, egress_digest, save_error: None, not_ready: None })
    }
}

/// Removes a sandbox from a map, which would otherwise keep the capacity for a whole inventory.
pub(super) fn remove_and_shrink<V>(map: &mut HashMap<SandboxId, V>, id: &SandboxId) {
    map.remove(id);
    if map.capacity() > 4 * map.len() + 16 {
        map.shrink_to(2 * map.len());
    }
}

impl Activity {
    /// Records that a running sandbox has these terms and this egress plan, and nothing else to report.
    pub(super) fn set_plain(&mut self, id: &SandboxId, terms: SuspensionTerms, egress_digest: u64) {
        self.0.extend(Reported::plain(terms, egress_digest).map(|plain| (id.clone(), plain)));
    }

    /// Forgets a sandbox if [`Self::set_plain`] would restore its report, and returns whether that is so.
    pub(super) fn forget_if_plain(
        &mut self,
        id: &SandboxId,
        terms: SuspensionTerms,
        egress_digest: u64,
    ) -> bool {
        let is_plain = self.0.get(id) == Reported::plain(terms, egress_digest).as_ref();
        if is_plain {
            remove_and_shrink(&mut self.0, id);
        }
        is_plain
    }

    pub(super) fn hear(&mut self, id: &SandboxId, report: &v1::SandboxReport) {
        let terms = SuspensionTerms::reported(report);
        let not_ready = (!report.not_ready.is_empty()).then(|| report.not_ready.clone());
        let is_notable =
            terms != SuspensionTerms::default() || not_ready.is_some() || report.egress_digest != 0;
        if report.state() == v1::SandboxState::Running && is_notable {
            let save_error = (terms.frozen && report_cause(report) == v1::SandboxCause::SaveFailed)
                .then(|| report.reason.clone());
            self.0.insert(
                id.clone(),
                Reported {
                    terms,
                    idle: report.idle,
                    egress_digest: report.egress_digest,
                    save_error,
                    not_ready,
                },
            );
        } else {
            self.0.remove(id);
        }
    }

    /// Whether the agent has reported the terms that the state wants.
    pub(super) fn has_terms(&self, sandbox: &Sandbox) -> bool {
        self.0.get(&sandbox.id).map_or_default(|reported| reported.terms) == SuspensionTerms::wanted(sandbox)
    }

    /// The digest of the egress plan that the agent has reported for a running sandbox.
    pub(super) fn egress_digest(&self, id: &SandboxId) -> u64 {
        self.0.get(id).map_or(0, |reported| reported.egress_digest)
    }

    /// Why the agent has not saved a sandbox that the state expects it to save.
    pub(super) fn save_error(&self, sandbox: &Sandbox) -> Option<String> {
        self.0.get(&sandbox.id).filter(|_| sandbox.is_saving())?.save_error.clone()
    }

    /// Why a warm instance is no longer ready.
    pub(super) fn not_ready(&self, sandbox: &Sandbox) -> Option<String> {
        self.0.get(&sandbox.id).filter(|_| needs_probing(sandbox))?.not_ready.clone()
    }

    /// Whether the agent reports the sandbox as idle. A report from before a claim has other terms.
    pub(super) fn is_idle(&self, sandbox: &Sandbox) -> bool {
        let is_idle = |reported: &Reported| reported.idle && !reported.terms.frozen;
        self.0.get(&sandbox.id).is_some_and(is_idle)
            && self.has_terms(sandbox)
            && sandbox.status.phase == Phase::Running
    }
}
