//! Compares a restored state with what agents enforce. Pure.
//!
//! An agent may have missed a change, or may lie. Its report therefore never widens a rule, and changes a namespace only
//! through a sandbox of the backup.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_control_wire::egress_sources;
use sandkeeper_egress_rules::Rule;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    EgressChange, EgressCommand, EgressRules, Label, NetworkMode, Sandbox, SandboxId, SandboxUpdate, State,
    Timestamp,
};
use sandkeeper_vocabulary::capabilities;
use sandkeeper_vocabulary::nanos::SECOND;
use smol_str::{SmolStr, ToSmolStr};

use super::findings::{Change, Findings, is_reviewed, rules_text};
use crate::services::convert::egress::{PolicyChange, policy};

/// The digests that agents report for a sandbox without rules, and for rules that they cannot identify.
const NO_RULES: u64 = 0;
const UNKNOWN_RULES: u64 = 1;
const CLOSED: EgressRules = EgressRules::new(Some(Vec::new()), Vec::new());

pub(super) struct Comparison {
    state: State,
    /// The time of the restore.
    restored: Timestamp,
    now: Timestamp,
    findings: Findings,
    /// The sandboxes whose egress an agent has reported.
    verified: BTreeSet<SandboxId>,
    /// The intersection of the egress policies that agents have reported, for each namespace.
    policies: BTreeMap<Label, EgressRules>,
}

impl Comparison {
    pub fn new(state: State, restored: Timestamp, now: Timestamp, findings: Findings) -> Self {
        Self { state, restored, now, findings, verified: BTreeSet::new(), policies: BTreeMap::new() }
    }

    /// Takes an agent's report about any generation of a sandbox.
    pub fn add_report(&mut self, id: &SandboxId, terms: v1::SandboxTerms, plan: Option<v1::EgressPlan>) {
        let Some(sandbox) =
            self.state.sandbox(id).filter(|sandbox| is_reviewed(&self.state, sandbox)).cloned()
        else {
            return self.compare_unknown(&plan.unwrap_or_default());
        };
        self.compare_lifetime(&sandbox, terms);
        let digest = plan.as_ref().map_or(terms.egress_digest, |plan| plan.digest);
        match plan {
            _ if digest == self.state.egress_digest(&sandbox.spec.name.namespace, &sandbox.spec.template) => {
            }
            Some(plan) => self.compare_plan(&sandbox, plan),
            None if digest == UNKNOWN_RULES || !takes_plans(&self.state, &sandbox) => return,
            None if digest == NO_RULES => self.compare_plan(&sandbox, v1::EgressPlan::default()),
            None => {
                let own = sandbox.spec.template.options().egress_rules();
                let detail = format!(
                    "backup: {}; agent: other rules or secrets, which it cannot name",
                    rules_text(&own)
                );
                self.findings.differs("egress", &sandbox.spec.name, detail, restrict(&sandbox, &CLOSED));
            }
        }
        self.verified.insert(id.clone());
    }

    /// A sandbox that is newer than the backup still shows the policy and the secrets of its namespace.
    fn compare_unknown(&mut self, plan: &v1::EgressPlan) {
        let Some(sources) = &plan.sources else { return };
        let Ok(namespace) = sources.namespace.parse::<Label>() else { return };
        let backup = self.state.egress_policy(&namespace).cloned().unwrap_or_default();
        if let Some(detail) = difference(&backup, &decode(plan.policy.clone())) {
            self.findings.differs("policy", &namespace, detail, None);
        }
        self.compare_secrets(&namespace, sources, &BTreeMap::new());
    }

    fn compare_lifetime(&mut self, sandbox: &Sandbox, terms: v1::SandboxTerms) {
        let name = &sandbox.spec.name;
        let status = &sandbox.status;
        if terms.frozen != status.suspension.is_some() {
            let detail = if terms.frozen {
                "backup: running; agent: suspended"
            } else {
                "backup: suspended; agent: running"
            };
            self.findings.differs("suspension", name, detail, None);
        }
        let Some(end) = sandbox.end_time() else { return };
        let Some(expiry) = status.expire_time else { return };
        let Some(reported) = terms.expire_time else { return };
        // Agents know only the end, which for a sandbox that pauses is a retention after its expiry.
        let gain = reported.saturating_sub(end.0);
        let later = (reported != 0).then(|| expiry.plus(gain));
        if !terms.ended && later.is_none_or(|later| later > expiry.max(self.now)) {
            let text =
                later.map_or_else(|| "never expire".to_owned(), |_| format!("extend by {}s", gain / SECOND));
            let date = later.map(|time| self.state.timeline().real_time(time));
            let update = SandboxUpdate { expire_time: Some(date), ..SandboxUpdate::default() };
            let change = Change::for_sandbox(text, sandbox, update);
            self.findings.differs("expiry", name, "was extended after the backup", Some(change));
        }
    }

