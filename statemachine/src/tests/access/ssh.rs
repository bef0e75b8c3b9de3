//! SSH keys, signups and the host key.

use uuid::Uuid;

use super::*;
use crate::limits::{MAX_SSH_COMMENT_BYTES, MAX_SSH_KEYS_PER_NAMESPACE, MAX_SSH_SIGNUPS};

const QUOTA: Quota =
    Quota { sandboxes: Some(2), cpu_millis: None, memory_bytes: None, devices: None, storage_bytes: None };

pub(super) fn key(number: usize) -> SshPublicKey {
    let mut digest = [0; 32];
    digest[..8].copy_from_slice(&(number as u64).to_be_bytes());
    SshPublicKey { digest: Digest(digest), algorithm: "ssh-ed25519".into(), comment: "ada@laptop".into() }
}

/// A different key with the id of `key(number)`.
fn twin(number: usize) -> SshPublicKey {
    let mut twin = key(number);
    twin.digest.0[31] = 1;
    twin
}

fn ssh(command: SshCommand) -> Command {
    access(AccessCommand::Ssh(command))
}

fn add(namespace: &str, key: SshPublicKey) -> Command {
    ssh(SshCommand::Add { namespace: label(namespace), key, boxes_of: None, certificate_expires: None })
}

fn add_signed(namespace: &str, key: SshPublicKey) -> Command {
    ssh(SshCommand::AddSigned { namespace: label(namespace), key, boxes_of: None, certificate_expires: None })
}

fn remove(namespace: Option<&str>, number: usize) -> Command {
    ssh(SshCommand::Remove { namespace: namespace.map(label), id: key(number).id() })
}

fn sign_up(key: SshPublicKey) -> Command {
    ssh(SshCommand::SignUp { key, quota: QUOTA })
}

fn host_key(text: &str, replaces: Option<&str>) -> Command {
    let sealed = |text: &str| SshHostKey::Sealed(text.to_owned());
    ssh(SshCommand::SetHostKey { key: sealed(text), replaces: replaces.map(sealed) })
}

/// One command of each kind. They succeed in this order, and leave one record of each kind.
pub(in crate::tests) fn one_of_each() -> [Command; 5] {
    [add("a", key(1)), add("a", key(2)), remove(Some("a"), 2), sign_up(key(3)), host_key("sealed", None)]
}

impl World {
    fn resolve(&self, key: &SshPublicKey) -> Result<&SshKey, &'static str> {
        self.state.authenticate_ssh_key(&key.digest, self.now).map_err(|rejection| rejection.code())
    }

    /// The number of events that a command makes.
    fn events_of(&mut self, principal: &Principal, command: Command) -> u64 {
        let before = self.state.revision();
        self.call(principal, command).unwrap();
        self.state.revision() - before
    }
}

#[test]
fn records_survive_a_snapshot_and_need_version_10() {
    // From version 19 on, the key of an admin also records the grant `devices`.
    let mut world = World::of_version(DEVICES_SINCE - 1);
    let mut old = World::of_version(JOBS_SINCE);
    for command in one_of_each() {
        assert_eq!(old.give(command.clone()).unwrap_err().code(), "FAILED_PRECONDITION");
        let (outcome, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
        outcome.unwrap();
        assert_eq!(entry.events.last().unwrap().min_cluster_version(), BOXES_SINCE);
    }
    for _ in 0..2 {
        let loaded = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>));
        assert!(loaded.unwrap() == world.state);
        world.must(access(AccessCommand::Secure { keep: Vec::new() }));
    }
}

#[test]
fn a_key_belongs_to_one_namespace_and_is_compared_whole() {
    let mut world = World::secured();
    let (owner, other) = (world.user("hidden"), world.user("b"));
    assert_eq!(world.events_of(&owner, add("hidden", key(1))), 1);
    assert_eq!(world.events_of(&owner, add("hidden", key(1))), 0);
    assert_eq!(world.resolve(&key(1)).unwrap().grants, Grants::default());
    assert_eq!(world.resolve(&twin(1)), Err("SSH_KEY_NOT_FOUND"));
    assert_eq!(world.denied(&owner, add("hidden", twin(1))), "FAILED_PRECONDITION");

    let rejection = world.call(&other, add("b", key(1))).unwrap_err();
    assert!(rejection.code() == "SSH_KEY_EXISTS" && !rejection.to_string().contains("hidden"));
    assert_eq!(world.denied(&other, remove(Some("b"), 1)), "SSH_KEY_NOT_FOUND");
    for command in [
        add("hidden", key(2)),
        remove(Some("hidden"), 1),
        remove(None, 1),
        sign_up(key(2)),
        host_key("x", None),
    ] {
        assert_eq!(world.denied(&other, command), "PERMISSION_DENIED");
    }
    world.call(&owner, remove(Some("hidden"), 1)).unwrap();
    world.call(&other, add("b", key(1))).unwrap();
    assert_eq!(world.state.ssh_keys(Some(&label("hidden")), None, world.now).count(), 0);
}

