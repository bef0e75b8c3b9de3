//! The findings of a review, and the commands that correct the restored state.

use std::collections::BTreeMap;
use std::fmt::Display;

use prost::Message as _;
use sandkeeper_proto::v1::{self, RestoreMode};
use sandkeeper_statemachine::{
    AccessCommand, Command, EgressCommand, EgressRules, Phase, Sandbox, SandboxRef, SandboxUpdate, State,
    Target,
};
use smol_str::SmolStr;

/// The most bytes of findings in a response.
const MAX_BYTES: usize = 2 << 20;

/// A correction of the restored state.
pub(super) struct Change {
    pub text: String,
    pub command: Command,
}

impl Change {
    pub fn for_sandbox(text: impl Into<String>, sandbox: &Sandbox, update: SandboxUpdate) -> Self {
        let sandbox =
            SandboxRef::Id { namespace: sandbox.spec.name.namespace.clone(), id: sandbox.id.clone() };
        let target = Target { sandbox, expected_revision: None };
        Self { text: text.into(), command: Command::UpdateSandbox { target, update } }
    }

    pub fn for_namespace(text: impl Into<String>, command: EgressCommand) -> Self {
        Self { text: text.into(), command: Command::Access(Box::new(AccessCommand::Egress(command))) }
    }
}

/// At most one finding for each kind and name. The first one stays, unless only a later one has a change.
#[derive(Default)]
pub(super) struct Findings {
    mode: RestoreMode,
    found: BTreeMap<(&'static str, String), v1::RestoreFinding>,
    changes: Vec<Change>,
}

/// The findings of a response.
pub(super) struct Page {
    pub findings: Vec<v1::RestoreFinding>,
    /// How many did not fit.
    pub omitted: u64,
}

impl Findings {
    pub fn new(mode: RestoreMode) -> Self {
        Self { mode, ..Self::default() }
    }

    /// Adds something that an agent contradicts.
    pub fn differs(
        &mut self,
        kind: &'static str,
        name: impl Display,
        detail: impl Into<String>,
        change: Option<Change>,
    ) {
        let change = change.filter(|_| self.mode != RestoreMode::TrustBackup);
        self.add(kind, format!("{name}"), true, detail.into(), change);
    }

    /// Adds something that may have changed. `close` is for an operator who assumes that it has.
    pub fn unverified(
        &mut self,
        kind: &'static str,
        name: impl Display,
        detail: impl Into<String>,
        close: Option<Change>,
    ) {
        let close = close.filter(|_| self.mode == RestoreMode::CloseUnverified);
        self.add(kind, format!("{name}"), false, detail.into(), close);
    }

    fn add(
        &mut self,
        kind: &'static str,
        name: String,
        differs: bool,
        detail: String,
        change: Option<Change>,
    ) {
        let key = (kind, name.clone());
        if self.found.get(&key).is_some_and(|known| change.is_none() || !known.change.is_empty()) {
            return;
        }
        let text = change.as_ref().map_or_default(|change| change.text.clone());
        self.changes.extend(change.map(|change| Change { text: format!("{kind} {name}: {text}"), ..change }));
        self.found
            .insert(key, v1::RestoreFinding { kind: kind.to_owned(), name, differs, detail, change: text });
    }

    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// The most important findings that fit into a response.
    pub fn into_page(self) -> Page {
        let mut all: Vec<_> = self.found.into_values().collect();
        let mut bytes = 0;
        // Without their agents, all sandboxes have a finding. These must not displace the credentials.
        all.sort_by_key(|found| {
            (found.change.is_empty(), !found.differs, matches!(&*found.kind, "egress" | "expiry"))
        });
        let total = all.len();
        all.retain(|finding| {
            bytes += finding.encoded_len();
            bytes <= MAX_BYTES
        });
        let omitted = (total - all.len()) as u64;
        Page { findings: all, omitted }
    }
}

/// Whether a sandbox comes from the backup, and can still be changed.
pub(super) fn is_reviewed(state: &State, sandbox: &Sandbox) -> bool {
    state.is_held_back(sandbox) && sandbox.status.phase != Phase::Terminating
}

pub(super) fn rules_text(EgressRules { allow, reverse_forwarding, deny }: &EgressRules) -> String {
    let list = |rules: &[SmolStr]| if rules.is_empty() { "nothing".to_owned() } else { rules.join(", ") };
    let allow = allow.as_deref().map_or_else(|| "everything".to_owned(), list);
    let except = if deny.is_empty() { String::new() } else { format!(" except {}", list(deny)) };
    let reverse = reverse_forwarding.map_or("", |()| ", and reverse forwarding");
    format!("allow {allow}{except}{reverse}")
}
