//! Stops and drains that keep the files of a container without a disk.

use super::*;

/// One entry, which keeps the files of one container and discards those of another, and then the snapshot chunks of its
/// state. Never regenerate it.
const VERSION_18: &str = include_str!("../../golden/version-18.hex");

fn keeper(id: &str) -> Command {
    use Capabilities as C;
    let mut agent = capable_agent(id, 8);
    let features = [C::CLUSTER_IMAGES, C::COMMIT, C::KEEP_FILES, C::SAVE_MEMORY];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    Command::RegisterAgent(Box::new(agent))
}

pub(super) fn with_box(failure_policy: FailurePolicy) -> World {
    let mut world = with_store();
    world.must(keeper("a1"));
    world.push_image("app", &[1, 2]);
    world.created(CreateSandbox { failure_policy, ..of_image("box", "app") });
    world.settle();
    world
}

pub(super) fn stop_keeping() -> Command {
    Command::StopKeepingFiles { target: by_name("box"), grace: None }
}

pub(super) fn start_box() -> Command {
    Command::StartSandbox { target: by_name("box"), wait: false, mode: None, queue: None }
}

impl World {
    /// The agent uploads the image with this manifest.
    pub(super) fn commit(&mut self, manifest: u8) -> Command {
        self.upload_blobs(&[manifest]);
        let target = Target { expected_revision: Some(self.named("box").status.revision), ..by_name("box") };
        Command::KeepFiles { target, image: content(&[manifest, 2]) }
    }

    pub(super) fn stop_with(&mut self, manifest: u8) {
        let id = Some(CallerId { id: format!("stop-{manifest}").parse().unwrap(), retention: SECOND });
        let request = Request { actor: Actor::Leader, id, command: stop_keeping() };
        self.run(&request).0.unwrap();
        assert_eq!(self.named("box").status.phase_name(), "SUSPENDED");
        let commit = self.commit(manifest);
        self.must(commit);
        self.run(&request).0.unwrap();
        assert_eq!(self.report_all(Phase::Stopping, &ReportedState::Absent), 1);
    }

    /// The manifest that the next generation starts from.
    pub(super) fn root(&self) -> u8 {
        assert!(reloaded(&self.state) == self.state);
        self.named("box").spec.template.root_image().unwrap().digest.0[0]
    }
}

#[test]
fn each_stop_replaces_the_kept_files_and_a_reset_discards_them() {
    let mut world = with_box(FailurePolicy::Manual);
    for manifest in [5, 6] {
        world.stop_with(manifest);
        world.must(Command::StopSandbox { target: by_name("box"), grace: None });
        world.wait(100 * HOURS);
        assert_eq!(world.collect_blobs(Some(0)), [1, 2, manifest]);
        world.must(start_box());
        world.report_all(Phase::Allocated, &ReportedState::StartFailed { reason: "no store".into() });
        world.must(start_box());
        world.settle();
        assert_eq!(world.root(), manifest);
    }
    world.must(Command::ResetSandbox(by_name("box")));
    assert_eq!(world.root(), 1);
}

#[test]
fn a_commit_does_not_count_once_the_container_has_run_again() {
    let mut world = with_box(FailurePolicy::Manual);
    world.must(stop_keeping());
    let commit = world.commit(5);
    let mut recorded = world.clone();
    recorded.must(commit.clone());
    for world in [&mut world, &mut recorded] {
        world.must(Command::ResumeSandbox(by_name("box")));
        world.must(stop_keeping());
        assert!(matches!(world.give(commit.clone()), Err(Rejection::RevisionMoved { .. })));
        world.must(stop_keeping());
        assert_eq!(world.named("box").status.phase_name(), "SUSPENDED");
    }
}

#[test]
fn a_stop_is_refused_without_a_store_or_a_current_agent() {
    let mut world = World::new();
    world.must(keeper("a1"));
    world.created(of_image("box", "debian"));
    world.settle();
    assert!(world.rejection(stop_keeping()).starts_with("NO_VOLUME_STORE"));
    world.must(builder("a1"));
    assert!(world.rejection(stop_keeping()).contains("--disk"));

    let mut world = with_box(FailurePolicy::Manual);
    world.stop_with(5);
    world.must(builder("a1"));
    assert!(world.rejection(start_box()).contains("keep-files"));
}

#[test]
fn a_drain_moves_a_frozen_container_only_with_its_files() {
    let mut world = with_box(FailurePolicy::AutoRecreate);
    world.must(keeper("a2"));
    world.must(Command::SuspendSandbox(by_name("box")));
    world.must(Command::DrainAgent {
        agent: agent_id("a1"),
        reason: String::new(),
        deadline: None,
        terminate: false,
    });
    world.must(Command::Housekeeping);
    assert_eq!((world.named("box").status.generation, world.state.commits_for_drains().count()), (1, 1));
    let commit = world.commit(5);
    world.must(commit);
    world.must(Command::Housekeeping);
    assert_eq!((world.named("box").holder(), world.root()), (Some(&agent_id("a2")), 5));
}

#[test]
fn neither_a_drain_nor_an_older_stop_terminates_a_sandbox_with_kept_files() {
    let mut world = with_box(FailurePolicy::Manual);
    world.stop_with(5);
    assert!(
        world
            .rejection(Command::TerminateWithoutVolumes { target: by_name("box"), grace: None })
            .contains("kept files")
    );
    world.must(start_box());
    world.settle();
    world.must(Command::DrainAgent {
        agent: agent_id("a1"),
        reason: String::new(),
        deadline: Some(0),
        terminate: true,
    });
    world.must(Command::Housekeeping);
    assert_eq!((world.named("box").status.phase, world.root()), (Phase::Stopping, 5));
}

#[test]
fn a_template_without_a_pool_gets_its_golden_instance_among_many() {
    let mut world = with_box(FailurePolicy::Manual);
    let mut saving = spec_of("app");
    Arc::make_mut(&mut saving.instance.template).options =
        SandboxOptions { save_memory: Some(()), ..Default::default() }.stored();
    for (name, spec) in [("a", spec_of("app")), ("b", spec_of("app")), ("saving", saving)] {
        world.must(define(name, spec, 0, 0));
    }
    world.run_housekeeping();
    assert_eq!(world.state.sandboxes().filter(|sandbox| sandbox.spec.template.is_golden()).count(), 1);
}

#[test]
fn version_18_keeps_its_bytes() {
    let lines: Vec<_> = VERSION_18.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let frozen = state.sandbox_named(&name("box")).unwrap();
    assert_eq!(
        frozen.status.cause(),
        StatusCause { kind: CauseKind::KeepingFiles, save: SaveState::FilesKept }
    );
    assert!(state.has_kept_files(frozen));
    assert!(state.volumes().any(|volume| volume.discarded.is_some()));
}
