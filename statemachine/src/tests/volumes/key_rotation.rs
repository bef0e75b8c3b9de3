//! The rotation of the interception authority and of the secrets key, with virtual machines that outlast both.

use std::sync::Arc;

use super::memory_snapshots::{define, from_template, template_spec};
use super::*;
use crate::limits::MAX_EARLIER_AUTHORITIES;

fn access(command: AccessCommand) -> Command {
    Command::Access(command.into())
}

fn rotate(certificate: &str) -> Command {
    let authority = EgressAuthority { certificate: certificate.into(), sealed_key: "authority".into() };
    access(AccessCommand::Egress(EgressCommand::RotateAuthority(authority)))
}

fn set_secret(sealed: &str) -> Command {
    access(AccessCommand::Egress(EgressCommand::SetSecret(NewSecret {
        namespace: Label::default_name(),
        name: "KEY".into(),
        sealed: sealed.into(),
        labels: Labels::new(),
        replaces_labels: false,
        must_be_new: false,
        expected_id: None,
    })))
}

/// The authority "first", and the running machine `box` from the memory snapshot of a template that trusts it.
fn with_box() -> World {
    let (mut world, mut agent) = (World::new(), vm_agent("a1", "q7"));
    let features = [Capabilities::EGRESS_RULES, Capabilities::EGRESS_NAMES, Capabilities::SECRETS];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    (agent.capacity.slots, agent.capacity.cpu_millis, agent.capacity.memory_bytes) = (50, 100_000, 100 * GIB);
    agent.disk_bytes = Some(1_000 * GIB);
    let mut options = SandboxOptions::default();
    options.edit_egress(|egress| egress.intercept = true);
    let mut spec = template_spec(options);
    let shared = Arc::make_mut(&mut spec.instance.template);
    (shared.network.mode, shared.secrets) =
        (Some(NetworkMode::Bridge), Some([("A", "one"), ("B", "two")].into()));
    let store = about_volume(VolumeCommand::ConfigureStore { url: "file:///store".into() });
    for command in [Command::RegisterAgent(agent.into()), store, rotate("first"), define(spec, 0)] {
        world.must(command);
    }
    world.build_snapshot("k1");
    world.must(from_template("box"));
    world.hear("box", running());
    world
}

/// Has every kind of encrypted value but those of builds.
fn with_all_values() -> World {
    let (mut world, proof) = (with_box(), TokenProof::of("gateway"));
    let (name, hash, grants) = (label("gateway"), proof.hash(), Grants::default());
    let spec = TokenSpec { name, hash, role: Role::Gateway, namespace: None, grants, join: None };
    let Outcome::Token(token) = world.must(access(AccessCommand::CreateToken { spec, ttl: None })) else {
        panic!()
    };
    let gateway = token.principal(proof);
    for command in [
        AccessCommand::SetSigningKey { sealed: "signing".into(), replaces: None },
        AccessCommand::Ssh(SshCommand::SetHostKey { key: SshHostKey::Sealed("host".into()), replaces: None }),
    ] {
        world.call(&gateway, access(command)).unwrap();
    }
    world.must(set_secret("named"));
    world.must(rotate("second"));
    world
}

impl World {
    fn trusted_by(&self, text: &str) -> String {
        let chunks = self.state.snapshot_chunks().map(Ok::<_, !>);
        assert!(State::from_snapshot_chunks(chunks).unwrap() == self.state);
        self.state.authority_of(&self.sandbox(text).id).unwrap().certificate.clone()
    }

    /// The command that turns all encrypted values into upper case.
    pub(in crate::tests) fn reencryption(&self) -> Command {
        let records = self.state.sealed_records().map(|record| {
            let old = self.state.sealed_values(&record);
            Reencryption::new(record.clone(), &old, old.iter().map(|(_, text)| text.to_uppercase()).collect())
        });
        access(AccessCommand::Reencrypt(records.collect()))
    }

    pub(in crate::tests) fn sealed_texts(&self) -> String {
        let records: Vec<_> = self.state.sealed_records().collect();
        let values = records.iter().flat_map(|record| self.state.sealed_values(record));
        values.map(|(_, text)| text).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn an_authority_lasts_as_long_as_the_memory_that_trusts_it() {
    let mut world = with_box();
    world.must(rotate("second"));
    world.must(from_template("new"));
    assert_eq!((world.trusted_by("new"), world.memory_of("new")), ("second".into(), None));
    world.run_housekeeping();
    world.must(suspend("box"));
    world.save("box", "k2");
    for command in [rotate("third"), fork("box", "copy"), resume("box")] {
        world.must(command);
    }
    world.report_all(Phase::Allocated, &running());
    world.must(Command::ResetSandbox(by_name("box")));
    assert_eq!(["box", "copy", "new"].map(|text| world.trusted_by(text)), ["first", "first", "second"]);
    world.hear("box", ReportedState::Absent);
    world.must(suspend("copy"));
    world.save("copy", "k3");
    for command in [start_cold("copy"), terminate(by_name("new")), Command::Housekeeping] {
        world.must(command);
    }
    world.report_all(Phase::Terminating, &ReportedState::Absent);
    assert_eq!(["box", "copy"].map(|text| world.trusted_by(text)), ["third"; 2]);
    assert_eq!(world.state.earlier_authorities().count(), 0);
}

#[test]
fn rotations_need_an_admin_and_version_17_and_are_bounded() {
    let mut world = with_box();
    let user = world.user("default");
    for command in [rotate("second"), world.reencryption()] {
        assert!(World::of_version(16).rejects(command.clone()).contains("version 17"));
        assert_eq!(world.call(&user, command).unwrap_err().code(), "PERMISSION_DENIED");
    }
    for index in 0..MAX_EARLIER_AUTHORITIES {
        world.must(rotate(&index.to_string()));
        world.must(from_template(&format!("box-{index}")));
    }
    assert!(world.rejects(rotate("last")).contains("earlier authorities"));
}

#[test]
fn a_reencryption_changes_only_texts_and_never_undoes_a_later_write() {
    let mut world = with_all_values();
    let others = |world: &World| {
        (
            world.sandbox("box").status.clone(),
            world.state.template(&name("dev")).unwrap().version,
            world.trusted_by("box"),
        )
    };
    let (before, command) = (others(&world), world.reencryption());
    world.must(set_secret("later"));
    let revision = world.state.revision();
    world.must(command.clone());
    world.must(command);
    assert_eq!(world.sealed_texts(), "HOST AUTHORITY AUTHORITY SIGNING later ONE TWO K1 ONE TWO ONE TWO");
    assert_eq!((others(&world), world.state.revision()), (before, revision + 1));
}
