//! Writable layers that stay on their agent between generations.

use super::kept_files::{start_box, stop_keeping};
use super::*;
use crate::ImageChange;
use crate::command::Departure;

fn layer_agent(id: &str) -> Command {
    use Capabilities as C;
    let mut agent = capable_agent(id, 8);
    let features = [C::CLUSTER_IMAGES, C::COMMIT, C::KEEP_FILES, C::KEEP_LAYERS];
    agent.capabilities.as_mut().unwrap().features.extend(features.map(Into::into));
    Command::RegisterAgent(Box::new(agent))
}

/// The box runs on a1, and a2 is empty.
fn with_box(keep_files: bool) -> World {
    let mut world = with_store();
    world.must(layer_agent("a1"));
    world.push_image("app", &[1, 2]);
    let mut create = of_image("box", "app");
    create.spec.template_mut().options =
        SandboxOptions { keep_files: keep_files.then_some(()), ..Default::default() }.stored();
    world.created(create);
    world.settle();
    world.must(layer_agent("a2"));
    world
}

fn exited() -> ReportedState {
    ReportedState::Exited { exit_code: Some(1), reason: "exited".into(), expired: false, lease_over: false }
}

fn drain(deadline: Option<i64>) -> Command {
    Command::DrainAgent {
        agent: agent_id("a1"),
        reason: String::new(),
        deadline,
        terminate: deadline.is_some(),
    }
}

impl World {
    /// The generation that created the box's layer, and whether it is copied.
    fn layer(&self) -> Option<(Generation, bool)> {
        assert!(reloaded(&self.state) == self.state);
        self.named("box").spec.template.layer.as_ref().map(|layer| (layer.generation, layer.is_copied))
    }

    fn stop_box(&mut self) {
        self.must(Command::StopSandbox { target: by_name("box"), grace: None });
        self.report_all(Phase::Stopping, &ReportedState::Absent);
    }

    fn copy_layer(&mut self, manifest: u8) {
        let commit = self.commit(manifest);
        self.must(commit);
    }

    fn box_agent(&self) -> Option<String> {
        self.named("box").holder().map(ToString::to_string)
    }

    fn lose_a1(&mut self) {
        let incarnation = self.state.agent(&agent_id("a1")).unwrap().spec.incarnation;
        self.must(Command::LoseAgent { agent: agent_id("a1"), incarnation });
    }
}

#[test]
fn a_layer_ties_its_sandbox_to_its_agent_until_it_is_copied() {
    let mut world = with_box(true);
    world.stop_box();
    assert_eq!((world.layer(), world.state.layers_to_copy().count()), (Some((1, false)), 1));
    world.must(Command::CordonAgent { agent: agent_id("a1"), reason: String::new() });
    world.must(start_box());
    world.must(Command::Housekeeping);
    assert_eq!(world.box_agent(), None);
    world.copy_layer(5);
    world.must(Command::Housekeeping);
    assert_eq!((world.box_agent().as_deref(), world.layer(), world.root()), (Some("a2"), None, 5));
}

#[test]
fn successors_share_a_layer_until_a_reset() {
    let mut world = with_box(true);
    for manifest in [5, 6] {
        world.report_all(Phase::Running, &exited());
        world.copy_layer(manifest);
        assert_eq!(world.layer(), Some((1, true)));
        world.must(start_box());
        world.settle();
        assert_eq!((world.box_agent().as_deref(), world.layer()), (Some("a1"), Some((1, false))));
    }
    world.must(Command::ResetSandbox(by_name("box")));
    assert_eq!((world.layer(), world.root()), (None, 1));
}

#[test]
fn other_containers_restart_fresh_unless_a_stop_keeps_their_files() {
    let mut world = with_box(false);
    world.report_all(Phase::Running, &exited());
    assert_eq!(world.state.layers_on(&agent_id("a1")).count(), 1);
    let mut fresh = world.clone();
    fresh.must(start_box());
    assert_eq!((fresh.layer(), fresh.state.layers_on(&agent_id("a1")).count()), (None, 0));
    world.must(stop_keeping());
    assert_eq!((world.named("box").status.phase, world.layer()), (Phase::Stopped, Some((1, false))));
}

#[test]
fn a_suspended_container_wakes_from_its_files() {
    let mut suspended = with_box(false);
    suspended.must(Command::SuspendSandbox(by_name("box")));
    let mut drained = suspended.clone();
    drained.must(drain(Some(0)));
    drained.must(Command::Housekeeping);
    drained.report_all(Phase::Stopping, &ReportedState::Absent);
    drained.must(Command::UncordonAgent(agent_id("a1")));
    suspended.report_all(Phase::Running, &exited());
    for mut world in [suspended, drained] {
        assert_eq!((world.named("box").status.phase, world.layer()), (Phase::Stopped, Some((1, false))));
        world.must(Command::ResumeSandbox(by_name("box")));
        assert_eq!(world.box_agent().as_deref(), Some("a1"));
    }
}

#[test]
fn a_drain_stops_a_container_only_once_the_store_takes_its_files() {
    let mut world = with_box(true);
    world.must(drain(None));
    world.must(Command::Housekeeping);
    assert_eq!(world.named("box").status.phase, Phase::Running);
    world.copy_layer(5);
    world.must(Command::Housekeeping);
    assert_eq!((world.named("box").status.phase, world.layer()), (Phase::Pending, Some((1, false))));
    world.report_all(Phase::Pending, &ReportedState::Absent);
    world.copy_layer(6);
    world.must(Command::Housekeeping);
    assert_eq!((world.box_agent().as_deref(), world.root()), (Some("a2"), 6));
}

