//! The text form of an issuer's rule: `CLAIM=PATTERN [&& …] => ROLE [namespace=NAME] [grant=GRANT]…`.

use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_cli_base::roles;
use sandkeeper_client::v1;

const EXAMPLE: &str = "such as 'groups=engineering => user namespace=eng'";
const ROLES: [v1::Role; 4] = [v1::Role::Admin, v1::Role::Operator, v1::Role::User, v1::Role::Viewer];
const GRANTS: [v1::Grant; 5] = [
    v1::Grant::HostNetwork,
    v1::Grant::HostPorts,
    v1::Grant::Process,
    v1::Grant::Nesting,
    v1::Grant::Devices,
];

pub(super) fn parse(text: &str) -> Result<v1::ClaimRule, ParseError> {
    let (conditions, rights) =
        text.rsplit_once("=>").ok_or(format!("expected CONDITIONS => RIGHTS, {EXAMPLE}"))?;
    let conditions = conditions.split("&&").map(condition).collect::<Result<_, _>>()?;
    let mut words = rights.split_whitespace();
    let name = words.next().unwrap_or_default();
    let role = ROLES.into_iter().find(|role| roles::role(*role) == name);
    let role = role.ok_or(format!("expected admin, operator, user or viewer after =>, {EXAMPLE}"))?;
    let mut rule = v1::ClaimRule { conditions, role: role.into(), ..Default::default() };
    for word in words {
        match word.split_once('=') {
            Some(("namespace", name)) if rule.namespace.is_empty() && !name.is_empty() => {
                name.clone_into(&mut rule.namespace);
            }
            Some(("grant", name)) => {
                let grant = GRANTS.into_iter().find(|grant| grant_name(*grant) == name);
                rule.push_grants(
                    grant
                        .ok_or(format!("expected one of the grants {}", GRANTS.map(grant_name).join(", ")))?,
                );
            }
            _ => {
                return Err(format!(
                    "expected one namespace=NAME and any grant=GRANT after the role, {EXAMPLE}"
                )
                .into());
            }
        }
    }
    Ok(rule)
}

fn condition(text: &str) -> Result<v1::ClaimCondition, String> {
    let (claim, pattern) = text.split_once('=').unwrap_or_default();
    let condition = v1::ClaimCondition { claim: claim.trim().to_owned(), pattern: pattern.trim().to_owned() };
    // `claim==value` and `claim!=value` would otherwise be conditions that nobody means.
    let is_valid = !condition.claim.is_empty()
        && !condition.claim.ends_with('!')
        && !condition.pattern.is_empty()
        && !condition.pattern.starts_with('=');
    if is_valid {
        Ok(condition)
    } else {
        Err(format!("expected CLAIM=PATTERN before => and around &&, {EXAMPLE}"))
    }
}

fn grant_name(grant: v1::Grant) -> String {
    roles::grants([grant].into_iter())
}

pub(super) fn format(rule: &v1::ClaimRule) -> String {
    let conditions: Vec<_> =
        rule.conditions.iter().map(|one| format!("{}={}", one.claim, one.pattern)).collect();
    let mut rights = vec![roles::role(rule.role())];
    rights.extend((!rule.namespace.is_empty()).then(|| format!("namespace={}", rule.namespace)));
    rights.extend(rule.grants().map(|grant| format!("grant={}", grant_name(grant))));
    format!("{} => {}", conditions.join(" && "), rights.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_printed_as_it_is_parsed() {
        for text in [
            "groups=Domain Admins => admin",
            "groups=cn=eng,dc=example && email=*@example.com => user namespace=eng grant=nesting grant=host-ports",
            "sub=repo:acme/app:ref:refs/heads/* => viewer",
        ] {
            assert_eq!(format(&parse(text).unwrap()), text);
        }
    }

    #[test]
    fn a_mistyped_rule_is_refused() {
        for text in [
            "",
            "groups=eng",
            "=> admin",
            "groups => admin",
            "groups==eng => admin",
            "groups!=eng => admin",
            "groups=eng && => admin",
            "groups=eng => gateway",
            "groups=eng => user eng",
            "groups=eng => user namespace=a namespace=b",
            "groups=eng => user namespace=a grant=root",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
