//! The SSH keys of people who have signed in.

use super::*;
use crate::limits::people::MAX_SSH_KEYS_PER_SUBJECT;

fn boxes_of(world: &World, number: usize) -> Option<SshKeyId> {
    world.state.authenticate_ssh_key(&key(number).digest, world.now).unwrap().boxes_of
}

#[test]
fn the_keys_of_a_person_share_boxes_and_have_a_limit() {
    let mut world = World::with_issuer();
    for (sub, number) in [("ann", 1), ("ann", 2), ("bob", 100)] {
        let person = world.engineer(sub);
        world.call(&person, add_key(number)).unwrap();
    }
    assert!(boxes_of(&world, 1).is_some());
    assert_eq!(boxes_of(&world, 1), boxes_of(&world, 2));
    assert_ne!(boxes_of(&world, 1), boxes_of(&world, 100));
    let ann = world.engineer("ann");
    for number in 3..=MAX_SSH_KEYS_PER_SUBJECT {
        world.call(&ann, add_key(number)).unwrap();
    }
    assert!(world.call(&ann, add_key(99)).unwrap_err().to_string().contains("32"));
}

#[test]
fn a_key_outlasts_its_login_and_lapses_without_sign_ins() {
    let mut world = World::with_issuer();
    let ann = world.engineer("ann");
    world.call(&ann, add_key(1)).unwrap();
    let works_after = |world: &mut World, days: i64| {
        world.now = world.now.plus(days * DAY);
        world.run_housekeeping();
        world.accepts_key(1)
    };
    assert!(works_after(&mut world, 20) && !world.accepts(&ann));
    world.engineer("ann");
    assert!(works_after(&mut world, 20));
    world.engineer("bob");
    assert!(!works_after(&mut world, 20));
    world.engineer("ann");
    assert!(world.accepts_key(1));
}

#[test]
fn a_colleague_neither_removes_nor_claims_a_key_nor_gets_its_boxes() {
    let mut world = World::with_issuer();
    let ann = world.engineer("ann");
    let bob = world.engineer("bob");
    world.call(&ann, add_key(1)).unwrap();
    let namespace = label("eng");
    let ssh = |command| access(AccessCommand::Ssh(command));
    let claim = SshCommand::Add {
        namespace: namespace.clone(),
        key: key(1),
        boxes_of: None,
        certificate_expires: None,
    };
    assert_eq!(world.denied(&bob, ssh(claim)), "SSH_KEY_EXISTS");
    world.must(set_private(true));
    let remove = SshCommand::Remove { namespace: Some(namespace.clone()), id: key(1).id() };
    assert_eq!(world.denied(&bob, ssh(remove)), "SSH_KEY_NOT_FOUND");
    for boxes_of in [Some(key(1).id()), boxes_of(&world, 1)] {
        let join = SshCommand::AddSigned {
            namespace: namespace.clone(),
            key: key(2),
            boxes_of,
            certificate_expires: None,
        };
        assert_eq!(world.denied(&bob, ssh(join)), "SSH_KEY_NOT_FOUND");
    }
}

fn add_unsigned(number: usize, boxes_of: Option<usize>) -> Command {
    let boxes_of = boxes_of.map(|other| key(other).id());
    let command =
        SshCommand::Add { namespace: label("eng"), key: key(number), boxes_of, certificate_expires: None };
    access(AccessCommand::Ssh(command))
}

/// Creates the box of a key, which belongs to the key's owner.
fn create_box(world: &mut World, number: usize) {
    let labels =
        Labels::from([(sandkeeper_vocabulary::labels::SSH_KEY.to_owned(), key(number).id().to_string())]);
    world.must(Command::CreateSandbox(Box::new(CreateSandbox { labels, ..create("eng/box") })));
    let id = world.state.sandbox_named(&name("eng/box")).unwrap().id.clone();
    let owner = Some(world.state.ssh().key(key(number).id()).unwrap().boxes_owner());
    world.must(people(PeopleCommand::Transfer { resource: Resource::Sandbox(id), owner }));
}

#[test]
fn a_key_from_an_admin_or_a_token_becomes_a_persons_with_its_boxes() {
    for by_admin in [true, false] {
        let mut world = World::with_issuer();
        world.must(set_private(true));
        let earlier = if by_admin { admin(START) } else { world.user("eng") };
        world.call(&earlier, add_key(1)).unwrap();
        create_box(&mut world, 1);
        world.call(&admin(START), add_unsigned(2, Some(1))).unwrap();
        let ann = world.engineer("ann");
        world.call(&ann, add_key(1)).unwrap();
        assert_eq!((world.sandbox_owner("eng/box"), boxes_of(&world, 1)), (Some("corp:ann"), None));
        world.must(offboard(subject("ann"), &[]));
        assert!(!world.accepts_key(1) && !world.accepts_key(2));
    }
}

#[test]
fn a_key_that_shares_boxes_does_not_take_them_along() {
    let mut world = World::with_issuer();
    world.must(set_private(true));
    let token = world.user("eng");
    world.call(&token, add_key(1)).unwrap();
    create_box(&mut world, 1);
    let second = SshCommand::AddSigned {
        namespace: label("eng"),
        key: key(2),
        boxes_of: Some(key(1).id()),
        certificate_expires: None,
    };
    world.call(&token, access(AccessCommand::Ssh(second))).unwrap();
    let bob = world.engineer("bob");
    assert_eq!(world.denied(&bob, add_key(2)), "FAILED_PRECONDITION");
}

#[test]
fn only_its_holder_takes_a_key_from_a_person_even_when_it_has_lapsed() {
    let mut world = World::with_issuer();
    let ann = world.engineer("ann");
    let token = world.user("eng");
    world.call(&ann, add_key(1)).unwrap();
    for _ in ["live", "lapsed"] {
        assert_eq!(world.denied(&admin(START), add_unsigned(1, None)), "FAILED_PRECONDITION");
        assert_eq!(world.denied(&token, add_unsigned(1, None)), "SSH_KEY_EXISTS");
        world.must(access(AccessCommand::Ssh(SshCommand::SignUp { key: key(1), quota: Quota::default() })));
        assert_eq!(world.state.ssh().key(key(1).id()).unwrap().boxes_owner().id(), "corp:ann");
        world.now = world.now.plus(40 * DAY);
    }
}
