//! Translates E2B's `rules` into header rules, and back.

use std::collections::BTreeMap;

use sandkeeper_egress_rules::HeaderRule;
use serde::{Deserialize, Serialize};

use crate::e2b::api::secrets::{self, PLACEHOLDER};
use crate::e2b::api::unsupported;
use crate::error::ApiError;
use crate::request::auth::Caller;

const FIELD: &str = "network.rules";
const REFERENCE: &str = "${secret:";
const IDENTITY_TOKEN: &str = "${e2b.identity.";

/// The rules of each domain.
pub(super) type Transforms = BTreeMap<String, Vec<DomainRule>>;

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DomainRule {
    transform: Option<Transform>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Transform {
    headers: Option<BTreeMap<String, String>>,
}

/// If several rules of a domain set a header, the last one wins.
pub(super) fn parse(transforms: &Transforms) -> Result<Vec<HeaderRule>, ApiError> {
    let mut parsed = BTreeMap::new();
    for (domain, rules) in transforms {
        for (name, value) in
            rules.iter().filter_map(|rule| rule.transform.as_ref()?.headers.as_ref()).flatten()
        {
            if value.contains(IDENTITY_TOKEN) {
                return Err(unsupported::option(
                    "${e2b.identity.tokens}",
                    "store a token with `Secret.create`",
                ));
            }
            // These characters would move the boundaries within the rule.
            if domain.contains(['=', ' ']) || name.contains(':') {
                return Err(ApiError::invalid(
                    FIELD,
                    format_args!("{domain:?} or {name:?} is not a valid name"),
                ));
            }
            let text = format!("{domain}={name}: {}", value.replace(PLACEHOLDER, REFERENCE));
            let rule = text
                .parse::<HeaderRule>()
                .map_err(|problem| ApiError::invalid(FIELD, in_e2b_form(&problem)))?;
            parsed.insert((rule.host.clone(), rule.port, rule.name.to_ascii_lowercase()), rule);
        }
    }
    Ok(parsed.into_values().collect())
}

/// Makes each reference use the exact name of an existing secret.
pub(super) async fn with_secrets(
    caller: &Caller,
    mut rules: Vec<HeaderRule>,
) -> Result<Vec<HeaderRule>, ApiError> {
    if rules.iter().all(|rule| rule.secrets().next().is_none()) {
        return Ok(rules);
    }
    let existing = secrets::all(caller).await?;
    for rule in &mut rules {
        rule.value = rule.expand(|name| match secrets::select(&existing, name) {
            Some(secret) => Ok(format!("{REFERENCE}{}}}", secret.name)),
            None => Err(ApiError::invalid(
                FIELD,
                format_args!("the secret {name:?} does not exist; create it with `Secret.create`"),
            )),
        })?;
    }
    Ok(rules)
}

/// The header rules of a sandbox, with one rule for each domain.
pub(super) fn describe(texts: &[String]) -> Transforms {
    let mut domains = BTreeMap::<String, BTreeMap<String, String>>::new();
    for text in texts {
        if let Some((domain, header)) = text.split_once('=')
            && let Some((name, value)) = header.split_once(':')
        {
            domains.entry(domain.to_owned()).or_default().insert(name.to_owned(), in_e2b_form(value.trim()));
        }
    }
    let rule = |headers| DomainRule { transform: Some(Transform { headers: Some(headers) }) };
    domains.into_iter().map(|(domain, headers)| (domain, vec![rule(headers)])).collect()
}

fn in_e2b_form(text: &str) -> String {
    text.replace(REFERENCE, PLACEHOLDER)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn translate(rules: Value) -> Result<Vec<String>, ApiError> {
        Ok(parse(&serde_json::from_value(rules).unwrap())?.iter().map(ToString::to_string).collect())
    }

    fn setting(name: &str, value: &str) -> Value {
        json!({ "transform": { "headers": { name: value } } })
    }

    #[test]
    fn rules_are_translated_both_ways() {
        let last = setting("X-Key", "Bearer ${e2b.secrets.key}");
        let texts =
            translate(json!({ "API.test": [setting("x-key", "old"), {}, last], "b.test": [] })).unwrap();
        assert_eq!(texts, ["api.test=X-Key: Bearer ${secret:key}"]);
        assert_eq!(json!(describe(&texts)), json!({ "api.test": [last] }));
    }

    #[test]
    fn unsupported_forms_are_explained_without_the_value() {
        for (domain, name, value, says) in [
            ("*.a.test", "A", "hunter2", "exact name"),
            ("a.test", "A", "hunter2\r\nB: c", "line break"),
            ("a.test=B: c", "A", "hunter2", "not a valid name"),
            ("a.test", "A: b", "hunter2", "not a valid name"),
            ("a.test", "A", "hunter2${e2b.identity.tokens.aws}", "Secret.create"),
            ("a.test", "A", "hunter2${KEY}", "${e2b.secrets.NAME}"),
        ] {
            let error = translate(json!({ domain: [setting(name, value)] })).unwrap_err().message;
            assert!(error.contains(says) && !error.contains("hunter2"), "{error}");
        }
    }
}
