//! Checks credentials against a state.

use std::sync::Arc;

use sandkeeper_pki::{CertificateInfo, Kind};
use sandkeeper_statemachine::{
    Credential, Grants, Owner, PEOPLE_SINCE, Principal, Rejection, Role, State, Timestamp, Token, TokenState,
};
use sandkeeper_system::unix_time;

use super::caller::Caller;
use super::presented::{ACTING_NAMESPACE_KEY, Presented};

/// Identifies the caller from a request's credentials. A credential is enforced in an open cluster too, and a
/// token takes precedence over a certificate.
pub(super) fn authenticate(
    presented: &Presented,
    state: &State,
    secured: bool,
    wall: Timestamp,
) -> Result<Caller, Rejection> {
    if secured && !presented.tls {
        return Err(unauthenticated(
            "the cluster is secured and requires TLS; set SANDKEEPER_CA_FILE or --ca-file",
        ));
    }
    let caller = identify(presented, state, secured, wall)?;
    // This gives a call nothing that its own credentials lack, so it needs no role.
    if let Some(id) = presented.acting_token
        && state
            .token_with_id(id)
            .is_none_or(|token| state.token_state(token, state.now(wall)) != TokenState::Active)
    {
        return Err(unauthenticated(
            "the token that this access was obtained with was revoked or has expired; connect again with a valid one",
        ));
    }
    Ok(caller)
}

fn identify(
    presented: &Presented,
    state: &State,
    secured: bool,
    wall: Timestamp,
) -> Result<Caller, Rejection> {
    match (&presented.token, &presented.certificate) {
        (Some(proof), _) => {
            let is_gateway = |voucher: &Presented| {
                let voucher = identify(voucher, state, secured, wall);
                matches!(voucher, Ok(Caller::Client(principal)) if principal.role == Role::Gateway)
            };
            // A call that is open, or that a gateway vouches for, may go on with a secret that a rotation has
            // replaced.
            let is_open = presented.is_open || presented.continued_by.as_deref().is_some_and(is_gateway);
            let find = if is_open { State::reauthenticate } else { State::authenticate };
            acting(find(state, proof, state.now(wall))?.principal(*proof), presented, state)
        }
        (None, Some(certificate)) => certified(certificate, presented, state, wall),
        (None, None) if secured => Err(unauthenticated(
            "the cluster is secured, and the request has no token or client certificate; set SANDKEEPER_TOKEN",
        )),
        // A gateway that has lost its token must not act with the rights of an anonymous caller.
        (None, None) if presented.acting_namespace.is_some() => Err(not_a_gateway()),
        (None, None) => Ok(Caller::Anonymous),
    }
}

fn certified(
    certificate: &Arc<CertificateInfo>,
    presented: &Presented,
    state: &State,
    wall: Timestamp,
) -> Result<Caller, Rejection> {
    let identity = certificate.identity.as_ref().ok_or_else(|| {
        unauthenticated(
            "the client certificate has no Sandkeeper identity (a URI such as spiffe://CLUSTER/admin/NAME)",
        )
    })?;
    let path = identity.path();
    let enrolled = Timestamp(certificate.enrolled_nanos());
    if state.is_revoked(&path, enrolled) {
        return Err(unauthenticated(&format!("the certificate of {path} was revoked")));
    }
    let role = match identity.kind {
        // Agents and nodes renew their certificates, so a connection may outlive the one that opened it.
        Kind::Agent => return Ok(Caller::Agent(Arc::clone(certificate))),
        Kind::Node => return Ok(Caller::Node(Arc::clone(certificate))),
        Kind::Admin => Role::Admin,
        Kind::Operator => Role::Operator,
        Kind::Viewer => Role::Viewer,
        Kind::Gateway => Role::Gateway,
        Kind::User => Role::User,
    };
    if certificate.not_after < unix_time::from_nanos(wall.0) {
        return Err(unauthenticated(&format!("the certificate of {path} has expired")));
    }
    let namespace = identity.namespace.as_deref().map(str::parse).transpose();
    let principal = Principal {
        name: identity.id.as_str().into(),
        namespace: namespace.map_err(|_| unauthenticated("the certificate names an invalid namespace"))?,
        credential: Credential::Certificate { identity: path.into(), enrolled },
        role,
        grants: if role == Role::Admin { Grants::ALL } else { Grants::default() },
        subject: None,
        acts_for: None,
        on_behalf_of: None,
    };
    acting(principal, presented, state)
}

