//! Scheduled backups, agents that depart, and long-lived join tokens.

use uuid::Uuid;

use super::*;
use crate::tests::golden::hex;

const YEAR: i64 = 365 * 24 * 3600 * SECOND;

fn backup(change: BackupChange) -> Command {
    Command::Backup(Box::new(change))
}

fn schedule(store: &str) -> BackupChange {
    BackupChange::Scheduled(Some(BackupSettings::new(store.to_owned(), 60 * SECOND, 2)))
}

fn stored(seconds: i64) -> BackupChange {
    BackupChange::Stored(StoredBackup::new(Timestamp(seconds * SECOND), Some("n1".to_owned())))
}

fn fleet_token(max_uses: u32) -> TokenSpec {
    TokenSpec { join: Some(JoinTerms { max_uses, id: None }), ..spec("fleet", Role::JoinAgent, None) }
}

impl World {
    fn depart(&mut self, step: Departure) -> Result<Outcome, Rejection> {
        let command = Command::Depart { agent: agent_id("a1"), step };
        let request = Request { actor: Actor::Agent(agent_id("a1")), id: None, command };
        assert!(request.is_forwardable());
        self.run(&request).0
    }

    fn assert_snapshot_is_whole(&self) {
        let chunks = self.state.snapshot_chunks().map(Ok::<_, std::io::Error>);
        assert_eq!(State::from_snapshot_chunks(chunks).unwrap().state_digest(), self.state.state_digest());
    }
}

fn shut_down(start: u64, leaves: bool) -> Departure {
    Departure::ShutDown { incarnation: incarnation(1, start), leaves }
}

#[test]
fn only_an_admin_schedules_backups_and_only_the_leader_records_them() {
    let mut world = World::secured();
    let operator = world.issue(spec("ops", Role::Operator, None), None);
    assert_eq!(world.denied(&operator, backup(schedule("s3://mine"))), "PERMISSION_DENIED");
    assert_eq!(world.denied(&admin(START), backup(stored(1))), "PERMISSION_DENIED");
    let never = BackupChange::Scheduled(Some(BackupSettings::new("s3://a".to_owned(), 0, 1)));
    assert_eq!(world.denied(&admin(START), backup(never)), "INVALID");
    world.call(&admin(START), backup(schedule("s3://a"))).unwrap();
    world.must(backup(stored(5)));
    world.must(backup(BackupChange::Failed("full".to_owned())));
    let revision = world.state.revision();
    world.must(backup(BackupChange::Failed("full".to_owned())));
    assert_eq!(world.state.revision(), revision);
    world.must(backup(stored(3)));
    let backups = world.state.backups();
    assert_eq!((backups.last.unwrap().time, backups.failure), (Timestamp(5 * SECOND), None));
    world.assert_snapshot_is_whole();
    world.must(backup(schedule("s3://b")));
    assert_eq!(world.state.backups().last, None);
}

#[test]
fn a_restored_cluster_resumes_its_backups_at_the_confirmation() {
    let mut world = World::new();
    world.must(backup(schedule("s3://a")));
    world.must(backup(stored(5)));
    world.must(Command::RestoreCluster { cluster_id: Uuid::max() });
    assert_eq!((world.state.active_backup_settings(), world.state.backups().last), (None, None));
    world.must(Command::ConfirmRestore);
    assert_eq!(world.state.active_backup_settings().unwrap().store, "s3://a");
}

#[test]
fn a_shutdown_releases_the_agents_sandboxes() {
    let mut world = World::secured();
    world.must(create_in("a/running"));
    world.must(create_in("a/ending"));
    world.must(terminate(by_name("a/ending")));
    for stale in [shut_down(0, false), Departure::ShutDown { incarnation: incarnation(2, 9), leaves: false }]
    {
        assert_eq!(world.depart(stale).unwrap_err().code(), "FAILED_PRECONDITION");
    }
    world.depart(shut_down(2, false)).unwrap();
    assert_eq!(world.state.agent(&agent_id("a1")).unwrap().status, AgentStatus::Lost);
    assert_eq!(world.state.sandbox_named(&name("a/running")).unwrap().status.phase, Phase::Failed);
    world.must(terminate(by_name("a/running")));
    assert_eq!(world.state.sandbox_count(), 0);
    world.depart(shut_down(2, true)).unwrap();
    assert_eq!((world.state.agent_count(), world.state.revocations().len()), (0, 0));
}

#[test]
fn an_agent_leaves_only_once_it_is_empty() {
    let mut world = World::secured();
    world.must(create_in("a/web"));
    world.depart(Departure::Drain { terminate_after: None }).unwrap();
    assert!(world.state.drain(&agent_id("a1")).is_some());
    assert_eq!(world.depart(Departure::Leave).unwrap_err().code(), "FAILED_PRECONDITION");
    world.depart(shut_down(1, false)).unwrap();
    world.depart(Departure::Leave).unwrap();
    assert!(world.state.agent_count() == 0 && world.state.is_revoked("agent/a1", START));
    world.assert_snapshot_is_whole();

    let command = Command::Depart { agent: agent_id("a1"), step: Departure::Leave };
    assert_eq!(world.denied(&admin(START), command.clone()), "PERMISSION_DENIED");
    assert!(!Request { actor: Actor::Agent(agent_id("a2")), id: None, command }.is_forwardable());
}