    fn compare_plan(&mut self, sandbox: &Sandbox, plan: v1::EgressPlan) {
        let name = &sandbox.spec.name;
        let options = sandbox.spec.template.options();
        let own = decode(plan.own);
        let policy = decode(plan.policy);
        if let Some(detail) = difference(&options.egress_rules(), &own) {
            self.findings.differs("egress", name, detail, restrict(sandbox, &own));
        }
        // A policy belongs to the namespace, so `finish` compares it once all agents have reported.
        let known = self.policies.entry(name.namespace.clone()).or_default();
        *known = intersection(known, &policy);

        let backup = egress_sources(&self.state, &sandbox.spec);
        let agent = plan.sources.unwrap_or_default();
        self.compare_secrets(&name.namespace, &agent, &backup.secret_times);
        let headers = options.egress_options().headers.iter().zip(&backup.header_digests);
        let (kept, gone): (Vec<_>, Vec<_>) =
            headers.partition(|(_, digest)| agent.header_digests.contains(digest));
        if !gone.is_empty() {
            let keys: Vec<_> = gone.iter().map(|(header, _)| header.key.as_str()).collect();
            let headers = Some(kept.into_iter().map(|(header, _)| header.clone()).collect());
            let change = change_egress(
                format!("remove {}", keys.join(", ")),
                sandbox,
                EgressChange { headers, ..EgressChange::default() },
            );
            self.findings.differs(
                "headers",
                name,
                "the agent does not confirm all header rules",
                Some(change),
            );
        } else if agent.header_digests.len() > kept.len() {
            self.findings.differs("headers", name, "header rules were added after the backup", None);
        }
    }

    /// Only the secrets in `used` are deleted.
    fn compare_secrets(
        &mut self,
        namespace: &Label,
        agent: &v1::EgressSources,
        used: &BTreeMap<String, i64>,
    ) {
        for (name, time) in &agent.secret_times {
            let what = match self.state.secret(namespace, name).map(|secret| secret.updated) {
                Some(updated) if updated > self.restored => continue,
                Some(updated) if *time > updated.0 => "got a new value after the backup; set it again",
                Some(_) if *time == 0 => "was deleted after the backup",
                _ => continue,
            };
            let delete =
                EgressCommand::DeleteSecret { namespace: namespace.clone(), name: name.as_str().into() };
            let change =
                used.contains_key(name).then(|| Change::for_namespace("delete the old value", delete));
            self.findings.differs("secret", format!("{namespace}/{name}"), what, change);
        }
    }

    /// Adds the findings that need all reports.
    pub fn finish(self) -> Findings {
        let Self { state, now, mut findings, verified, policies, .. } = self;
        for (namespace, agent) in policies {
            let backup = state.egress_policy(&namespace).cloned().unwrap_or_default();
            let Some(detail) = difference(&backup, &agent) else { continue };
            let change = narrowed(&backup, &agent).map(|rules| {
                let text = rules_text(&rules);
                Change::for_namespace(
                    text,
                    EgressCommand::SetPolicy { namespace: namespace.clone(), rules: Some(rules) },
                )
            });
            findings.differs("policy", &namespace, detail, change);
        }
        for sandbox in state.sandboxes().filter(|sandbox| is_reviewed(&state, sandbox)) {
            let name = &sandbox.spec.name;
            if sandbox.end_time().is_some_and(|end| end <= now) {
                findings.unverified(
                    "expiry",
                    name,
                    "has expired according to the backup, which terminates it",
                    None,
                );
            }
            if takes_plans(&state, sandbox) && !verified.contains(&sandbox.id) {
                let own = rules_text(&sandbox.spec.template.options().egress_rules());
                findings.unverified(
                    "egress",
                    name,
                    format!("backup: {own}; agent: no report"),
                    restrict(sandbox, &CLOSED),
                );
            }
        }
        findings
    }
}