/// Adds whom a principal acts for. A gateway that names a namespace becomes a user of it, and may give up grants.
fn acting(mut principal: Principal, presented: &Presented, state: &State) -> Result<Caller, Rejection> {
    principal.on_behalf_of = presented.actor.as_deref().map(Into::into);
    if let Some(namespace) = &presented.acting_namespace {
        if principal.role != Role::Gateway {
            return Err(not_a_gateway());
        }
        principal.role = Role::User;
        principal.namespace = Some(namespace.clone());
        let own = principal.grants;
        if let Some(limit) = presented.acting_grants {
            principal.grants = own.limited_to(limit);
        }
        // The tokens that gateways issue cannot record this grant, so the token that one was obtained with decides.
        if let Some(id) = presented.acting_token {
            let has_grant =
                |token: &Token| token.spec.role == Role::Admin || token.spec.grants.devices.is_some();
            principal.grants.devices =
                own.devices.filter(|()| state.token_with_id(id).is_some_and(has_grant));
        }
        principal.acts_for = admitted_owner(presented, state)?;
    }
    Ok(Caller::Client(Arc::new(principal)))
}

/// The owner of the token or the SSH key that a gateway has admitted.
fn admitted_owner(presented: &Presented, state: &State) -> Result<Option<Owner>, Rejection> {
    // An older leader could not read the principal.
    if state.cluster_version() < PEOPLE_SINCE {
        return Ok(None);
    }
    match (presented.acting_token, presented.acting_ssh_key) {
        // The caller rejects a token that has ended.
        (Some(id), _) => Ok(state.token_with_id(id).map(Token::owner)),
        (None, Some(id)) => match state.ssh_key(id) {
            Some(key) => Ok(Some(key.boxes_owner())),
            None => Err(unauthenticated("the SSH key of this connection was removed")),
        },
        (None, None) => Ok(None),
    }
}

fn unauthenticated(why: &str) -> Rejection {
    Rejection::Unauthenticated(why.to_owned())
}

fn not_a_gateway() -> Rejection {
    Rejection::PermissionDenied(format!("only the role gateway may send {ACTING_NAMESPACE_KEY}"))
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{AccessCommand, Actor, CLUSTER_VERSION, Command, TokenProof, TokenSpec};
    use test_lives::world::World;

    use super::*;

    const DEVICES: Grants =
        Grants { host_network: false, host_ports: false, nesting: None, devices: Some(()), process: false };

    /// The secret of each token is its name.
    fn world_with_tokens() -> World {
        let mut world = World::with_agent();
        world.run(Command::UpgradeCluster { version: CLUSTER_VERSION }, Actor::Leader);
        for (name, role, grants) in [
            ("gateway", Role::Gateway, DEVICES),
            ("plain-gateway", Role::Gateway, Grants::default()),
            ("admin", Role::Admin, Grants::default()),
            ("user", Role::User, DEVICES),
            ("other-user", Role::User, Grants::ALL),
        ] {
            let namespace = (role == Role::User).then(|| "team".parse().unwrap());
            let hash = TokenProof::of(name).hash();
            let spec = TokenSpec { name: name.parse().unwrap(), hash, role, namespace, grants, join: None };
            let command = Command::Access(Box::new(AccessCommand::CreateToken { spec, ttl: None }));
            world.run(command, Actor::Client("test".into()));
        }
        world
    }

    #[test]
    fn a_gateway_may_use_devices_only_if_it_and_its_caller_may() {
        let state = world_with_tokens().state;
        let may_use_devices = |gateway: &str, caller: Option<&str>, acting_grants| {
            let id_of =
                |name: &str| state.tokens().find(|token| token.spec.name.as_str() == name).unwrap().id();
            let presented = Presented {
                token: Some(TokenProof::of(gateway)),
                acting_namespace: Some("team".parse().unwrap()),
                acting_token: caller.map(id_of),
                acting_grants,
                ..Presented::default()
            };
            let Ok(Caller::Client(principal)) = authenticate(&presented, &state, false, Timestamp(0)) else {
                panic!("the gateway is rejected")
            };
            principal.may_use_devices()
        };
        let none = Some(Grants::default());
        assert!(may_use_devices("gateway", Some("user"), none));
        assert!(may_use_devices("gateway", Some("admin"), none));
        assert!(!may_use_devices("gateway", Some("other-user"), Some(DEVICES)));
        assert!(!may_use_devices("gateway", Some("other-user"), None));
        assert!(!may_use_devices("plain-gateway", Some("admin"), Some(DEVICES)));
        assert!(may_use_devices("gateway", None, Some(DEVICES)));
        assert!(!may_use_devices("gateway", None, none));
    }
}