#[test]
fn a_join_token_for_agents_lasts_a_year_in_bounded_space() {
    let mut world = World::secured();
    let for_nodes = AccessCommand::CreateToken { spec: spec("node", Role::JoinNode, None), ttl: Some(YEAR) };
    assert_eq!(world.denied(&admin(START), access(for_nodes)), "INVALID");
    let uses = limits::MAX_JOIN_USES + 2;
    let holder = world.issue(fleet_token(uses), Some(YEAR));
    world.now = world.now.plus(YEAR / 2);
    let join = |number: u32| {
        access(AccessCommand::Join {
            id: format!("w{number}").into(),
            key: Digest([0; 32]),
            is_member: false,
        })
    };
    for number in 0..uses {
        world.call(&holder, join(number)).unwrap();
    }
    assert_eq!(world.denied(&holder, join(uses)), "UNAUTHENTICATED");
    let token = world.state.token(&label("fleet")).unwrap();
    assert_eq!((token.uses(), token.joined.len()), (uses, limits::MAX_JOIN_USES as usize));
    world.assert_snapshot_is_whole();
}

#[test]
fn they_need_version_18_and_keep_their_bytes() {
    let long = access(AccessCommand::CreateToken { spec: fleet_token(1), ttl: Some(YEAR) });
    let leave = Command::Depart { agent: agent_id("a1"), step: Departure::Leave };
    for command in [long, leave, backup(stored(1))] {
        assert_eq!(Request { actor: Actor::Leader, id: None, command }.min_cluster_version(), 18);
    }
    let changes =
        [schedule("s"), BackupChange::Root("f".into()), stored(0), BackupChange::Failed("x".into())];
    let mut bytes = Vec::new();
    for change in &changes {
        encoding::encode_into(&EventKind::Backup(Box::new(change.clone())), &mut bytes);
    }
    encoding::encode_into(&changes.iter().fold(Backups::default(), Backups::after), &mut bytes);
    assert_eq!(
        hex(&bytes),
        "2e00010173fd00b08ef01b000000022e0101662e020001026e312e030178010173fd00b08ef01b00000002010166010001026e31010178"
    );
}

fn protect(change: ProtectionChange) -> Command {
    access(AccessCommand::Protect(change))
}

fn escrow(key_id: &str, roots: &[&str]) -> ProtectionChange {
    let key = |root: &&str| EscrowedKey::new(key_id.to_owned(), (*root).to_owned(), "sealed".to_owned());
    ProtectionChange::Escrowed {
        own_root: roots[0].to_uppercase(),
        roots: roots.iter().map(|root| (*root).to_owned()).collect(),
        current_key: key_id.to_owned(),
        keys: roots.iter().map(key).collect(),
    }
}

#[test]
fn escrowed_keys_last_as_long_as_their_root_and_are_bounded() {
    let mut world = World::secured();
    world.must(protect(escrow("k1", &["a"])));
    world.must(protect(escrow("k2", &["b", "a"])));
    let revision = world.state.revision();
    world.must(protect(escrow("k2", &["b", "a"])));
    assert_eq!(world.state.revision(), revision);
    let protection = world.state.protection();
    assert!(protection.has_key("k1", "a") && protection.has_key("k2", "b"));
    assert_eq!(protection.saved_root.as_deref(), Some("A"));

    for number in 0..=MAX_ESCROWED_KEYS {
        world.must(protect(escrow(&number.to_string(), &["b"])));
    }
    let protection = world.state.protection();
    assert_eq!(protection.escrowed_keys.len(), MAX_ESCROWED_KEYS);
    assert!(!protection.has_key("k1", "a") && protection.has_key(&MAX_ESCROWED_KEYS.to_string(), "b"));
    world.assert_snapshot_is_whole();
}

#[test]
fn only_an_admin_changes_the_protection() {
    let mut world = World::secured();
    let operator = world.issue(spec("ops", Role::Operator, None), None);
    assert_eq!(world.denied(&operator, protect(ProtectionChange::Hardened(true))), "PERMISSION_DENIED");
    world.call(&admin(START), protect(ProtectionChange::Hardened(true))).unwrap();
    assert!(world.state.is_hardened());
}

#[test]
fn the_state_knows_its_latest_revocation() {
    let mut world = World::secured();
    world.issue(spec("ops", Role::Operator, None), None);
    assert!(world.state.last_revocation() < world.state.revision());
    for command in [
        AccessCommand::RevokeToken(label("ops")),
        AccessCommand::RevokeCertificates { identity: "agent/x".into() },
        AccessCommand::Protect(ProtectionChange::Hardened(true)),
    ] {
        world.must(access(command));
        assert_eq!(world.state.last_revocation(), world.state.revision());
    }
    world.assert_snapshot_is_whole();
}

#[test]
fn the_protection_needs_version_19_and_keeps_its_bytes() {
    let changes =
        [ProtectionChange::Hardened(true), escrow("k", &["a"]), ProtectionChange::KeysSaved("B".into())];
    let mut bytes = Vec::new();
    for change in &changes {
        let request = Request { actor: Actor::Leader, id: None, command: protect(change.clone()) };
        assert_eq!(request.min_cluster_version(), 19);
        encoding::encode_into(&AccessEvent::ProtectionChanged(change.clone()), &mut bytes);
    }
    encoding::encode_into(&changes.iter().fold(Protection::default(), Protection::after), &mut bytes);
    assert_eq!(
        hex(&bytes),
        "0c00010c020141010161016b01016b0161067365616c65640c010142010101014201016b01016b0161067365616c6564"
    );
}

#[test]
fn only_a_long_lived_token_counts_as_expiring_and_only_in_its_last_week() {
    const DAY: i64 = YEAR / 365;
    let mut world = World::secured();
    world.issue(spec("job", Role::Operator, None), Some(DAY));
    world.issue(spec("ops", Role::Operator, None), Some(30 * DAY));
    let expiring = |days: i64| world.state.expiring_tokens(world.now.plus(days * DAY)).count();
    assert_eq!([0, 22, 24, 31].map(expiring), [0, 0, 1, 0]);
}
