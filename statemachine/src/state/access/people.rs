//! The table of issuers, blocked subjects and private namespaces, and the index of logins.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::{Issuer, Token};
use crate::state::State;
use crate::state::collections::counts::Counts;
use crate::values::ids::{Label, Timestamp};
use crate::values::owner::Owner;

/// An expired login is deleted this much later, so that one event deletes many.
const DELETION_DELAY_NANOS: i64 = SECOND;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct PeopleTable {
    issuers: OrdMap<Label, Arc<Issuer>>,
    /// By the subject's id.
    blocks: OrdMap<SmolStr, Block>,
    private: OrdSet<Label>,
    /// The names of the tokens that are logins, by their expiry times.
    login_ends: OrdSet<(Timestamp, Label)>,
    /// By the subject's id.
    login_counts: Counts<SmolStr>,
}

/// A subject that may not sign in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    pub subject: Owner,
    pub since: Timestamp,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PeopleRecord {
    Issuer(Arc<Issuer>),
    Block(Block),
    Private(Label),
}

impl PeopleTable {
    pub(super) fn records(&self) -> impl Iterator<Item = PeopleRecord> {
        let issuers = self.issuers.values().cloned().map(PeopleRecord::Issuer);
        let blocks = self.blocks.values().cloned().map(PeopleRecord::Block);
        issuers.chain(blocks).chain(self.private.iter().cloned().map(PeopleRecord::Private))
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(super) fn put(&mut self, record: &PeopleRecord) -> Option<PeopleRecord> {
        match record.clone() {
            PeopleRecord::Issuer(new) => self.issuers.insert(new.name.clone(), new).map(PeopleRecord::Issuer),
            PeopleRecord::Block(new) => {
                self.blocks.insert(new.subject.id().into(), new).map(PeopleRecord::Block)
            }
            PeopleRecord::Private(namespace) => self.private.insert(namespace).map(PeopleRecord::Private),
        }
    }

    pub(crate) fn take_issuer(&mut self, name: &Label) -> Option<PeopleRecord> {
        self.issuers.remove(name).map(PeopleRecord::Issuer)
    }

    pub(crate) fn take_block(&mut self, subject: &Owner) -> Option<PeopleRecord> {
        self.blocks.remove(subject.id()).map(PeopleRecord::Block)
    }

    pub(crate) fn take_private(&mut self, namespace: &Label) -> Option<PeopleRecord> {
        self.private.remove(namespace).map(PeopleRecord::Private)
    }

    /// Adds a token to the index, if it is a login.
    pub(super) fn index(&mut self, token: &Token) {
        if let Some((subject, expires)) = token.subject().zip(token.expires) {
            self.login_ends.insert((expires, token.spec.name.clone()));
            self.login_counts.add(&subject.id().into(), 1);
        }
    }

    pub(super) fn unindex(&mut self, token: &Token) {
        if let Some((subject, expires)) = token.subject().zip(token.expires) {
            self.login_ends.remove(&(expires, token.spec.name.clone()));
            self.login_counts.add(&subject.id().into(), -1);
        }
    }
}

impl State {
    /// An issuer by its name.
    pub fn issuer(&self, name: &Label) -> Option<&Arc<Issuer>> {
        self.access.people.issuers.get(name)
    }

    /// All issuers, by name.
    pub fn issuers(&self) -> impl ExactSizeIterator<Item = &Arc<Issuer>> {
        self.access.people.issuers.values()
    }

    /// Since when a subject may not sign in.
    pub fn blocked_since(&self, subject: &Owner) -> Option<Timestamp> {
        self.access.people.blocks.get(subject.id()).map(|block| block.since)
    }

    /// The subjects that may not sign in.
    pub fn blocked_subjects(&self) -> impl ExactSizeIterator<Item = &Owner> {
        self.access.people.blocks.values().map(|block| &block.subject)
    }

    /// Whether the users of a namespace reach only what they own.
    pub fn is_private(&self, namespace: &Label) -> bool {
        self.access.people.private.contains(namespace)
    }

    /// The private namespaces, by name.
    pub fn private_namespaces(&self) -> impl ExactSizeIterator<Item = &Label> {
        self.access.people.private.iter()
    }

    /// The tokens that are logins. Those that expire first come first.
    pub fn logins(&self) -> impl Iterator<Item = &Token> {
        self.access.people.login_ends.iter().filter_map(|(_, name)| self.token(name))
    }

    /// How many tokens are logins.
    pub fn login_count(&self) -> usize {
        self.access.people.login_ends.len()
    }

    pub(crate) fn login_count_of(&self, subject: &Owner) -> u64 {
        self.access.people.login_counts.get(&subject.id().into())
    }

    /// When housekeeping must next delete logins.
    pub(crate) fn next_login_expiry(&self) -> Option<Timestamp> {
        self.access.people.login_ends.get_min().map(|(end, _)| end.plus(DELETION_DELAY_NANOS))
    }
}
