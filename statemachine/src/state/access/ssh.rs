//! The table of SSH keys, signups and the host key.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::access::{SshHostKey, SshKey, SshKeyId};
use crate::values::ids::{Digest, Label};

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct SshTable {
    keys: OrdMap<SshKeyId, Arc<SshKey>>,
    /// The owner of each namespace `ssh-ID`. It outlasts the key, so that only the same key can return.
    signups: OrdMap<SshKeyId, Digest>,
    pub(in crate::state) host_key: Option<SshHostKey>,
    by_namespace: OrdSet<(Label, SshKeyId)>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SshRecord {
    Key(Arc<SshKey>),
    SignUp(Digest),
    HostKey(SshHostKey),
}

impl SshTable {
    pub(in crate::state) fn records(&self) -> impl Iterator<Item = SshRecord> {
        let keys = self.keys.values().cloned().map(SshRecord::Key);
        let signups = self.signups.values().copied().map(SshRecord::SignUp);
        keys.chain(signups).chain(self.host_key.clone().map(SshRecord::HostKey))
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(in crate::state) fn put(&mut self, record: &SshRecord) -> Option<SshRecord> {
        match record {
            SshRecord::Key(key) => {
                let id = key.public.id();
                let old = self.take_key(id);
                self.by_namespace.insert((key.namespace.clone(), id));
                self.keys.insert(id, Arc::clone(key));
                old
            }
            SshRecord::SignUp(owner) => {
                self.signups.insert(SshKeyId::of(owner), *owner).map(SshRecord::SignUp)
            }
            SshRecord::HostKey(key) => self.host_key.replace(key.clone()).map(SshRecord::HostKey),
        }
    }

    pub(crate) fn take_key(&mut self, id: SshKeyId) -> Option<SshRecord> {
        let old = self.keys.remove(&id)?;
        self.by_namespace.remove(&(old.namespace.clone(), id));
        Some(SshRecord::Key(old))
    }

    pub(crate) fn take_signup(&mut self, id: SshKeyId) -> Option<SshRecord> {
        self.signups.remove(&id).map(SshRecord::SignUp)
    }

    pub(crate) fn take_host_key(&mut self) -> Option<SshRecord> {
        self.host_key.take().map(SshRecord::HostKey)
    }

    pub(crate) fn key(&self, id: SshKeyId) -> Option<&SshKey> {
        self.keys.get(&id).map(Arc::as_ref)
    }

    pub(crate) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// The keys of one namespace or of all, by id, starting after `after`.
    pub(crate) fn keys<'a>(
        &'a self,
        namespace: Option<&'a Label>,
        after: Option<SshKeyId>,
    ) -> Box<dyn Iterator<Item = &'a SshKey> + 'a> {
        let Some(namespace) = namespace else {
            let start = after.map_or(Bound::Unbounded, Bound::Excluded);
            return Box::new(self.keys.range((start, Bound::Unbounded)).map(|(_, key)| key.as_ref()));
        };
        let start = (namespace.clone(), after.unwrap_or_default());
        let own = self.by_namespace.range(start..).take_while(move |(found, _)| found == namespace);
        Box::new(own.filter(move |(_, id)| Some(*id) != after).filter_map(|(_, id)| self.key(*id)))
    }

    /// The digest of the key that owns the namespace `ssh-ID`.
    pub(crate) fn signup(&self, id: SshKeyId) -> Option<&Digest> {
        self.signups.get(&id)
    }

    pub(crate) fn signups(&self) -> impl ExactSizeIterator<Item = SshKeyId> {
        self.signups.keys().copied()
    }
}
