//! From claims to a login, its renewal and its end.

use super::*;

#[test]
fn the_first_matching_rule_applies_within_the_wanted_namespace() {
    let mut world = World::with_issuer();
    let mut issuer = corp();
    issuer.rules.push(rule("email=*@example.com groups=*-lab", Role::Viewer, Some("lab")));
    world.must(people(PeopleCommand::UpdateIssuer(issuer.into())));
    let mut rights = |text: &str, wanted: Option<&str>| {
        let secret = world.state.revision().to_string();
        let request = SignIn { namespace: wanted.map(label), ..world.sign_in_request(text, &secret) };
        let spec = world.exchange(request).map_err(|refusal| refusal.to_string())?.spec;
        Ok::<_, String>((spec.role, spec.namespace))
    };
    let both = "sub=a groups=eng,ai-lab email=a@example.com email_verified=true";
    assert_eq!(rights("sub=a groups=eng,ops", None), Ok((Role::Admin, None)));
    assert_eq!(rights(both, None), Ok((Role::User, Some(label("eng")))));
    assert_eq!(rights(both, Some("lab")), Ok((Role::Viewer, Some(label("lab")))));
    let refusals = [
        ("sub=a groups=engineers", "no rule admits corp:a"),
        ("sub=a", "lacks a verified email, groups"),
        ("sub=a groups=ai-lab email=a@example.com", "lacks a verified email"),
        ("sub=a groups=ai-lab email=a@example.com.test email_verified=true", "no rule admits"),
        ("sub=a groups=eng email=a@example.com email_verified=false", "has not verified"),
        ("groups=eng", "the claim sub"),
    ];
    for (text, expected) in refusals {
        let refusal = rights(text, None).unwrap_err();
        assert!(refusal.contains(expected) && !refusal.contains("ops"), "{text}: {refusal}");
    }
}

#[test]
fn a_renewal_keeps_the_secret_only_for_its_own_subject_and_for_a_month() {
    let mut world = World::with_issuer();
    let first = world.exchange(world.sign_in_request("sub=ann groups=eng", "first")).unwrap();
    let renew = |world: &mut World, text: &str| {
        let secret = world.state.revision().to_string();
        world
            .exchange(SignIn { renews: Some(first.spec.hash), ..world.sign_in_request(text, &secret) })
            .unwrap()
    };
    assert_ne!(renew(&mut world, "sub=bob groups=eng").spec.hash, first.spec.hash);
    assert_ne!(renew(&mut world, "sub=ann groups=ops").spec.hash, first.spec.hash);
    for hours in (10..=730).step_by(10) {
        world.now = START.plus(hours * HOUR + SECOND);
        let renewed = renew(&mut world, "sub=ann groups=eng");
        assert_eq!(renewed.spec.hash == first.spec.hash, hours < 720, "after {hours} hours");
        assert!(renewed.expires >= Some(world.now.plus(12 * HOUR)));
    }
}

#[test]
fn claims_that_were_verified_with_earlier_keys_are_refused() {
    let mut world = World::with_issuer();
    let request = world.sign_in_request("sub=ann groups=eng", "secret");
    world.must(people(PeopleCommand::UpdateIssuer(Issuer { keys: "{}".into(), ..corp() }.into())));
    assert_eq!(world.exchange(request).unwrap_err().code(), "PERMISSION_DENIED");
}

#[test]
fn ten_thousand_logins_leave_no_record() {
    let mut world = World::with_issuer();
    let size = |state: &State| state.snapshot_chunks().map(|chunk| chunk.len()).sum::<usize>();
    let before = (world.state.tokens().count(), size(&world.state));
    let mut draft = Draft::new(world.state.clone(), world.now);
    for number in 0..10_000 {
        let request =
            world.sign_in_request(&format!("sub=job{} groups=eng", number / 2), &number.to_string());
        let command = people(PeopleCommand::SignIn(Box::new(request)));
        draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut world.around).unwrap();
    }
    world.state = draft.seal(TERM).1;
    assert_eq!(world.state.login_count(), 10_000);
    world.now = world.now.plus(12 * HOUR + 2 * SECOND);
    world.run_housekeeping();
    // The revision has grown, and the timeline has noted the pause.
    assert!(size(&world.state) <= before.1 + 32, "{} bytes, before {}", size(&world.state), before.1);
    assert_eq!(world.state.tokens().count(), before.0);
    world.assert_survives_a_snapshot();
}

#[test]
fn a_use_of_a_token_is_recorded_once_an_hour() {
    let mut world = World::secured();
    world.user("a");
    let mut events_after = |nanos| {
        world.now = world.now.plus(nanos);
        let before = world.state.revision();
        world.must(people(PeopleCommand::RecordUses(vec![label("a"), label("revoked")])));
        world.state.revision() - before
    };
    assert_eq!([0, 0, HOUR, 0].map(&mut events_after), [1, 0, 1, 0]);
    assert!(world.state.token(&label("a")).unwrap().last_used >= Some(world.now));
}

#[test]
fn only_a_lasting_token_expires_soon_in_its_last_week() {
    let mut world = World::secured();
    world.issue(spec("brief", Role::Viewer, None), Some(DAY));
    world.issue(spec("lasting", Role::Viewer, None), Some(30 * DAY));
    let warns = |name, days: i64| {
        world.state.expires_soon(world.state.token(&label(name)).unwrap(), START.plus(days * DAY))
    };
    assert_eq!([22, 24, 31].map(|days| warns("lasting", days)), [false, true, false]);
    assert!(!warns("brief", 0));
}
