//! The limits of issuers and logins, and the check of an issuer.

use sandkeeper_vocabulary::nanos::{DAY, SECOND};

use super::{MAX_DURATION_NANOS, Violation};
use crate::access::{ClaimCondition, ClaimRule, Grants, Issuer, Role};
use crate::encoding::encode_into;
use crate::values::owner::Owner;

/// Issuers. With [`MAX_ISSUER_BYTES`], one response lists them all.
pub const MAX_ISSUERS: usize = 30;
/// The size of an issuer with its keys, certificates and rules. That is about a thousand rules.
pub const MAX_ISSUER_BYTES: usize = 128 * 1024;
/// Logins that have not expired. They do not count as tokens.
pub const MAX_LOGINS: usize = 50_000;
/// The logins of one subject. All jobs of a CI pipeline may have the same one.
pub const MAX_LOGINS_PER_SUBJECT: u64 = 10_000;
/// The lifetime of a login without a renewal.
pub const MAX_LOGIN_TTL_NANOS: i64 = 30 * DAY;
/// The bytes of the claim `sub`, as in OpenID Connect, and of a subject's name.
pub const MAX_SUBJECT_BYTES: usize = 255;
/// The SSH keys of one subject in a namespace. They do not count towards the namespace's limit.
pub const MAX_SSH_KEYS_PER_SUBJECT: usize = 32;
/// Offboarded subjects.
pub const MAX_BLOCKED_SUBJECTS: usize = 100_000;

/// Claims that all subjects of an issuer may share.
const COMMON_CLAIMS: [&str; 10] =
    ["iss", "aud", "azp", "exp", "iat", "nbf", "typ", "email_verified", "amr", "acr"];

/// An issuer from which anybody can get a JWT for any audience.
struct PublicIssuer {
    host: &'static str,
    /// The claims that only one of its customers can have.
    claims: &'static [&'static str],
}

const PUBLIC_ISSUERS: [PublicIssuer; 5] = [
    PublicIssuer {
        host: "token.actions.githubusercontent.com",
        claims: &[
            "repository_owner_id",
            "repository_owner",
            "repository_id",
            "repository",
            "enterprise",
            "sub",
        ],
    },
    PublicIssuer {
        host: "gitlab.com",
        claims: &[
            "namespace_id",
            "namespace_path",
            "project_id",
            "project_path",
            "groups_direct",
            "user_id",
            "email",
            "sub",
        ],
    },
    PublicIssuer { host: "accounts.google.com", claims: &["hd", "email", "sub"] },
    PublicIssuer { host: "agent.buildkite.com", claims: &["organization_id", "organization_slug", "sub"] },
    PublicIssuer {
        host: "app.terraform.io",
        claims: &["terraform_organization_id", "terraform_organization_name", "sub"],
    },
];
/// Domains at which anybody gets a verified address.
const PUBLIC_MAIL_DOMAINS: [&str; 8] = [
    "gmail.com",
    "googlemail.com",
    "outlook.com",
    "hotmail.com",
    "icloud.com",
    "yahoo.com",
    "proton.me",
    "protonmail.com",
];

