//! Applies events about secrets, egress policies and the interception authority.

use std::sync::Arc;

use crate::access::EgressEvent;
use crate::state::{AccessRecord, EgressRecord, EgressTable, State};
use crate::values::ids::Label;

impl State {
    pub(super) fn apply_to_egress(&mut self, event: &EgressEvent) {
        let record = match event {
            EgressEvent::SecretSet(secret) => EgressRecord::Secret(Arc::clone(secret)),
            EgressEvent::SecretDeleted { namespace, name } => {
                let existed = self.remove_egress(|table| table.take_secret(namespace, name));
                assert!(existed, "event {} deletes secret {name}, which does not exist", self.revision);
                return;
            }
            EgressEvent::PolicySet { namespace, rules, governs_existing } => {
                if *governs_existing {
                    self.govern_all(namespace);
                }
                // A namespace has a policy of its own or an exemption, never both.
                self.remove_egress(|table| table.take_exemption(namespace));
                EgressRecord::Policy(namespace.clone(), Arc::clone(rules))
            }
            EgressEvent::PolicyDeleted(namespace) => {
                let existed = self.remove_egress(|table| table.take_policy(namespace));
                assert!(existed, "event {} deletes an egress policy that does not exist", self.revision);
                return;
            }
            EgressEvent::DefaultPolicySet { rules, exempt } => {
                for namespace in exempt {
                    self.put_access(&AccessRecord::Egress(EgressRecord::Exemption(namespace.clone())));
                }
                EgressRecord::DefaultPolicy(Arc::clone(rules))
            }
            EgressEvent::DefaultPolicyDeleted => {
                for namespace in self.exempt_namespaces().cloned().collect::<Vec<_>>() {
                    self.remove_egress(|table| table.take_exemption(&namespace));
                }
                self.remove_egress(EgressTable::take_default_policy);
                return;
            }
            EgressEvent::Exempted(namespace) => {
                self.remove_egress(|table| table.take_policy(namespace));
                EgressRecord::Exemption(namespace.clone())
            }
            EgressEvent::ExemptionEnded(namespace) => {
                self.remove_egress(|table| table.take_exemption(namespace));
                return self.govern_all(namespace);
            }
            EgressEvent::AuthorityRotated(authority) => {
                self.retire_authority();
                EgressRecord::Authority(Arc::clone(authority))
            }
            EgressEvent::AuthoritySet(authority) => EgressRecord::Authority(Arc::clone(authority)),
        };
        self.put_access(&AccessRecord::Egress(record));
    }

    /// Records the policy's demands in each spec, so that every later placement meets them.
    fn govern_all(&mut self, namespace: &Label) {
        let own = self.sandboxes().filter(|sandbox| sandbox.spec.name.namespace == *namespace);
        for id in own.map(|sandbox| sandbox.id.clone()).collect::<Vec<_>>() {
            self.change_spec(&id, |sandbox, spec| spec.governed(sandbox.mode_for_egress()));
        }
    }
}
