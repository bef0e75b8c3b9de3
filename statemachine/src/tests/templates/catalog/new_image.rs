//! Updates that give a sandbox another image.

use super::kept_files::with_box;
use super::*;

fn update_to(image: &str, discard_files: bool) -> Command {
    let image = Some(Box::new(ImageChange::new(image.to_owned(), discard_files)));
    Command::UpdateSandbox { target: by_name("box"), update: SandboxUpdate { image, ..Default::default() } }
}

#[test]
fn a_tag_that_has_moved_restarts_the_sandbox_once() {
    let mut world = with_box(FailurePolicy::Manual);
    world.push_image("app", &[3, 2]);
    world.must(update_to("app", false));
    // The report is about the first generation.
    world.report_all(Phase::Allocated, &ReportedState::Absent);
    world.settle();
    world.must(update_to("app", false));
    assert_eq!((world.root(), world.named("box").status.generation), (3, 2));
    world.wait(100 * HOURS);
    assert_eq!(world.collect_blobs(Some(0)), [2, 3]);
}

#[test]
fn kept_files_and_suspended_processes_are_discarded_only_on_request() {
    let mut stopped = with_box(FailurePolicy::Manual);
    stopped.push_image("newer", &[3, 2]);
    let mut suspended = stopped.clone();
    stopped.stop_with(5);
    suspended.must(Command::SuspendSandbox(by_name("box")));
    for mut world in [stopped, suspended] {
        let revision = world.state.revision();
        let refusal = world.give(update_to("newer", false)).unwrap_err().to_string();
        assert!(refusal.contains("add --discard-files"), "{refusal}");
        assert_eq!(world.state.revision(), revision);
        world.must(update_to("newer", true));
        assert_eq!(world.root(), 3);
        assert!(!world.state.has_kept_files(&world.named("box")));
    }
}

#[test]
fn it_needs_a_name_an_image_and_version_18() {
    let mut world = with_store();
    world.created(create("box"));
    assert_eq!(world.give(update_to(" ", false)).unwrap_err().code(), "INVALID");
    assert!(world.give(update_to("app", false)).unwrap_err().to_string().contains("it has no image"));

    let mut old = World::of_version(17);
    old.must(builder("a1"));
    old.created(of_image("box", "app"));
    let refusal = old.give(update_to("newer", false)).unwrap_err().to_string();
    assert!(refusal.contains("version 18"), "{refusal}");
}