/// Checks all of an issuer but the syntax of its URL, keys and certificates.
pub(crate) fn check_issuer(issuer: &Issuer) -> Result<(), Vec<Violation>> {
    let mut violations = Vec::new();
    let mut require = |holds: bool, field: &str, rule: &str| {
        violations.extend((!holds).then(|| Violation::new(field, rule)));
    };
    let is_reserved = Owner::RESERVED_KINDS.contains(&issuer.name.as_str());
    require(!is_reserved, "name", "must not be token, certificate or key, which name other owners");
    require(!issuer.audience.is_empty(), "audience", "is required without a client ID");
    let is_within = |ttl: Option<i64>, longest: i64| ttl.is_none_or(|ttl| (SECOND..=longest).contains(&ttl));
    require(is_within(issuer.login_ttl, MAX_LOGIN_TTL_NANOS), "login_ttl", "must be between 1 s and 30 days");
    require(
        is_within(issuer.ssh_key_ttl, MAX_DURATION_NANOS),
        "ssh_key_ttl",
        "must be between 1 s and ten years",
    );
    let mut encoded = Vec::new();
    encode_into(issuer, &mut encoded);
    let rule = format!("must have at most {MAX_ISSUER_BYTES} bytes with its keys, certificates and rules");
    require(encoded.len() <= MAX_ISSUER_BYTES, "issuer", &rule);
    require(!issuer.rules.is_empty(), "rules", "must have at least one rule");
    let host = issuer.url.split('/').nth(2).and_then(|authority| authority.split(':').next());
    let public =
        PUBLIC_ISSUERS.iter().find(|public| host.is_some_and(|host| host.eq_ignore_ascii_case(public.host)));
    for (index, rule) in issuer.rules.iter().enumerate() {
        if let Some(problem) = problem_of_rights(rule).map(str::to_owned).or_else(|| too_wide(rule, public)) {
            require(false, &format!("rules[{index}]"), &problem);
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

fn problem_of_rights(rule: &ClaimRule) -> Option<&'static str> {
    let has_namespace = rule.namespace.is_some();
    let has_grants = rule.grants != Grants::default();
    match rule.role {
        _ if rule.conditions.iter().any(|one| one.claim.is_empty() || one.pattern.is_empty()) => {
            Some("must have a claim and a pattern in each condition")
        }
        Role::User if !has_namespace => Some("needs a namespace for the role user"),
        Role::Admin | Role::Operator if has_namespace => {
            Some("may have a namespace only for the roles user and viewer")
        }
        Role::Admin | Role::Viewer if has_grants => {
            Some("may have grants only for the roles operator and user")
        }
        Role::Admin | Role::Operator | Role::User | Role::Viewer => None,
        Role::Gateway | Role::JoinAgent | Role::JoinNode => {
            Some("must have the role admin, operator, user or viewer")
        }
    }
}

/// Why a rule would admit strangers, if it would.
fn too_wide(rule: &ClaimRule, public: Option<&PublicIssuer>) -> Option<String> {
    if let Some(PublicIssuer { host, claims }) = public {
        let names_customer = |one: &ClaimCondition| claims.contains(&one.claim.as_str()) && is_specific(one);
        return (!rule.conditions.iter().any(names_customer)).then(|| {
            format!(
                "would admit every customer of {host}; add a condition that names your organization in one of the \
                 claims {}",
                claims.join(", ")
            )
        });
    }
    let selects = |one: &ClaimCondition| {
        !COMMON_CLAIMS.contains(&one.claim.as_str()) && one.pattern.contains(char::is_alphanumeric)
    };
    (!rule.conditions.iter().any(selects)).then(|| {
        "would admit everybody who has an account with the issuer; add a condition such as groups=NAME or \
         email=*@DOMAIN"
            .to_owned()
    })
}

/// Whether a pattern matches only the values of one customer, in a claim that begins or ends with the customer's name.
fn is_specific(condition: &ClaimCondition) -> bool {
    let Some((prefix, _)) = condition.pattern.split_once('*') else { return true };
    if condition.claim == "email" {
        let domain = condition.pattern.rsplit_once('@').map(|(_, domain)| domain.to_ascii_lowercase());
        return domain
            .is_some_and(|domain| !domain.contains('*') && !PUBLIC_MAIL_DOMAINS.contains(&&*domain));
    }
    // In `sub`, the customer follows a word such as `repo:`. Its name must be complete, because anybody can register
    // one that merely begins with it.
    let customer =
        if condition.claim == "sub" { prefix.split_once(':').map_or("", |(_, rest)| rest) } else { prefix };
    customer.find(['/', ':']).is_some_and(|end| end > 0)
}