#[test]
fn an_unverified_key_yields_to_its_owner() {
    let mut world = World::secured();
    let (owner, other) = (world.user("a"), world.user("b"));
    let operator = world.issue(spec("op", Role::Operator, None), None);
    let gateway = world.issue(spec("gw", Role::Gateway, None), None);
    let claims =
        [(&owner, add_signed("a", key(0))), (&operator, add("a", key(1))), (&gateway, sign_up(key(2)))];
    for (number, (principal, claim)) in claims.into_iter().enumerate() {
        world.call(&other, add("b", key(number))).unwrap();
        assert!(world.resolve(&key(number)).unwrap().is_unverified());
        world.call(principal, claim).unwrap();
        let now = world.resolve(&key(number)).unwrap();
        assert!(!now.is_unverified() && now.namespace != label("b"), "{now:?}");
        for command in [add("b", key(number)), add_signed("b", key(number))] {
            assert_eq!(world.denied(&other, command), "SSH_KEY_EXISTS");
        }
    }
    // A signature verifies a key in place, and a later add without one changes nothing.
    for (command, events) in [(add("a", key(3)), 1), (add_signed("a", key(3)), 1), (add("a", key(3)), 0)] {
        assert_eq!(world.events_of(&owner, command), events);
    }
    assert!(!world.resolve(&key(3)).unwrap().is_unverified());
    let loaded = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>));
    assert!(loaded.unwrap() == world.state);
}

#[test]
fn a_key_from_version_10_keeps_working_and_yields_only_to_a_signature() {
    let mut world = World::of_version(BOXES_SINCE);
    let (owner, other) = (world.user("a"), world.user("b"));
    world.call(&other, add("b", key(1))).unwrap();
    assert_eq!(world.denied(&owner, add_signed("a", key(1))), "FAILED_PRECONDITION");
    world.must(Command::UpgradeCluster { version: DERIVED_ACCESS_SINCE });
    assert_eq!(world.events_of(&other, add("b", key(1))), 0);
    assert!(!world.resolve(&key(1)).unwrap().is_unverified());
    assert_eq!(world.give(add("a", key(1))).unwrap_err().code(), "SSH_KEY_EXISTS");
    world.call(&owner, add_signed("a", key(1))).unwrap();
    assert_eq!(world.resolve(&key(1)).unwrap().namespace, label("a"));
}

#[test]
fn a_key_is_removed_with_its_credential_unless_an_admin_added_it() {
    let mut world = World::secured();
    let root = world.issue(spec("root", Role::Admin, None), Some(5 * SECOND));
    let brief = world.issue(spec("brief", Role::User, Some("a")), Some(5 * SECOND));
    let user = world.user("a");
    let credential = Credential::Certificate { identity: "user/a/ada".into(), enrolled: START };
    let certified = Principal { credential, ..user.clone() };
    for (number, principal) in [&root, &brief, &brief, &user, &certified].into_iter().enumerate() {
        world.call(principal, add("a", key(number))).unwrap();
    }
    let certificate_expires = Some(world.now.plus(5 * SECOND));
    world
        .call(
            &certified,
            ssh(SshCommand::Add { namespace: label("a"), key: key(5), boxes_of: None, certificate_expires }),
        )
        .unwrap();
    assert_eq!(world.events_of(&user, add("a", key(0))), 0);
    assert_eq!(world.events_of(&user, add("a", key(2))), 1);
    let working =
        |world: &World| (0..6).filter(|number| world.resolve(&key(*number)).is_ok()).collect::<Vec<_>>();
    assert_eq!(working(&world), [0, 1, 2, 3, 4, 5]);

    world.now = world.now.plus(6 * SECOND);
    assert_eq!(working(&world), [0, 2, 3, 4]);
    assert_eq!(world.state.ssh_keys(None, None, world.now).count(), 4);
    let command = access(AccessCommand::RevokeToken(label("a")));
    let entry = world.run(&Request { actor: Actor::Leader, id: None, command }).1;
    assert_eq!(entry.events[0].header.reason, "token a, SSH keys removed: 2");
    world.must(access(AccessCommand::RevokeToken(label("root"))));
    world.must(access(AccessCommand::RevokeCertificates { identity: "user/a/ada".into() }));
    assert_eq!(working(&world), [0]);
    assert_eq!(world.resolve(&key(0)).unwrap().grants, Grants { devices: Some(()), ..Grants::ALL });
    // An expired key is free for another namespace.
    world.must(add("b", key(1)));
}

