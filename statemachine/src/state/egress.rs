//! The table of named secrets, egress policies and the interception authority.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::{EgressAuthority, Secret};
use crate::egress::EgressRules;
use crate::ids::Label;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct EgressTable {
    pub(super) secrets: OrdMap<(Label, SmolStr), Arc<Secret>>,
    pub(super) policies: OrdMap<Label, Arc<EgressRules>>,
    pub(super) authority: Option<Arc<EgressAuthority>>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum EgressRecord {
    Secret(Arc<Secret>),
    Policy(Label, Arc<EgressRules>),
    Authority(Arc<EgressAuthority>),
}

impl EgressTable {
    pub(super) fn records(&self) -> impl Iterator<Item = EgressRecord> {
        let secrets = self.secrets.values().cloned().map(EgressRecord::Secret);
        let policies = self
            .policies
            .iter()
            .map(|(namespace, rules)| EgressRecord::Policy(namespace.clone(), Arc::clone(rules)));
        secrets.chain(policies).chain(self.authority.clone().map(EgressRecord::Authority))
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(super) fn put(&mut self, record: &EgressRecord) -> Option<EgressRecord> {
        match record {
            EgressRecord::Secret(secret) => {
                let key = (secret.namespace.clone(), secret.name.clone());
                self.secrets.insert(key, Arc::clone(secret)).map(EgressRecord::Secret)
            }
            EgressRecord::Policy(namespace, rules) => {
                let old = self.policies.insert(namespace.clone(), Arc::clone(rules));
                old.map(|old| EgressRecord::Policy(namespace.clone(), old))
            }
            EgressRecord::Authority(authority) => {
                self.authority.replace(Arc::clone(authority)).map(EgressRecord::Authority)
            }
        }
    }

    pub(crate) fn take_secret(&mut self, namespace: &Label, name: &SmolStr) -> Option<EgressRecord> {
        self.secrets.remove(&(namespace.clone(), name.clone())).map(EgressRecord::Secret)
    }

    pub(crate) fn take_policy(&mut self, namespace: &Label) -> Option<EgressRecord> {
        self.policies.remove(namespace).map(|old| EgressRecord::Policy(namespace.clone(), old))
    }
}
