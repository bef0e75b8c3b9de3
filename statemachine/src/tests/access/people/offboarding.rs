//! What an offboarding revokes, and what stays.

use super::*;

fn create_token(world: &mut World, creator: &Principal, spec: TokenSpec) -> Principal {
    let proof = TokenProof::of(spec.name.as_str());
    let created = world.call(creator, access(AccessCommand::CreateToken { spec, ttl: None }));
    let Ok(Outcome::Token(token)) = created else { panic!("{created:?}") };
    token.principal(proof)
}

#[test]
fn it_revokes_all_that_a_person_may_know_and_deletes_nothing() {
    let mut world = World::with_issuer();
    let boss = world.sign_in("sub=boss groups=ops").unwrap();
    let colleague = world.engineer("ann");
    let child = create_token(&mut world, &boss, spec("child", Role::Admin, None));
    let grandchild = create_token(&mut world, &child, spec("grandchild", Role::User, Some("eng")));
    let kept = create_token(&mut world, &boss, spec("kept", Role::User, Some("eng")));
    let unrelated = world.user("eng");
    // Its children must not escape when the link between them is gone.
    world.must(access(AccessCommand::RevokeToken(label("child"))));
    world.user("other");
    let hash = TokenProof::of("rotated").hash();
    let rotate = AccessCommand::RotateToken { name: label("other"), hash, overlap: 0, ttl: None };
    world.call(&boss, access(rotate)).unwrap();
    for (number, caller) in [&boss, &grandchild, &colleague, &unrelated].into_iter().enumerate() {
        world.call(caller, add_key(number)).unwrap();
    }
    world.call(&boss, create_in("eng/a")).unwrap();

    assert_eq!(world.denied(&boss, offboard(subject("boss"), &[])), "FAILED_PRECONDITION");
    world.call(&admin(START), offboard(subject("boss"), &["kept"])).unwrap();
    let tokens = [&boss, &grandchild, &kept, &colleague, &unrelated].map(|one| world.accepts(one));
    assert_eq!(tokens, [false, false, true, true, true]);
    assert!(world.state.token(&label("other")).is_none());
    assert_eq!([0, 1, 2, 3].map(|number| world.accepts_key(number)), [false, false, true, true]);
    assert_eq!(world.sandbox_owner("eng/a"), Some("corp:boss"));
    world.assert_survives_a_snapshot();
}

#[test]
fn a_subject_stays_blocked_until_an_admin_lifts_that() {
    let mut world = World::with_issuer();
    world.must(offboard(subject("ann"), &[]));
    let revision = world.state.revision();
    world.must(offboard(subject("ann"), &[]));
    assert_eq!(world.state.revision(), revision);
    world.must(people(PeopleCommand::DeleteIssuer(label("corp"))));
    world.must(people(PeopleCommand::AddIssuer(corp().into())));
    let refusal =
        world.sign_in("sub=ann groups=eng email=other@example.com email_verified=true").unwrap_err();
    assert!(refusal.to_string().contains("was offboarded"), "{refusal}");
    world.must(people(PeopleCommand::Unblock(subject("ann"))));
    world.engineer("ann");
}