#[test]
fn a_signup_gets_a_namespace_that_only_the_same_key_can_return_to() {
    let mut world = World::secured();
    let gateway = world.issue(spec("gw", Role::Gateway, None), None);
    let namespace = label("ssh-0000000000000001");
    assert_eq!(world.events_of(&gateway, sign_up(key(1))), 2);
    assert_eq!(world.events_of(&gateway, sign_up(key(1))), 0);
    let signed_up = world.resolve(&key(1)).unwrap();
    assert_eq!((&signed_up.namespace, signed_up.grants), (&namespace, Grants::default()));
    assert_eq!(world.state.quota(&namespace), Some(QUOTA));

    world.must(create_in("ssh-0000000000000001/box"));
    let change = QuotaChange { sandboxes: Some(Some(9)), ..QuotaChange::default() };
    world.must(access(AccessCommand::SetQuota { namespace: namespace.clone(), change }));
    world.must(remove(None, 1));
    assert_eq!(world.denied(&gateway, sign_up(twin(1))), "FAILED_PRECONDITION");
    world.call(&gateway, sign_up(key(1))).unwrap();
    assert_eq!(world.resolve(&key(1)).unwrap().namespace, namespace);
    assert_eq!(world.state.quota(&namespace).unwrap().sandboxes, Some(9));

    world.must(create_in("ssh-0000000000000002/other"));
    world.must(add("ssh-0000000000000003", key(9)));
    world.user("ssh-0000000000000004");
    world.must(access(AccessCommand::SetQuota { namespace: label("ssh-0000000000000005"), change }));
    for number in 2..=5 {
        assert_eq!(world.denied(&gateway, sign_up(key(number))), "FAILED_PRECONDITION");
    }
    assert_eq!(world.events_of(&gateway, sign_up(key(9))), 0);
}

#[test]
fn securing_removes_the_keys_and_a_restore_disables_them() {
    let mut world = World::new();
    for command in one_of_each() {
        world.must(command);
    }
    assert!(world.resolve(&key(3)).unwrap().grants.process);
    world.must(host_key("second", None));
    world.must(host_key("third", Some("second")));
    assert_eq!(world.state.ssh_host_key(), Some(&SshHostKey::Sealed("sealed".into())));

    world.must(access(AccessCommand::Secure { keep: Vec::new() }));
    assert_eq!((world.state.ssh_keys(None, None, world.now).count(), world.state.ssh_host_key()), (0, None));
    world.must(sign_up(key(3)));
    assert!(!world.resolve(&key(3)).unwrap().grants.process);

    world.must(Command::RestoreCluster { cluster_id: Uuid::max() });
    world.must(sign_up(key(3)));
    assert_eq!(world.resolve(&key(3)), Err("FAILED_PRECONDITION"));
    world.must(Command::ConfirmRestore);
    assert!(world.resolve(&key(3)).is_ok());
}

