//! Egress rules, policies and named secrets.

use std::collections::BTreeMap;

use sandkeeper_egress_rules::{HeaderRule, Rule, check_secret_name, check_secret_value};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::{MAX_EGRESS_HEADERS, MAX_EGRESS_NAMES, MAX_EGRESS_NETWORKS};
use sandkeeper_statemachine::{
    EgressCommand, EgressHeader, EgressRules, Label, NewSecret, Rejection, Secret, State,
};
use smol_str::{SmolStr, ToSmolStr, format_smolstr};

use super::Fields;

/// Normalizes a list, so that equal rules are equal text. The core checks the limit of each kind.
fn destinations(fields: &mut Fields, field: &str, wire: &[String]) -> Vec<SmolStr> {
    if wire.len() > MAX_EGRESS_NETWORKS + MAX_EGRESS_NAMES {
        let most = format!("{MAX_EGRESS_NETWORKS} networks and {MAX_EGRESS_NAMES} names");
        fields.refuse(field, format!("must have at most {most}, has {} rules", wire.len()));
        return Vec::new();
    }
    let parse = |(index, text): (usize, &String)| fields.parsed::<Rule>(&format!("{field}[{index}]"), text);
    let mut rules: Vec<_> = wire.iter().enumerate().filter_map(parse).map(|rule| rule.to_smolstr()).collect();
    rules.sort_unstable();
    rules.dedup();
    rules
}

/// Decodes the allow list of a sandbox.
pub(super) fn allow(fields: &mut Fields, wire: Option<&v1::Egress>) -> Option<Vec<SmolStr>> {
    wire.map(|wire| destinations(fields, "egress.allow", &wire.allow))
}

/// Decodes the deny list of a sandbox.
pub(super) fn deny(fields: &mut Fields, wire: &[String]) -> Vec<SmolStr> {
    destinations(fields, "options.egress_deny", wire)
}

/// Decodes the header rules of a sandbox.
pub(super) fn headers(fields: &mut Fields, wire: &[String]) -> Vec<EgressHeader> {
    const FIELD: &str = "options.egress_headers";
    if wire.len() > MAX_EGRESS_HEADERS {
        fields.refuse(FIELD, format!("must have at most {MAX_EGRESS_HEADERS} headers, has {}", wire.len()));
        return Vec::new();
    }
    let mut headers = BTreeMap::new();
    for (index, text) in wire.iter().enumerate() {
        let field = format!("{FIELD}[{index}]");
        let Some(rule) = fields.parsed::<HeaderRule>(&field, text) else { continue };
        let key = format_smolstr!("{}:{} {}", rule.host, rule.port, rule.name.to_ascii_lowercase());
        let secrets = rule.secrets().map(SmolStr::new).collect();
        let encoded = rule.is_encoded().then_some(());
        let header = EgressHeader { key: key.clone(), rule: rule.to_string(), encoded, secrets };
        let replaced = headers.insert(key, header.clone());
        if replaced.is_some_and(|earlier| earlier != header) {
            fields.refuse(&field, format!("sets the header {} for {} a second time", rule.name, rule.host));
        }
    }
    headers.into_values().collect()
}

/// A decoded `SetEgressPolicyRequest`.
pub(crate) struct PolicyChange {
    /// None for the default policy.
    pub namespace: Option<Label>,
    pub command: EgressCommand,
}

/// Decodes a change of a policy.
pub(crate) fn policy(wire: &v1::SetEgressPolicyRequest) -> Result<PolicyChange, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let reverse_forwarding = wire.reverse_forwarding.then_some(());
    let rules = wire.rules.as_ref().map(|wire| EgressRules {
        reverse_forwarding,
        allow: wire
            .egress
            .as_ref()
            .map(|egress| destinations(&mut fields, "rules.egress.allow", &egress.allow)),
        deny: destinations(&mut fields, "rules.deny", &wire.deny),
    });
    fields.require(
        !wire.default_policy || wire.namespace.is_empty(),
        "namespace",
        "must be empty for the default policy",
    );
    fields.require(rules.is_some() || !wire.reverse_forwarding, "reverse_forwarding", "needs rules");
    let conflicts = wire.exempt && (wire.default_policy || rules.is_some());
    fields.require(!conflicts, "exempt", "cannot be combined with rules or default_policy");
    fields.done()?;
    if wire.default_policy {
        return Ok(PolicyChange { namespace: None, command: EgressCommand::SetDefaultPolicy(rules) });
    }
    let command = if wire.exempt {
        EgressCommand::Exempt(namespace.clone())
    } else {
        EgressCommand::SetPolicy { namespace: namespace.clone(), rules }
    };
    Ok(PolicyChange { namespace: Some(namespace), command })
}

