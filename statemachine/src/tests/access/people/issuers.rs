//! The rules that an issuer may have, and what a change of them revokes.

use super::*;

#[test]
fn a_rule_must_not_admit_every_customer_of_an_issuer() {
    const GITHUB: &str = "https://token.actions.githubusercontent.com";
    const GOOGLE: &str = "https://accounts.google.com";
    let cases = [
        (GITHUB, "repository=acme/*", true),
        (GITHUB, "sub=repo:acme/api:ref:refs/heads/main", true),
        (GITHUB, "sub=repo:acme/* ref=refs/heads/main", true),
        (GITHUB, "repository_owner_id=17", true),
        (GITHUB, "sub=repo:*", false),
        (GITHUB, "sub=repo:acme*", false),
        (GITHUB, "repository=*/api", false),
        (GITHUB, "ref=refs/heads/main workflow=deploy", false),
        (GOOGLE, "hd=example.com", true),
        (GOOGLE, "email=*@example.com", true),
        (GOOGLE, "email=*@gmail.com", false),
        (GOOGLE, "email=*example.com", false),
        ("https://id.test", "groups=eng", true),
        ("https://id.test", "sub=*", false),
        ("https://id.test", "aud=cli email_verified=true", false),
        ("https://id.test", "", false),
    ];
    for (url, conditions, is_accepted) in cases {
        let issuer =
            Issuer { url: url.into(), rules: vec![rule(conditions, Role::User, Some("a"))], ..corp() };
        let refusal = World::secured().give(people(PeopleCommand::AddIssuer(issuer.into()))).err();
        assert_eq!(refusal.is_none(), is_accepted, "{url} {conditions}: {refusal:?}");
        assert!(refusal.is_none_or(|refusal| refusal.to_string().contains("would admit every")));
    }
}

#[test]
fn only_admins_manage_issuers_and_only_nodes_vouch_for_claims() {
    let mut world = World::with_issuer();
    let operator = world.issue(spec("op", Role::Operator, None), None);
    let forged = people(PeopleCommand::SignIn(Box::new(world.sign_in_request("sub=x groups=ops", "x"))));
    let commands = [
        people(PeopleCommand::UpdateIssuer(corp().into())),
        people(PeopleCommand::DeleteIssuer(label("corp"))),
        people(PeopleCommand::Unblock(subject("ann"))),
        offboard(subject("ann"), &[]),
        set_private(false),
        forged.clone(),
    ];
    for command in commands {
        assert_eq!(world.denied(&operator, command), "PERMISSION_DENIED");
    }
    assert_eq!(world.denied(&admin(START), forged), "PERMISSION_DENIED");
}

#[test]
fn an_issuer_needs_a_name_and_jwts_of_its_own() {
    let mut world = World::with_issuer();
    let add = |name: &str, audience: &str| {
        people(PeopleCommand::AddIssuer(
            Issuer { name: label(name), audience: audience.into(), ..corp() }.into(),
        ))
    };
    assert_eq!(world.denied(&admin(START), add("token", "other")), "INVALID");
    assert_eq!(world.denied(&admin(START), add("corp", "other")), "FAILED_PRECONDITION");
    assert_eq!(world.denied(&admin(START), add("twin", "cli")), "FAILED_PRECONDITION");
    world.call(&admin(START), add("twin", "other")).unwrap();
    let refusal = World::of_version(PEOPLE_SINCE - 1).give(add("corp", "cli")).unwrap_err();
    assert_eq!(refusal.code(), "FAILED_PRECONDITION");
}

#[test]
fn a_changed_rule_ends_only_its_own_logins_and_keys() {
    let mut world = World::with_issuer();
    let boss = world.sign_in("sub=boss groups=ops").unwrap();
    let ann = world.engineer("ann");
    world.call(&ann, add_key(1)).unwrap();
    let mut issuer = corp();
    issuer.rules.insert(0, rule("groups=sales", Role::Viewer, None));
    world.must(people(PeopleCommand::UpdateIssuer(issuer.clone().into())));
    assert!(world.accepts(&boss) && world.accepts(&ann) && world.accepts_key(1));

    issuer.rules[2].grants.nesting = Some(());
    world.must(people(PeopleCommand::UpdateIssuer(issuer.into())));
    assert!(world.accepts(&boss) && !world.accepts(&ann) && !world.accepts_key(1));
    world.engineer("ann");
    assert!(world.accepts_key(1));

    world.must(people(PeopleCommand::DeleteIssuer(label("corp"))));
    assert!(!world.accepts(&boss) && !world.accepts_key(1));
    world.assert_survives_a_snapshot();
}
