//! The rotation of tokens.

use super::*;

fn rotate(secret: &str, overlap: i64, ttl: Option<i64>) -> Command {
    access(AccessCommand::RotateToken { name: label("a"), hash: TokenProof::of(secret).hash(), overlap, ttl })
}

/// Whether a secret starts calls, and whether its open calls continue.
fn works(world: &World, secret: &str) -> (bool, bool) {
    let proof = TokenProof::of(secret);
    (
        world.state.authenticate(&proof, world.now).is_ok(),
        world.state.reauthenticate(&proof, world.now).is_ok(),
    )
}

#[test]
fn an_old_secret_starts_calls_during_the_overlap_and_keeps_them_afterwards() {
    let mut world = World::secured();
    let (user, id) = (world.user("a"), TokenProof::of("a").token_id());
    assert_eq!(world.denied(&user, rotate("mine", SECOND, None)), "PERMISSION_DENIED");
    assert_eq!(world.denied(&admin(START), rotate("second", -1, None)), "INVALID");
    let first = world.must(rotate("second", 60 * SECOND, None));
    assert_eq!(world.must(rotate("second", 60 * SECOND, None)), first);
    assert_eq!([works(&world, "a"), works(&world, "second")], [(true, true); 2]);

    world.now = world.now.plus(61 * SECOND);
    world.must(rotate("third", 60 * SECOND, None));
    assert_eq!([works(&world, "a"), works(&world, "second")], [(false, true), (true, true)]);
    world.call(&user, create_in("a/from-an-open-stream")).unwrap();

    world.must(rotate("fourth", 0, None));
    assert_eq!([works(&world, "a"), works(&world, "third")], [(false, false); 2]);
    assert_eq!(world.state.token_with_id(id).unwrap().spec.hash, TokenProof::of("fourth").hash());
    world.must(access(AccessCommand::RevokeToken(label("a"))));
    assert_eq!((works(&world, "fourth"), world.state.token_with_id(id)), ((false, false), None));
}

#[test]
fn ssh_keys_get_the_new_expiry_time() {
    let mut world = World::secured();
    let user = world.issue(spec("a", Role::User, Some("a")), Some(10 * SECOND));
    let (key, namespace) = (ssh::key(1), label("a"));
    let add = SshCommand::Add { namespace, key: key.clone(), boxes_of: None, certificate_expires: None };
    world.call(&user, access(AccessCommand::Ssh(add))).unwrap();
    world.must(rotate("second", SECOND, Some(100 * SECOND)));
    let logs_in =
        |seconds| world.state.authenticate_ssh_key(&key.digest, START.plus(seconds * SECOND)).is_ok();
    assert!(logs_in(99) && !logs_in(101));
    world.now = START.plus(101 * SECOND);
    assert_eq!(world.denied(&admin(START), rotate("third", SECOND, Some(SECOND))), "FAILED_PRECONDITION");
}

#[test]
fn a_signing_key_outlasts_only_rotations_with_an_overlap() {
    let mut world = World::secured();
    let gateway = world.issue(spec("a", Role::Gateway, None), None);
    for sealed in ["first", "too late"] {
        world
            .call(&gateway, access(AccessCommand::SetSigningKey { sealed: sealed.into(), replaces: None }))
            .unwrap();
    }
    for (secret, overlap, key) in [("second", SECOND, Some("first")), ("third", 0, None)] {
        world.must(rotate(secret, overlap, None));
        assert_eq!(world.state.token(&label("a")).unwrap().signing_key.as_deref(), key);
    }
}
