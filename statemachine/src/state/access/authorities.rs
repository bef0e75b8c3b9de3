//! Which interception authority each sandbox trusts.
//!
//! Programs load their authorities once, so a sandbox keeps the one that it booted with for as long as its memory lasts:
//! through saves, moves, claims and forks. Only sandboxes with a replaced authority are recorded, and that authority is
//! deleted with the last of them.

use std::sync::Arc;

use super::AccessRecord;
use super::egress::EgressRecord;
use crate::access::EgressAuthority;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{NamedTemplate, Sandbox, State};
use crate::values::ids::{Revision, SandboxId};

impl State {
    /// The authority that must sign the certificates for a sandbox.
    pub fn authority_of(&self, id: &SandboxId) -> Option<&EgressAuthority> {
        self.authority(self.earlier_trust(id))
    }

    /// The replaced authorities that are still trusted, oldest first, each with the revision of its replacement.
    pub fn earlier_authorities(&self) -> impl Iterator<Item = (Revision, &EgressAuthority)> {
        self.access.egress.earlier.iter().map(|(replaced, authority)| (*replaced, authority.as_ref()))
    }

    /// The sandboxes that trust the authority that was replaced at this revision.
    pub fn sandboxes_trusting(&self, replaced: Revision) -> impl Iterator<Item = &Sandbox> {
        let from_first = self.access.egress.trusting.range((replaced, SandboxId::MIN)..);
        from_first.take_while(move |(found, _)| *found == replaced).filter_map(|(_, id)| self.sandbox(id))
    }

    /// The authority that was replaced at this revision, or the current one.
    pub(crate) fn authority(&self, replaced: Option<Revision>) -> Option<&EgressAuthority> {
        match replaced {
            Some(replaced) => self.access.egress.earlier.get(&replaced).map(Arc::as_ref),
            None => self.egress_authority(),
        }
    }

    fn earlier_trust(&self, id: &SandboxId) -> Option<Revision> {
        let table = &self.access.egress;
        table.earlier.keys().copied().find(|replaced| table.trusting.contains(&(*replaced, id.clone())))
    }

    /// Keeps the current authority for the sandboxes that may have booted with it, and outdates warm instances.
    pub(crate) fn retire_authority(&mut self) {
        let before = self.clone();
        let revision = self.revision;
        let intercepts = |spec: &SharedSpec| spec.options().egress_options().intercept;
        for sandbox in before.sandboxes().filter(|sandbox| intercepts(&sandbox.spec.template)) {
            let has_memory = !sandbox.status.held.is_empty() || before.saved_memory(sandbox).is_some();
            if has_memory && before.earlier_trust(&sandbox.id).is_none() {
                self.put_trust(revision, &sandbox.id);
            }
        }
        let is_trusted = self.sandboxes_trusting(revision).next().is_some();
        if let Some(old) = before.access.egress.authority.clone().filter(|_| is_trusted) {
            self.put_access(&AccessRecord::Egress(EgressRecord::EarlierAuthority(revision, old)));
        }
        for template in before.templates().filter(|template| intercepts(&template.spec.instance.template)) {
            self.put_template(NamedTemplate { version: revision, ..template.clone() });
        }
    }

    /// Gives a new sandbox the authority of the one whose memory it has copied.
    pub(crate) fn inherit_trust(&mut self, new: &Sandbox) {
        let Some(memory) = self.saved_memory(new) else { return };
        let is_source =
            |id: &SandboxId| self.sandbox(id).and_then(|source| self.saved_memory(source)) == Some(memory);
        let source =
            self.access.egress.trusting.iter().find(|(_, id)| is_source(id)).map(|(replaced, _)| *replaced);
        if let Some(replaced) = source {
            self.put_trust(replaced, &new.id);
        }
    }

    /// Ends a sandbox's trust in an earlier authority if an event has ended its memory. It had `held` allocations before.
    /// The next generation is not started while an older one is held.
    pub(crate) fn review_trust(&mut self, id: &SandboxId, held: usize) {
        let Some(replaced) = self.earlier_trust(id) else { return };
        let has_memory = |sandbox: &Sandbox| {
            (held > 0 && sandbox.status.held.len() >= held) || self.saved_memory(sandbox).is_some()
        };
        if self.sandbox(id).is_some_and(has_memory) {
            return;
        }
        self.remove_egress(|table| table.trusting.remove(&(replaced, id.clone())).map(EgressRecord::Trust));
        if self.sandboxes_trusting(replaced).next().is_none() {
            self.remove_egress(|table| {
                table.earlier.remove(&replaced).map(|old| EgressRecord::EarlierAuthority(replaced, old))
            });
        }
    }

    fn put_trust(&mut self, replaced: Revision, id: &SandboxId) {
        self.put_access(&AccessRecord::Egress(EgressRecord::Trust((replaced, id.clone()))));
    }
}
