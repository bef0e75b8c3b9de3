//! Sets and deletes egress policies.
//!
//! Every sandbox under a policy is governed. A first default policy keeps that true by exempting all existing namespaces.

use std::sync::Arc;

use smol_str::SmolStr;

use crate::access::EgressEvent;
use crate::access::egress_rules::EgressRules;
use crate::draft::Draft;
use crate::limits::{MAX_EGRESS_POLICIES, check_egress_policy};
use crate::rejection::Rejection;
use crate::values::ids::Label;

/// An event about egress, with the reason for its header.
pub(super) struct EgressDecision {
    pub event: EgressEvent,
    pub reason: String,
}

/// None: nothing changes.
pub(super) type Decided = Result<Option<EgressDecision>, Rejection>;

impl Draft {
    pub(super) fn set_policy(&self, namespace: &Label, rules: &EgressRules) -> Decided {
        let state = self.state();
        check_egress_policy(rules).map_err(Rejection::Invalid)?;
        match state.own_egress_policy(namespace) {
            Some(old) if old == rules => return Ok(None),
            None if state.egress_policies().len() >= MAX_EGRESS_POLICIES => {
                return Err(Rejection::FailedPrecondition(format!(
                    "the limit of {MAX_EGRESS_POLICIES} namespaces with an egress policy is reached; delete some policies"
                )));
            }
            _ => {}
        }
        let governs_existing =
            state.egress_policy(namespace).is_none() && state.usage(namespace).sandboxes > 0;
        if governs_existing {
            self.check_governable(namespace)?;
        }
        let reason = format!("namespace {namespace}: {}", describe(rules));
        let namespace = namespace.clone();
        let rules = Arc::new(rules.clone());
        Ok(Some(EgressDecision {
            event: EgressEvent::PolicySet { namespace, rules, governs_existing },
            reason,
        }))
    }

    pub(super) fn delete_policy(&self, namespace: &Label) -> Decided {
        if self.state().is_exempt(namespace) {
            self.check_governable(namespace)?;
            let reason = format!("namespace {namespace}: the default policy");
            return Ok(Some(EgressDecision {
                event: EgressEvent::ExemptionEnded(namespace.clone()),
                reason,
            }));
        }
        let own = self.state().own_egress_policy(namespace);
        Ok(own.map(|_| EgressDecision {
            event: EgressEvent::PolicyDeleted(namespace.clone()),
            reason: format!("namespace {namespace}"),
        }))
    }

    pub(super) fn set_default_policy(&self, rules: Option<&EgressRules>) -> Decided {
        const SUBJECT: &str = "new namespaces";
        let state = self.state();
        if state.default_egress_policy() == rules {
            return Ok(None);
        }
        let Some(rules) = rules else {
            return Ok(Some(EgressDecision {
                event: EgressEvent::DefaultPolicyDeleted,
                reason: SUBJECT.to_owned(),
            }));
        };
        check_egress_policy(rules).map_err(Rejection::Invalid)?;
        let mut exempt = Vec::new();
        if state.default_egress_policy().is_none() {
            exempt.extend(
                state.namespaces().into_iter().filter(|name| state.own_egress_policy(name).is_none()),
            );
        }
        check_exemptions(exempt.len())?;
        let event = EgressEvent::DefaultPolicySet { rules: Arc::new(rules.clone()), exempt };
        Ok(Some(EgressDecision { event, reason: format!("{SUBJECT}: {}", describe(rules)) }))
    }

    pub(super) fn exempt(&self, namespace: &Label) -> Decided {
        let state = self.state();
        if state.default_egress_policy().is_none() {
            return Err(Rejection::FailedPrecondition(format!(
                "cannot exempt namespace {namespace}: the cluster has no default egress policy"
            )));
        }
        if state.is_exempt(namespace) {
            return Ok(None);
        }
        check_exemptions(state.exempt_namespaces().count() + 1)?;
        let reason = format!("namespace {namespace}, which is exempt from the default");
        Ok(Some(EgressDecision { event: EgressEvent::Exempted(namespace.clone()), reason }))
    }
}

fn check_exemptions(count: usize) -> Result<(), Rejection> {
    if count <= MAX_EGRESS_POLICIES {
        return Ok(());
    }
    Err(Rejection::FailedPrecondition(format!(
        "{count} namespaces would be exempt from the default egress policy, and the limit is {MAX_EGRESS_POLICIES}; give \
         some of them a policy"
    )))
}

fn describe(rules: &EgressRules) -> String {
    let list = |rules: &[SmolStr]| if rules.is_empty() { "nothing".to_owned() } else { rules.join(", ") };
    let allow = rules.allow.as_deref().map_or_else(|| "everything".to_owned(), list);
    let reverse = rules.reverse_forwarding.map_or("", |()| "; allow reverse forwarding");
    format!("allow {allow}; deny {}{reverse}", list(&rules.deny))
}
