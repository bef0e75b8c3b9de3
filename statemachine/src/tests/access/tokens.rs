//! The life cycle of tokens, join tokens and revocations.

use uuid::Uuid;

use super::*;

fn join(id: &str, key: u8) -> Command {
    access(AccessCommand::Join { id: id.into(), key: Digest([key; 32]), is_member: false })
}

#[test]
fn a_secured_cluster_rejects_anonymous_expired_and_revoked_callers() {
    let mut world = World::secured();
    let anonymous = Request { actor: Actor::Client("token ci".into()), id: None, command: create_in("a/x") };
    assert_eq!(world.run(&anonymous).0.unwrap_err().code(), "UNAUTHENTICATED");

    let brief = world.issue(spec("brief", Role::Admin, None), Some(5 * SECOND));
    world.call(&brief, create_in("a/x")).unwrap();
    world.now = world.now.plus(6 * SECOND);
    assert_eq!(world.denied(&brief, create_in("a/y")), "UNAUTHENTICATED");

    let user = world.user("a");
    world.must(access(AccessCommand::RevokeToken(label("a"))));
    assert_eq!(world.denied(&user, create_in("a/y")), "UNAUTHENTICATED");

    world.must(access(AccessCommand::RevokeCertificates { identity: "admin/ops".into() }));
    assert_eq!(world.denied(&admin(START), create_in("a/y")), "UNAUTHENTICATED");
    world.call(&admin(world.now.plus(SECOND)), create_in("a/y")).unwrap();
}

#[test]
fn a_forged_principal_is_rejected() {
    let mut world = World::secured();
    let user = world.user("a");
    world.issue(spec("root", Role::Admin, None), None);
    let forgeries = [
        Principal { role: Role::Admin, ..user.clone() },
        Principal { namespace: Some(label("b")), ..user.clone() },
        Principal { grants: Grants::ALL, ..user.clone() },
        Principal { name: "root".into(), ..user.clone() },
        Principal {
            name: "root".into(),
            credential: Credential::Token(TokenProof::of("guess")),
            ..admin(START)
        },
    ];
    for forged in forgeries {
        assert_eq!(world.denied(&forged, create_in("b/x")), "UNAUTHENTICATED", "{forged:?}");
    }
    assert!(!Request { actor: Actor::Leader, id: None, command: create_in("a/x") }.is_forwardable());
    let restore = Command::RestoreCluster { cluster_id: Uuid::nil() };
    assert!(!Request { actor: Actor::Client("x".into()), id: None, command: restore }.is_forwardable());
}

#[test]
fn events_record_the_principal_and_whom_a_gateway_acts_for() {
    let mut world = World::secured();
    let gateway = world.issue(spec("gw", Role::Gateway, None), None);
    assert_eq!(world.denied(&gateway, create_in("a/x")), "PERMISSION_DENIED");
    let acting = Principal {
        role: Role::User,
        namespace: Some(label("a")),
        on_behalf_of: Some("box-7".into()),
        ..gateway
    };
    let request =
        Request { actor: Actor::Principal(acting.clone().into()), id: None, command: create_in("a/x") };
    assert_eq!(
        world.run(&request).1.events[0].header.actor,
        Actor::Authenticated("token gw for box-7".into())
    );
    let none = Grants::default();
    for grants in [
        Grants { host_network: true, ..none },
        Grants { host_ports: true, ..none },
        Grants { process: true, ..none },
        Grants { nesting: Some(()), ..none },
    ] {
        let with_more_grants = Principal { grants, ..acting.clone() };
        assert_eq!(world.denied(&with_more_grants, create_in("a/y")), "UNAUTHENTICATED");
    }
    assert_eq!(
        world.denied(&Principal { role: Role::Operator, ..acting }, create_in("a/y")),
        "UNAUTHENTICATED"
    );
}

