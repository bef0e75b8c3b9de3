//! The table of named secrets, egress policies and the interception authority.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::egress_rules::EgressRules;
use crate::access::{EgressAuthority, Secret};
use crate::values::ids::{Label, Revision, SandboxId};

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(crate) struct EgressTable {
    pub(in crate::state) secrets: OrdMap<(Label, SmolStr), Arc<Secret>>,
    pub(in crate::state) policies: OrdMap<Label, Arc<EgressRules>>,
    pub(in crate::state) default_policy: Option<Arc<EgressRules>>,
    pub(in crate::state) exempt: OrdSet<Label>,
    pub(in crate::state) authority: Option<Arc<EgressAuthority>>,
    /// Replaced authorities, by the revision of their replacement.
    pub(in crate::state) earlier: OrdMap<Revision, Arc<EgressAuthority>>,
    /// The sandboxes that trust each of those.
    pub(in crate::state) trusting: OrdSet<(Revision, SandboxId)>,
}

/// A record of the table, as snapshots store it. Variants are append-only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum EgressRecord {
    Secret(Arc<Secret>),
    Policy(Label, Arc<EgressRules>),
    Authority(Arc<EgressAuthority>),
    DefaultPolicy(Arc<EgressRules>),
    Exemption(Label),
    EarlierAuthority(Revision, Arc<EgressAuthority>),
    Trust((Revision, SandboxId)),
}

impl EgressTable {
    pub(in crate::state) fn records(&self) -> impl Iterator<Item = EgressRecord> {
        let secrets = self.secrets.values().cloned().map(EgressRecord::Secret);
        let policies = self
            .policies
            .iter()
            .map(|(namespace, rules)| EgressRecord::Policy(namespace.clone(), Arc::clone(rules)));
        secrets
            .chain(policies)
            .chain(self.authority.clone().map(EgressRecord::Authority))
            .chain(self.default_policy.clone().map(EgressRecord::DefaultPolicy))
            .chain(self.exempt.iter().cloned().map(EgressRecord::Exemption))
            .chain(self.earlier.iter().map(|(at, old)| EgressRecord::EarlierAuthority(*at, Arc::clone(old))))
            .chain(self.trusting.iter().cloned().map(EgressRecord::Trust))
    }

    /// Inserts a record, and returns the one that it replaces.
    pub(in crate::state) fn put(&mut self, record: &EgressRecord) -> Option<EgressRecord> {
        match record {
            EgressRecord::Secret(secret) => {
                let key = (secret.namespace.clone(), secret.name.clone());
                self.secrets.insert(key, Arc::clone(secret)).map(EgressRecord::Secret)
            }
            EgressRecord::Policy(namespace, rules) => {
                let old = self.policies.insert(namespace.clone(), Arc::clone(rules));
                old.map(|old| EgressRecord::Policy(namespace.clone(), old))
            }
            EgressRecord::DefaultPolicy(rules) => {
                self.default_policy.replace(Arc::clone(rules)).map(EgressRecord::DefaultPolicy)
            }
            EgressRecord::Exemption(namespace) => {
                self.exempt.insert(namespace.clone()).map(EgressRecord::Exemption)
            }
            EgressRecord::EarlierAuthority(replaced, authority) => {
                let old = self.earlier.insert(*replaced, Arc::clone(authority));
                old.map(|old| EgressRecord::EarlierAuthority(*replaced, old))
            }
            EgressRecord::Trust(trust) => self.trusting.insert(trust.clone()).map(EgressRecord::Trust),
            EgressRecord::Authority(authority) => {
                self.authority.replace(Arc::clone(authority)).map(EgressRecord::Authority)
            }
        }
    }

    pub(crate) fn take_secret(&mut self, namespace: &Label, name: &SmolStr) -> Option<EgressRecord> {
        self.secrets.remove(&(namespace.clone(), name.clone())).map(EgressRecord::Secret)
    }

    pub(crate) fn take_default_policy(&mut self) -> Option<EgressRecord> {
        self.default_policy.take().map(EgressRecord::DefaultPolicy)
    }

    pub(crate) fn take_exemption(&mut self, namespace: &Label) -> Option<EgressRecord> {
        self.exempt.remove(namespace).map(EgressRecord::Exemption)
    }

    pub(crate) fn take_policy(&mut self, namespace: &Label) -> Option<EgressRecord> {
        self.policies.remove(namespace).map(|old| EgressRecord::Policy(namespace.clone(), old))
    }
}
