//! Collects the tokens whose use in this hour the state does not record yet.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sandkeeper_statemachine::{Label, PEOPLE_SINCE, State, Timestamp, TokenId};

/// The unrecorded uses on this node. It holds at most one for each token.
#[derive(Default)]
pub(crate) struct Uses(Mutex<BTreeMap<Label, Timestamp>>);

impl Uses {
    /// Notes that a call has used this token.
    pub(super) fn note(&self, state: &State, id: TokenId, now: Timestamp) {
        let is_recorded = state.cluster_version() >= PEOPLE_SINCE;
        if let Some(token) = state.token_with_id(id).filter(|token| is_recorded && token.lacks_use_at(now)) {
            self.0.lock().entry(token.spec.name.clone()).or_insert(now);
        }
    }

    /// When this node has seen a use of the token that is still to be recorded.
    pub(crate) fn pending(&self, name: &Label) -> Option<Timestamp> {
        self.0.lock().get(name).copied()
    }

    /// The tokens whose use is still to be recorded.
    pub(crate) fn names(&self) -> Vec<Label> {
        self.0.lock().keys().cloned().collect()
    }

    /// Forgets uses that are recorded now.
    pub(crate) fn forget(&self, names: &[Label]) {
        let mut uses = self.0.lock();
        for name in names {
            uses.remove(name);
        }
    }
}
