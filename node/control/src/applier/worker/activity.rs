//! Whether an agent's sandboxes are frozen or idle, and what follows from that.

use std::collections::HashMap;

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

/// The last report of each running sandbox that has such terms.
#[derive(Default)]
pub(super) struct Activity(HashMap<SandboxId, Reported>);

struct Reported {
    terms: SuspensionTerms,
    idle: bool,
    /// Why a frozen virtual machine is not saved.
    save_error: Option<String>,
}

impl Activity {
    pub(super) fn hear(&mut self, id: &SandboxId, report: &v1::SandboxReport) {
        let terms = SuspensionTerms::reported(report);
        if report.state() == v1::SandboxState::Running && terms != SuspensionTerms::default() {
            let save_error =
                (terms.frozen && report.reason.starts_with("cannot save")).then(|| report.reason.clone());
            self.0.insert(id.clone(), Reported { terms, idle: report.idle, save_error });
        } else {
            self.0.remove(id);
        }
    }

    /// Whether the agent has reported the terms that the state wants.
    pub(super) fn has_terms(&self, sandbox: &Sandbox) -> bool {
        self.0.get(&sandbox.id).map(|reported| reported.terms).unwrap_or_default()
            == SuspensionTerms::wanted(sandbox)
    }

    /// Why the agent has not saved a sandbox that the state expects it to save.
    pub(super) fn save_error(&self, sandbox: &Sandbox) -> Option<String> {
        self.0.get(&sandbox.id).filter(|_| sandbox.is_saving())?.save_error.clone()
    }

    /// Whether the agent reports the sandbox as idle. A report from before a claim has other terms.
    pub(super) fn is_idle(&self, sandbox: &Sandbox) -> bool {
        let is_idle = |reported: &Reported| reported.idle && !reported.terms.frozen;
        self.0.get(&sandbox.id).is_some_and(is_idle)
            && self.has_terms(sandbox)
            && sandbox.status.phase == Phase::Running
    }
}
