//! Tokens, principals and quotas.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessCommand, Grants, JoinTerms, Label, QuotaChange, Rejection, Role, State, Timestamp, Token,
    TokenProof, TokenSpec,
};

use super::Fields;
use crate::access::{JOIN_TOKEN_PREFIX, TOKEN_PREFIX};

/// Long enough to copy a command to another machine.
const DEFAULT_JOIN_TTL_NANOS: i64 = 15 * 60 * 1_000_000_000;
const ENTROPY_BYTES: usize = 32;

const ROLES: [(Role, v1::Role); 7] = [
    (Role::Admin, v1::Role::Admin),
    (Role::Operator, v1::Role::Operator),
    (Role::User, v1::Role::User),
    (Role::Viewer, v1::Role::Viewer),
    (Role::Gateway, v1::Role::Gateway),
    (Role::JoinAgent, v1::Role::JoinAgent),
    (Role::JoinNode, v1::Role::JoinNode),
];

pub(crate) fn role(role: Role) -> v1::Role {
    ROLES.into_iter().find(|(ours, _)| *ours == role).map_or(v1::Role::Unspecified, |(_, wire)| wire)
}

pub(crate) fn grants(grants: Grants) -> Vec<i32> {
    let all = [
        (grants.host_network, v1::Grant::HostNetwork),
        (grants.host_ports, v1::Grant::HostPorts),
        (grants.process, v1::Grant::Process),
    ];
    all.into_iter().filter_map(|(has, grant)| has.then_some(grant.into())).collect()
}

/// A token as it is at `now`.
pub(crate) fn token(state: &State, token: &Token, now: Timestamp) -> v1::Token {
    let (spec, join) = (&token.spec, token.spec.join.as_ref());
    v1::Token {
        name: spec.name.to_string(),
        role: role(spec.role).into(),
        namespace: spec.namespace.as_ref().map(ToString::to_string).unwrap_or_default(),
        grants: grants(spec.grants),
        create_time: token.created.0,
        expire_time: token.expires.map_or(0, |time| time.0),
        state: state.token_state(token, now).as_str().to_owned(),
        max_uses: join.map_or(0, |terms| terms.max_uses),
        uses: token.joined.len() as u32,
        join_id: join.and_then(|terms| terms.id.as_deref()).unwrap_or_default().to_owned(),
    }
}

/// A token that is to be created.
pub(crate) struct NewToken {
    pub secret: String,
    pub is_join_token: bool,
    pub command: AccessCommand,
}

pub(crate) fn new_token(wire: &v1::CreateTokenRequest) -> Result<NewToken, Rejection> {
    let mut fields = Fields::default();
    let name = fields.label("name", &wire.name);
    let role = ROLES.into_iter().find(|(_, role)| wire.role == i32::from(*role)).map(|(role, _)| role);
    fields.require(
        role.is_some(),
        "role",
        "must be admin, operator, user, viewer, gateway, or that of a join token",
    );
    let role = role.unwrap_or(Role::Viewer);
    let mut grants = Grants::default();
    for grant in &wire.grants {
        match v1::Grant::try_from(*grant) {
            Ok(v1::Grant::HostNetwork) => grants.host_network = true,
            Ok(v1::Grant::HostPorts) => grants.host_ports = true,
            Ok(v1::Grant::Process) => grants.process = true,
            Ok(v1::Grant::Unspecified) | Err(_) => fields.refuse("grants", "must contain only valid grants"),
        }
    }
    let is_join_token = role.joins_as().is_some();
    let join = (is_join_token || wire.max_uses > 0 || !wire.join_id.is_empty()).then(|| JoinTerms {
        max_uses: wire.max_uses.max(1),
        id: (!wire.join_id.is_empty()).then(|| wire.join_id.as_str().into()),
    });
    let ttl = wire.ttl.map(|ttl| ttl.seconds.saturating_mul(1_000_000_000).saturating_add(ttl.nanos.into()));
    let entropy = <[u8; ENTROPY_BYTES]>::try_from(&wire.entropy[..]);
    let rule = format!("must have {ENTROPY_BYTES} bytes, or none");
    fields.require(entropy.is_ok() || wire.entropy.is_empty(), "entropy", rule);
    let entropy = entropy.unwrap_or_else(|_| rand::random());
    let namespace = fields.optional("namespace", &wire.namespace);
    fields.done()?;
    let prefix = if is_join_token { JOIN_TOKEN_PREFIX } else { TOKEN_PREFIX };
    let secret = format!(
        "{prefix}{}",
        URL_SAFE_NO_PAD.encode(blake3::keyed_hash(&entropy, wire.name.as_bytes()).as_bytes())
    );
    let spec = TokenSpec { name, hash: TokenProof::of(&secret).hash(), role, namespace, grants, join };
    let ttl = ttl.or(is_join_token.then_some(DEFAULT_JOIN_TTL_NANOS));
    Ok(NewToken { secret, is_join_token, command: AccessCommand::CreateToken { spec, ttl } })
}

pub(crate) fn quota_change(wire: &v1::SetQuotaRequest) -> Result<(Label, QuotaChange), Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let limits = wire.limits.unwrap_or_default();
    let mut change = QuotaChange {
        sandboxes: limits.sandboxes.map(Some),
        cpu_millis: limits.cpu_millis.map(Some),
        memory_bytes: limits.memory_bytes.map(Some),
        storage_bytes: limits.storage_bytes.map(Some),
    };
    for name in &wire.unset {
        let limit = match name.as_str() {
            "sandboxes" => &mut change.sandboxes,
            "cpu_millis" => &mut change.cpu_millis,
            "memory_bytes" => &mut change.memory_bytes,
            "storage_bytes" => &mut change.storage_bytes,
            _ => {
                fields.refuse(
                    "unset",
                    "must contain only sandboxes, cpu_millis, memory_bytes and storage_bytes",
                );
                continue;
            }
        };
        fields.require(
            limit.replace(None).flatten().is_none(),
            "unset",
            "must not name a limit that is also set",
        );
    }
    fields.require(change != QuotaChange::default(), "limits", "must set or unset at least one limit");
    fields.done()?;
    Ok((namespace, change))
}

/// The limits and usage of a namespace.
pub(crate) fn quota(state: &State, namespace: &Label) -> v1::Quota {
    let (limits, used) = (state.quota(namespace).unwrap_or_default(), state.usage(namespace));
    v1::Quota {
        namespace: namespace.to_string(),
        limits: Some(v1::QuotaLimits {
            sandboxes: limits.sandboxes,
            cpu_millis: limits.cpu_millis,
            memory_bytes: limits.memory_bytes,
            storage_bytes: limits.storage_bytes,
        }),
        used: Some(v1::QuotaUsage {
            sandboxes: used.sandboxes,
            cpu_millis: used.cpu_millis,
            memory_bytes: used.memory_bytes,
            storage_bytes: used.storage_bytes,
        }),
    }
}
