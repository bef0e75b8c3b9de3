//! Tokens and principals.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessCommand, Grants, JoinTerms, Label, Owner, Rejection, Role, State, Timestamp, Token, TokenProof,
    TokenSpec,
};
use sandkeeper_vocabulary::nanos::{HOUR, MINUTE, SECOND};
use sandkeeper_vocabulary::tokens;

use super::{Fields, invalid};

/// Long enough to copy a command to another machine.
const DEFAULT_JOIN_TTL_NANOS: i64 = 15 * MINUTE;
/// Long enough to roll a new secret out.
const DEFAULT_OVERLAP_NANOS: i64 = HOUR;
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
        (grants.nesting.is_some(), v1::Grant::Nesting),
        (grants.devices.is_some(), v1::Grant::Devices),
    ];
    all.into_iter().filter_map(|(has, grant)| has.then_some(grant.into())).collect()
}

pub(crate) fn owner(owner: &Owner) -> v1::Owner {
    v1::Owner { id: owner.id().to_owned(), name: owner.name().to_owned() }
}

/// None: it is no role of a token.
pub(super) fn decode_role(wire: i32) -> Option<Role> {
    ROLES.into_iter().find(|(_, role)| wire == i32::from(*role)).map(|(role, _)| role)
}

pub(super) fn decode_grants(fields: &mut Fields, field: &str, wire: &[i32]) -> Grants {
    let mut grants = Grants::default();
    for grant in wire {
        match v1::Grant::try_from(*grant) {
            Ok(v1::Grant::HostNetwork) => grants.host_network = true,
            Ok(v1::Grant::HostPorts) => grants.host_ports = true,
            Ok(v1::Grant::Process) => grants.process = true,
            Ok(v1::Grant::Nesting) => grants.nesting = Some(()),
            Ok(v1::Grant::Devices) => grants.devices = Some(()),
            Ok(v1::Grant::Unspecified) | Err(_) => fields.refuse(field, "must contain only valid grants"),
        }
    }
    grants
}

/// A token as it is at `now`.
pub(crate) fn token(state: &State, token: &Token, now: Timestamp) -> v1::Token {
    let spec = &token.spec;
    let join = token.spec.join.as_ref();
    v1::Token {
        name: spec.name.to_string(),
        role: role(spec.role).into(),
        namespace: spec.namespace.as_ref().map_or_default(ToString::to_string),
        grants: grants(spec.grants),
        create_time: token.created.0,
        expire_time: token.expires.map_or(0, |time| time.0),
        state: state.token_state(token, now).as_str().to_owned(),
        max_uses: join.map_or(0, |terms| terms.max_uses),
        rotate_time: token.rotation.as_ref().map_or(0, |rotation| rotation.time.0),
        overlap_end_time: token.overlap_end().filter(|end| *end > now).map_or(0, |end| end.0),
        uses: token.uses(),
        last_use_time: token.last_used.map_or(0, |time| time.0),
        expires_soon: state.expires_soon(token, now),
        subject: token.subject().map(owner),
        creators: token.creators.iter().flatten().map(owner).collect(),
        join_id: join.and_then(|terms| terms.id.as_deref()).unwrap_or_default().to_owned(),
    }
}

/// A token that is to be created or rotated.
pub(crate) struct NewToken {
    pub secret: String,
    pub is_join_token: bool,
    pub command: AccessCommand,
}

pub(crate) fn new_token(wire: &v1::CreateTokenRequest) -> Result<NewToken, Rejection> {
    let mut fields = Fields::default();
    let name = fields.label("name", &wire.name);
    let role = decode_role(wire.role);
    fields.require(
        role.is_some(),
        "role",
        "must be admin, operator, user, viewer, gateway, or that of a join token",
    );
    let role = role.unwrap_or(Role::Viewer);
    let grants = decode_grants(&mut fields, "grants", &wire.grants);
    let is_join_token = role.joins_as().is_some();
    let join = (is_join_token || wire.max_uses > 0 || !wire.join_id.is_empty()).then(|| JoinTerms {
        max_uses: wire.max_uses.max(1),
        id: (!wire.join_id.is_empty()).then(|| wire.join_id.as_str().into()),
    });
    let prefix = if is_join_token { tokens::JOIN_PREFIX } else { tokens::API_PREFIX };
    let secret = secret(&mut fields, prefix, &wire.name, &wire.entropy);
    let ttl = wire.ttl.map(signed_nanos);
    let namespace = fields.optional("namespace", &wire.namespace);
    fields.done()?;
    let spec = TokenSpec { name, hash: TokenProof::of(&secret).hash(), role, namespace, grants, join };
    let ttl = ttl.or(is_join_token.then_some(DEFAULT_JOIN_TTL_NANOS));
    Ok(NewToken { secret, is_join_token, command: AccessCommand::CreateToken { spec, ttl } })
}

pub(crate) fn rotated_token(wire: &v1::RotateTokenRequest) -> Result<NewToken, Rejection> {
    let name = token_name(&wire.name)?;
    let mut fields = Fields::default();
    let secret = secret(&mut fields, tokens::API_PREFIX, &wire.name, &wire.entropy);
    let command = AccessCommand::RotateToken {
        name,
        hash: TokenProof::of(&secret).hash(),
        overlap: wire.overlap.map_or(DEFAULT_OVERLAP_NANOS, signed_nanos),
        ttl: wire.ttl.map(signed_nanos),
    };
    fields.done().map(|()| NewToken { secret, is_join_token: false, command })
}

/// The error must not repeat a secret that was passed in place of the name.
pub(crate) fn token_name(text: &str) -> Result<Label, Rejection> {
    text.parse().map_err(|_| invalid("name", "must be a token's name, as `token list` shows it"))
}

pub(super) fn secret(fields: &mut Fields, prefix: &str, name: &str, entropy: &[u8]) -> String {
    let key = <[u8; ENTROPY_BYTES]>::try_from(entropy);
    fields.require(
        key.is_ok() || entropy.is_empty(),
        "entropy",
        format!("must have {ENTROPY_BYTES} bytes, or none"),
    );
    let hash = blake3::keyed_hash(&key.unwrap_or_else(|_| rand::random()), name.as_bytes());
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(hash.as_bytes()))
}

pub(super) fn signed_nanos(wire: prost_types::Duration) -> i64 {
    wire.seconds.saturating_mul(SECOND).saturating_add(wire.nanos.into())
}