#[test]
fn comments_keys_and_signups_are_bounded() {
    let mut draft = Draft::new(World::new().state, START);
    let mut give = |command| {
        let decided =
            draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut Around::default());
        decided.map(drop).map_err(|rejection| rejection.code())
    };
    let commented = |bytes| SshPublicKey { comment: "x".repeat(bytes).into(), ..key(0) };
    assert_eq!(give(add("a", commented(MAX_SSH_COMMENT_BYTES + 1))), Err("INVALID"));
    give(add("a", commented(MAX_SSH_COMMENT_BYTES))).unwrap();
    let first = MAX_SSH_KEYS_PER_NAMESPACE;
    (1..first).for_each(|number| give(add("a", key(number))).unwrap());
    assert_eq!(give(add("a", key(first))), Err("FAILED_PRECONDITION"));

    let extra = first + MAX_SSH_SIGNUPS;
    (first..extra).for_each(|number| give(sign_up(key(number))).unwrap());
    assert_eq!(give(sign_up(key(extra))), Err("FAILED_PRECONDITION"));
    give(add("b", key(extra + 1))).unwrap();
    give(remove(None, first)).unwrap();
    give(sign_up(key(extra))).unwrap();
    assert_eq!(draft.state().quotas().len(), MAX_SSH_SIGNUPS);
}

fn add_for(number: usize, other: usize) -> Command {
    let boxes_of = Some(key(other).id());
    ssh(SshCommand::AddSigned {
        namespace: label("default"),
        key: key(number),
        boxes_of,
        certificate_expires: None,
    })
}

fn box_of(number: usize) -> CreateSandbox {
    let mut create = create(&format!("box-{number}"));
    create.spec.request_id = format!("box-{number}").parse().unwrap();
    create.labels = [(sandkeeper_vocabulary::labels::SSH_KEY, key(number).id().to_string())].into();
    CreateSandbox { wait: Some(60 * SECOND), ..create }
}

#[test]
fn further_keys_get_the_boxes_of_the_first_also_after_its_removal() {
    let mut world = World::new();
    world.must(add("default", key(1)));
    world.must(add("other", key(9)));
    world.must(Command::CreateSandbox(box_of(1).into()));
    world.must(Command::CreateSandbox(box_of(5).into()));
    world.must(add_for(2, 1));
    world.must(remove(None, 1));
    world.must(add_for(3, 2));
    world.must(add("default", key(4)));
    world.must(add_for(4, 1));
    for number in [2, 3, 4] {
        world.must(add("default", key(number)));
        assert_eq!(world.resolve(&key(number)).unwrap().boxes_of, Some(key(1).id()));
    }
    let loaded = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>));
    assert!(loaded.unwrap() == world.state);

    assert_eq!(world.give(add_for(6, 9)).unwrap_err().code(), "SSH_KEY_NOT_FOUND");
    assert!(world.give(add_for(5, 1)).unwrap_err().to_string().contains("boxes of its own"));
    world.must(add_for(2, 2));
    assert_eq!(world.resolve(&key(2)).unwrap().boxes_of, None);
}

#[test]
fn an_unverified_key_gets_no_boxes_of_another() {
    let mut world = World::secured();
    let user = world.user("default");
    world.call(&user, add_signed("default", key(1))).unwrap();
    let boxes_of = Some(key(1).id());
    let unsigned =
        SshCommand::Add { namespace: label("default"), key: key(2), boxes_of, certificate_expires: None };
    assert_eq!(world.denied(&user, ssh(unsigned)), "FAILED_PRECONDITION");
    world.call(&user, add_for(2, 1)).unwrap();
}

#[test]
fn only_an_admin_gives_boxes_to_a_key_that_outlasts_tokens() {
    let mut world = World::secured();
    let user = world.user("default");
    for number in [1, 2] {
        world.must(add("default", key(number)));
    }
    assert_eq!(world.denied(&user, add_for(2, 1)), "FAILED_PRECONDITION");
    world.must(add_for(2, 1));
    assert_eq!(world.events_of(&user, add_for(2, 1)), 0);
    world.call(&user, add_for(2, 2)).unwrap();
    assert_eq!(world.resolve(&key(2)).unwrap().boxes_of, None);
}

#[test]
fn new_labels_keep_the_owner_of_a_box() {
    let mut world = World::new();
    world.must(Command::CreateSandbox(box_of(1).into()));
    for labels in [Labels::new(), [("team", "a")].into()] {
        let count = labels.len();
        let update = SandboxUpdate { labels: Some(labels), ..SandboxUpdate::default() };
        world.must(Command::UpdateSandbox { target: by_name("box-1"), update });
        let labels = &world.state.sandbox_named(&name("box-1")).unwrap().status.labels;
        assert_eq!(
            (labels.len(), labels.get(sandkeeper_vocabulary::labels::SSH_KEY)),
            (count + 1, Some("0000000000000001"))
        );
    }
}