/// Decodes the name of a secret.
pub(crate) fn secret_name(fields: &mut Fields, text: &str) -> SmolStr {
    if let Err(rule) = check_secret_name(text) {
        fields.refuse("name", rule);
    }
    text.into()
}

/// Decodes a secret without its value, which is only checked. The caller seals that.
pub(crate) fn new_secret(fields: &mut Fields, wire: &v1::SetSecretRequest) -> NewSecret {
    fields.size(wire);
    if let Err(rule) = check_secret_value(&wire.value) {
        fields.refuse("value", rule);
    }
    NewSecret {
        namespace: fields.label_or_default("namespace", &wire.namespace),
        name: secret_name(fields, &wire.name),
        sealed: String::new(),
        labels: wire.labels.clone().into(),
        replaces_labels: wire.set_labels,
        must_be_new: wire.must_be_new,
        expected_id: fields.optional("expected_secret_id", &wire.expected_secret_id),
    }
}

/// Encodes a secret without its value.
pub(crate) fn secret(secret: &Secret) -> v1::Secret {
    v1::Secret {
        namespace: secret.namespace.to_string(),
        name: secret.name.to_string(),
        secret_id: secret.id.to_string(),
        version: secret.version,
        create_time: secret.created.0,
        update_time: secret.updated.0,
        labels: (&secret.labels).into(),
    }
}

/// Encodes the interception authorities, oldest first.
pub(crate) fn authorities(state: &State) -> Vec<v1::EgressAuthority> {
    const MAX_NAMED_SANDBOXES: usize = 1_000;
    let earlier = state.earlier_authorities().map(|(replaced, authority)| v1::EgressAuthority {
        certificate: authority.certificate.clone(),
        current: false,
        sandbox_count: state.sandboxes_trusting(replaced).count() as u64,
        sandboxes: state
            .sandboxes_trusting(replaced)
            .take(MAX_NAMED_SANDBOXES)
            .map(|found| found.spec.name.to_string())
            .collect(),
    });
    let current = state.egress_authority().map(|authority| v1::EgressAuthority {
        certificate: authority.certificate.clone(),
        current: true,
        ..Default::default()
    });
    earlier.chain(current).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_stored_in_their_normal_form() {
        let mut fields = Fields::default();
        let rules = ["PyPI.org.", "192.0.2.7", "pypi.org"].map(String::from);
        assert_eq!(deny(&mut fields, &rules), ["192.0.2.7/32", "pypi.org"]);
        let header = &headers(&mut fields, &["API.test:443=X-Key:${secret:KEY}".into()])[0];
        assert_eq!(
            (header.key.as_str(), header.rule.as_str()),
            ("api.test:443 x-key", "api.test=X-Key: ${secret:KEY}")
        );
        assert_eq!(header.secrets, ["KEY"]);
        fields.done().unwrap();
    }

    #[test]
    fn violations_name_the_rule_but_no_value() {
        let mut fields = Fields::default();
        deny(&mut fields, &["a.test".into(), "*.com".into()]);
        headers(&mut fields, &["a.test=A: hunter2".into(), "a.test=a: hunter3".into()]);
        let secret =
            v1::SetSecretRequest { name: "KEY".into(), value: "hunter2\n".into(), ..Default::default() };
        new_secret(&mut fields, &secret);
        let error = fields.done().unwrap_err().to_string();
        let named = ["options.egress_deny[1]", "options.egress_headers[1]", "value: "];
        assert!(named.iter().all(|field| error.contains(field)) && !error.contains("hunter"), "{error}");
    }
}