#[test]
fn a_start_leaves_a_lost_agent_only_with_a_copy_and_says_so() {
    let mut world = with_box(true);
    world.stop_box();
    let mut uncopied = world.clone();
    uncopied.lose_a1();
    uncopied.must(start_box());
    uncopied.must(Command::Housekeeping);
    assert_eq!(uncopied.box_agent(), None);
    let removal = Command::RemoveAgent { agent: agent_id("a1"), fenced: true };
    assert!(uncopied.rejection(removal).contains("--discard-volumes"));

    world.copy_layer(5);
    world.must(start_box());
    world.settle();
    world.stop_box();
    let mut rebooting = world.clone();
    let incarnation = world.state.agent(&agent_id("a1")).unwrap().spec.incarnation;
    rebooting.must(Command::Depart {
        agent: agent_id("a1"),
        step: Departure::ShutDown { incarnation, leaves: true },
    });
    world.lose_a1();
    for world in [&mut world, &mut rebooting] {
        world.must(start_box());
        world.must(Command::Housekeeping);
    }
    assert_eq!((rebooting.box_agent(), rebooting.layer()), (None, Some((1, false))));
    world.settle();
    assert_eq!((world.box_agent().as_deref(), world.root()), (Some("a2"), 5));
    assert!(world.named("box").status.reason.contains("started from its last copy"));
}

#[test]
fn a_suspended_container_fails_if_its_layer_is_gone() {
    let mut world = with_box(false);
    world.must(Command::SuspendSandbox(by_name("box")));
    world.report_all(Phase::Running, &exited());
    world.must(Command::ResumeSandbox(by_name("box")));
    world.report_all(Phase::Allocated, &ReportedState::LayerLost { reason: "power cut".into() });
    let status = &world.named("box").status;
    assert_eq!((status.phase, status.reason.as_str()), (Phase::Failed, "its files are lost: power cut"));
}

#[test]
fn an_image_keeps_its_base() {
    let mut world = with_box(true);
    world.stop_box();
    world.push_image("base", &[3, 4]);
    let base = world.state.resolve_image(&Label::default_name(), "base");
    world.upload_blobs(&[5]);
    let image = Arc::new(ImageContent { base, ..(*content(&[5])).clone() });
    world.must(Command::KeepFiles { target: by_name("box"), image });
    world.push_image("base", &[6]);
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [1, 2, 3, 4, 5, 6]);
}

fn update_box(update: SandboxUpdate) -> Command {
    Command::UpdateSandbox { target: by_name("box"), update }
}

#[test]
fn the_option_also_keeps_what_an_earlier_exit_has_left() {
    let mut world = with_box(false);
    world.report_all(Phase::Running, &exited());
    world.must(update_box(SandboxUpdate { keep_files: Some(()), ..SandboxUpdate::default() }));
    world.must(start_box());
    assert_eq!(world.layer(), Some((1, false)));
}

#[test]
fn a_new_image_needs_consent_before_the_first_stop() {
    let mut world = with_box(true);
    world.push_image("other", &[3]);
    let change =
        ImageChange { image: "other".into(), pulled: None, cluster_image: None, discard_files: false };
    let update = SandboxUpdate { image: Some(Box::new(change)), ..SandboxUpdate::default() };
    assert!(world.rejection(update_box(update)).contains("--discard-files"));
}

#[test]
fn a_removal_needs_consent_while_the_sandbox_is_stopping() {
    let mut world = with_box(true);
    world.must(Command::StopSandbox { target: by_name("box"), grace: None });
    world.lose_a1();
    let removal = Command::RemoveAgent { agent: agent_id("a1"), fenced: true };
    assert!(world.rejection(removal).contains("--discard-volumes"));
}

/// Never regenerate its snapshot.
#[test]
fn version_19_keeps_the_bytes_of_layers() {
    fn bytes(value: &impl serde::Serialize) -> String {
        let mut bytes = Vec::new();
        encoding::encode_into(value, &mut bytes);
        hex(&bytes)
    }
    let mut world = with_box(true);
    world.stop_box();
    let spec = SharedSpec { lost_files: Some(()), ..(*world.named("box").spec.template).clone() };
    let event = EventKind::SandboxLayerChanged { layer: spec.layer.clone(), is_lost: true };
    let image = ImageContent { base: spec.cluster_image.clone(), ..(*content(&[5])).clone() };
    let update = SandboxUpdate { keep_files: Some(()), ..SandboxUpdate::default() };
    let incarnation = world.state.agent(&agent_id("a1")).unwrap().spec.incarnation;
    world.must(Command::Depart {
        agent: agent_id("a1"),
        step: Departure::ShutDown { incarnation, leaves: false },
    });
    let agent = world.state.agent(&agent_id("a1")).unwrap();
    let all = [
        bytes(&spec),
        bytes(&event),
        bytes(&image),
        bytes(&update),
        bytes(agent),
        bytes(&CauseKind::Interrupted),
    ];
    insta::assert_snapshot!(all.join("\n"));
}
