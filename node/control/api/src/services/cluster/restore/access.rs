//! Lists the access that a backup gives. Any of it may have been withdrawn since, and no agent would know.

use sandkeeper_statemachine::{AgentStatus, Grants, Sandbox, SandboxUpdate, State, Timestamp, TokenState};
use sandkeeper_vocabulary::labels;
use sandkeeper_vocabulary::previews::EXPOSING_LABELS;

use super::findings::{Change, Findings, is_reviewed, rules_text};
use crate::services::convert::access::grants;

/// `restored` is the time of the restore. `has_certificate` says whether this node could be part of a secured cluster.
pub(super) fn list(state: &State, restored: Timestamp, has_certificate: bool, findings: &mut Findings) {
    let mut add = |kind, name: String, detail: &str| findings.unverified(kind, name, detail, None);
    if state.is_secured() {
        add(
            "cluster",
            "certificates".into(),
            "those revoked after the backup are valid; see `tls revocations`",
        );
    } else if has_certificate {
        add("cluster", "security".into(), "the cluster is open to anybody; see `cluster secure`");
    }
    for token in state.tokens() {
        if state.token_state(token, state.last_time()) == TokenState::Disabled {
            let scope = token.spec.namespace.as_ref().map_or_default(|namespace| format!(" in {namespace}"));
            let detail =
                format!("role {}{scope}{}", token.spec.role.as_str(), grants_text(token.spec.grants));
            let subject = token.subject().map_or_default(|subject| format!(", login of {subject}"));
            add("token", token.spec.name.to_string(), &format!("{detail}{subject}"));
        }
    }
    for key in state.ssh_keys(None, None, state.last_time()).filter(|key| key.created <= restored) {
        add(
            "ssh-key",
            key.public.id().to_string(),
            &format!("logs in to {}{}", key.namespace, grants_text(key.grants)),
        );
    }
    for issuer in state.issuers() {
        let detail =
            format!("its subjects can sign in, even those offboarded after the backup: {}", issuer.url);
        add("issuer", issuer.name.to_string(), &detail);
    }
    for secret in state.all_secrets().filter(|secret| secret.updated <= restored) {
        add(
            "secret",
            format!("{}/{}", secret.namespace, secret.name),
            &format!("version {}", secret.version),
        );
    }
    for (namespace, rules) in state.egress_policies() {
        add("policy", namespace.to_string(), &rules_text(rules));
    }
    add(
        "policy",
        "(default)".into(),
        &state.default_egress_policy().map_or_else(|| "none".to_owned(), rules_text),
    );
    for namespace in state.exempt_namespaces() {
        add("policy", namespace.to_string(), "is exempt from the default");
    }
    for template in state.templates().filter(|template| template.shared.is_some()) {
        add("share", template.name.to_string(), "all namespaces can use this template");
    }
    for name in state.shared_images().filter_map(|image| image.name) {
        add("share", name.to_string(), "all namespaces can use this image");
    }
    for agent in state.agents().filter(|agent| agent.status == AgentStatus::Lost) {
        add(
            "agent",
            agent.spec.agent_id.to_string(),
            "has not joined; it can, even if it was removed after the backup",
        );
    }
    for sandbox in state.sandboxes().filter(|sandbox| is_reviewed(state, sandbox)) {
        previews(sandbox, findings);
    }
}

fn previews(sandbox: &Sandbox, findings: &mut Findings) {
    // The labels are shown as they are stored, so an entry that opens nothing is listed too.
    let (open, other): (Vec<_>, Vec<_>) = sandbox
        .status
        .labels
        .iter()
        .partition(|(name, value)| EXPOSING_LABELS.contains(name) && *value != "false");
    if open.is_empty() {
        return;
    }
    let open: Vec<_> = open
        .iter()
        .map(|(name, value)| format!("{} {value}", name.trim_start_matches(labels::PREFIX)))
        .collect();
    let update = SandboxUpdate { labels: Some(other.into_iter().collect()), ..SandboxUpdate::default() };
    let close = Change::for_sandbox("make private", sandbox, update);
    findings.unverified("preview", &sandbox.spec.name, open.join("; "), Some(close));
}

fn grants_text(given: Grants) -> String {
    let known =
        grants(given).into_iter().filter_map(|grant| sandkeeper_proto::v1::Grant::try_from(grant).ok());
    let names: Vec<_> = known.map(|grant| grant.as_str_name().trim_start_matches("GRANT_")).collect();
    if names.is_empty() {
        String::new()
    } else {
        format!(", granted {}", names.join(", ").to_lowercase().replace('_', "-"))
    }
}