#[test]
fn a_token_is_created_once_and_its_name_is_free_after_it_expires() {
    let mut world = World::secured();
    let create = |spec, ttl| access(AccessCommand::CreateToken { spec, ttl });
    let first = spec("ci", Role::Viewer, None);
    world.must(create(first.clone(), Some(SECOND)));
    let revision = world.state.revision();
    world.must(create(first.clone(), Some(SECOND)));
    assert_eq!(world.state.revision(), revision);
    let second = TokenSpec { hash: TokenProof::of("other").hash(), ..first };
    assert_eq!(world.give(create(second.clone(), None)).unwrap_err().code(), "TOKEN_EXISTS");
    world.now = world.now.plus(2 * SECOND);
    world.must(create(second, None));
    assert!(world.state.authenticate(&TokenProof::of("ci"), world.now).is_err());
    assert!(world.state.authenticate(&TokenProof::of("other"), world.now).is_ok());

    let granted = TokenSpec { grants: Grants::ALL, ..spec("x", Role::Viewer, None) };
    for bad in [
        spec("x", Role::User, None),
        spec("x", Role::Admin, Some("a")),
        spec("x", Role::JoinNode, None),
        granted,
    ] {
        assert_eq!(world.give(create(bad, None)).unwrap_err().code(), "INVALID");
    }
    assert_eq!(
        world.give(access(AccessCommand::RevokeToken(label("x")))).unwrap_err().code(),
        "TOKEN_NOT_FOUND"
    );
}

#[test]
fn securing_revokes_the_tokens_that_are_not_named() {
    let mut world = World::new();
    let (kept, other) = (world.issue(spec("kept", Role::Admin, None), None), world.user("a"));
    let join_token = AccessCommand::CreateToken { spec: spec("j", Role::JoinNode, None), ttl: Some(SECOND) };
    assert_eq!(world.denied(&kept, access(join_token)), "PERMISSION_DENIED");
    let secure =
        |keep: &[&str]| access(AccessCommand::Secure { keep: keep.iter().map(|name| label(name)).collect() });
    assert_eq!(world.denied(&kept, secure(&[])), "FAILED_PRECONDITION");
    assert_eq!(world.denied(&kept, secure(&["kept", "typo"])), "TOKEN_NOT_FOUND");
    assert_eq!(world.call(&kept, secure(&["kept"])), Ok(Outcome::TokensRevoked(vec![label("a")])));
    assert_eq!(world.denied(&other, create_in("a/x")), "UNAUTHENTICATED");
    assert_eq!(world.call(&kept, secure(&[])), Ok(Outcome::TokensRevoked(Vec::new())));
}

#[test]
fn a_join_token_works_once_and_takes_no_existing_id() {
    let mut world = World::secured();
    let token = world.issue(spec("j", Role::JoinAgent, None), Some(60 * SECOND));
    assert_eq!(world.denied(&token, create_in("a/x")), "PERMISSION_DENIED");
    assert_eq!(world.denied(&token, join("a1", 1)), "PERMISSION_DENIED");
    world.call(&token, join("a2", 1)).unwrap();
    world.call(&token, join("a2", 1)).unwrap();
    assert_eq!(world.denied(&token, join("a2", 2)), "UNAUTHENTICATED");
    assert_eq!(world.denied(&token, join("a3", 1)), "UNAUTHENTICATED");
    world.must(access(AccessCommand::RevokeCertificates { identity: "agent/a2".into() }));
    assert_eq!(world.denied(&token, join("a2", 1)), "PERMISSION_DENIED");

    let terms = Some(JoinTerms { max_uses: 1, id: Some("a1".into()) });
    let bound = world.issue(TokenSpec { join: terms, ..spec("k", Role::JoinAgent, None) }, Some(60 * SECOND));
    assert_eq!(world.denied(&bound, join("a4", 1)), "PERMISSION_DENIED");
    world.call(&bound, join("a1", 1)).unwrap();
}

#[test]
fn restored_tokens_are_disabled_until_the_restore_is_confirmed() {
    let mut world = World::secured();
    let old = world.issue(spec("old", Role::Admin, None), None);
    let command = Command::RestoreCluster { cluster_id: Uuid::max() };
    world.run(&Request { actor: Actor::Client("cluster restore".into()), id: None, command }).0.unwrap();
    assert_eq!(world.denied(&old, Command::ConfirmRestore), "UNAUTHENTICATED");
    let new = world.issue(spec("new", Role::Admin, None), None);
    world.call(&new, Command::ConfirmRestore).unwrap();
    world.call(&old, create_in("a/x")).unwrap();
}

#[test]
fn an_older_cluster_takes_no_principal_and_no_access_command() {
    let mut world = World::of_version(KEPT_SETTINGS_SINCE);
    assert_eq!(world.denied(&admin(START), create_in("a/x")), "FAILED_PRECONDITION");
    assert_eq!(
        world.give(access(AccessCommand::Secure { keep: Vec::new() })).unwrap_err().code(),
        "FAILED_PRECONDITION"
    );
}