/// Whether the rules of a sandbox can change where it runs.
fn takes_plans(state: &State, sandbox: &Sandbox) -> bool {
    let agent = sandbox.holder().and_then(|agent| state.agent(agent));
    sandbox.network_mode() == Some(NetworkMode::Bridge)
        && agent.is_some_and(|agent| {
            agent.spec.effective_capabilities().features.contains(capabilities::EGRESS_NAMES)
        })
}

/// Takes from a sandbox what `limit` forbids. `None` if that is nothing.
fn restrict(sandbox: &Sandbox, limit: &EgressRules) -> Option<Change> {
    let rules = narrowed(&sandbox.spec.template.options().egress_rules(), limit)?;
    let text = rules_text(&rules);
    Some(change_egress(
        text,
        sandbox,
        EgressChange { allow: Some(rules.allow), deny: Some(rules.deny), headers: None },
    ))
}

fn change_egress(text: String, sandbox: &Sandbox, change: EgressChange) -> Change {
    Change::for_sandbox(
        text,
        sandbox,
        SandboxUpdate { egress: Some(Box::new(change)), ..SandboxUpdate::default() },
    )
}

/// Rules that cannot be read allow nothing.
fn decode(rules: Option<v1::EgressRules>) -> EgressRules {
    match policy(&v1::SetEgressPolicyRequest { rules, ..Default::default() }) {
        Ok(PolicyChange { command: EgressCommand::SetPolicy { rules, .. }, .. }) => rules.unwrap_or_default(),
        _ => CLOSED,
    }
}

fn sorted(rules: impl IntoIterator<Item = SmolStr>) -> Vec<SmolStr> {
    Vec::from_iter(BTreeSet::from_iter(rules))
}

fn normal(rules: &EgressRules) -> EgressRules {
    EgressRules::new(rules.allow.clone().map(sorted), sorted(rules.deny.clone()))
}

fn difference(backup: &EgressRules, agent: &EgressRules) -> Option<String> {
    (normal(backup) != normal(agent))
        .then(|| format!("backup: {}; agent: {}", rules_text(backup), rules_text(agent)))
}

/// The intersection of `rules` and `limit`, or `None` if `limit` allows all of `rules`.
fn narrowed(rules: &EgressRules, limit: &EgressRules) -> Option<EgressRules> {
    Some(intersection(rules, limit)).filter(|left| *left != normal(rules))
}

/// Rules that allow only what both allow.
fn intersection(a: &EgressRules, b: &EgressRules) -> EgressRules {
    let parse =
        |rules: &[SmolStr]| -> Vec<Rule> { rules.iter().filter_map(|rule| rule.parse().ok()).collect() };
    let allow = match (a.allow.as_deref(), b.allow.as_deref()) {
        (Some(a), Some(b)) if a != b => {
            let a = parse(a);
            let b = parse(b);
            let shared = a.iter().flat_map(|a| b.iter().filter_map(move |b| a.overlap(b)));
            Some(sorted(shared.map(|rule| rule.to_smolstr())))
        }
        (a, b) => a.or(b).map(|only| sorted(only.to_vec())),
    };
    EgressRules::new(allow, sorted(a.deny.iter().chain(&b.deny).cloned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(allow: Option<&str>, deny: &str) -> EgressRules {
        let list = |text: &str| text.split_whitespace().map(SmolStr::new).collect::<Vec<_>>();
        EgressRules::new(allow.map(list), list(deny))
    }

    #[test]
    fn a_report_narrows_rules_and_never_widens_them() {
        let backup = rules(Some("10.0.0.0/8 *.a.test"), "x.a.test");
        for (agent, left) in [
            (rules(None, ""), None),
            (rules(Some("b.test *.a.test 10.0.0.0/8"), ""), None),
            (
                rules(Some("10.1.0.0/16 b.test y.a.test"), ""),
                Some("allow 10.1.0.0/16, y.a.test except x.a.test"),
            ),
            (rules(None, "y.a.test"), Some("allow *.a.test, 10.0.0.0/8 except x.a.test, y.a.test")),
            (
                decode(Some(v1::EgressRules { egress: None, deny: vec!["?".into()] })),
                Some("allow nothing except x.a.test"),
            ),
        ] {
            assert_eq!(narrowed(&backup, &agent).as_ref().map(rules_text).as_deref(), left, "{agent:?}");
        }
    }
}
