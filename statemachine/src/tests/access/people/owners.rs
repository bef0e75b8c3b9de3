//! Owners, transfers and private namespaces.

use super::*;

fn transfer(world: &World, text: &str, owner: Option<Owner>) -> Command {
    let id = world.state.sandbox_named(&name(text)).unwrap().id.clone();
    people(PeopleCommand::Transfer { resource: Resource::Sandbox(id), owner })
}

#[test]
fn an_owner_outlasts_logins_and_rotations_and_never_collides() {
    let mut world = World::with_issuer();
    let person = world.engineer("eng");
    let token = world.user("eng");
    world.call(&person, create_in("eng/a")).unwrap();
    world.call(&token, create_in("eng/b")).unwrap();
    world.call(&admin(START), create_in("eng/c")).unwrap();
    world.must(create_in("eng/d"));
    let owners = ["eng/a", "eng/b", "eng/c", "eng/d"].map(|text| world.sandbox_owner(text));
    assert_eq!(owners, [Some("corp:eng"), Some("token:eng"), Some("certificate:admin/ops"), None]);

    world.must(set_private(true));
    let hash = TokenProof::of("new").hash();
    let rotate = access(AccessCommand::RotateToken { name: label("eng"), hash, overlap: 0, ttl: None });
    let Ok(Outcome::Token(rotated)) = world.call(&admin(START), rotate) else { panic!("no token") };
    let token = rotated.principal(TokenProof::of("new"));
    let person = world.sign_in("sub=eng groups=eng email=new@example.com email_verified=true").unwrap();
    assert_eq!(world.denied(&token, terminate(by_name("eng/a"))), "SANDBOX_NOT_FOUND");
    assert_eq!(world.denied(&person, terminate(by_name("eng/b"))), "SANDBOX_NOT_FOUND");
    world.assert_survives_a_snapshot();
    for (caller, text) in [(&person, "eng/a"), (&token, "eng/b"), (&person, "eng/d")] {
        world.call(caller, terminate(by_name(text))).unwrap();
    }
}

#[test]
fn colleagues_reach_each_other_until_the_namespace_is_private() {
    let mut world = World::with_issuer();
    let ann = world.engineer("ann");
    let bob = world.engineer("bob");
    let operator = world.issue(spec("op", Role::Operator, None), None);
    for text in ["eng/a", "eng/b", "eng/c", "eng/d"] {
        world.call(&ann, create_in(text)).unwrap();
    }
    world.call(&bob, terminate(by_name("eng/a"))).unwrap();
    world.must(set_private(true));
    assert_eq!(world.denied(&bob, terminate(by_name("eng/b"))), "SANDBOX_NOT_FOUND");
    world.call(&operator, terminate(by_name("eng/b"))).unwrap();

    let to_bob = transfer(&world, "eng/c", Some(subject("bob")));
    assert_eq!(world.denied(&ann, to_bob.clone()), "PERMISSION_DENIED");
    world.call(&admin(START), to_bob).unwrap();
    assert_eq!(world.denied(&ann, terminate(by_name("eng/c"))), "SANDBOX_NOT_FOUND");
    world.call(&bob, terminate(by_name("eng/c"))).unwrap();
    world.must(transfer(&world, "eng/d", None));
    world.call(&bob, terminate(by_name("eng/d"))).unwrap();
}

#[test]
fn usage_follows_a_transfer() {
    let mut world = World::with_issuer();
    let ann = world.engineer("ann");
    let mut sized = create("eng/a");
    sized.spec.template_mut().resources.memory_bytes = 1;
    world.call(&ann, Command::CreateSandbox(Box::new(sized))).unwrap();
    world.now = world.now.plus(HOUR);
    world.must(transfer(&world, "eng/a", Some(subject("bob"))));
    let end = world.now.plus(2 * HOUR);
    let seconds = [None, Some("ann"), Some("bob")].map(|sub| {
        let account = Account { namespace: label("eng"), owner: sub.map(subject) };
        let used = world.state.consumption_of(&account, START.plus(-DAY), end).memory_bytes;
        (used as f64 / SECOND as f64).round() as u64
    });
    assert_eq!(seconds, [3 * 3_600, 3_600, 2 * 3_600]);
    world.assert_survives_a_snapshot();
}

#[test]
fn an_earlier_cluster_version_records_no_owner() {
    let mut world = World::of_version(PEOPLE_SINCE - 1);
    world.must(Command::RegisterAgent(Box::new(agent("a1", 100))));
    let request =
        Request { actor: Actor::Principal(admin(START).into()), id: None, command: create_in("eng/a") };
    let (outcome, entry) = world.run(&request);
    outcome.unwrap();
    assert!(entry.events.iter().all(|event| event.min_cluster_version() < PEOPLE_SINCE));
    assert_eq!(world.sandbox_owner("eng/a"), None);
}
