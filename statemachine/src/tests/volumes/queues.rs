//! Sandboxes with volumes that wait for capacity.

use super::*;
use crate::limits::MAX_WAITING_SHAPES;

fn waiting(create: CreateSandbox) -> Command {
    make(CreateSandbox { wait: Some(60 * SECOND), ..create })
}

#[test]
fn sandboxes_with_equal_volumes_share_a_queue() {
    let mut world = storeless();
    let mut draft = Draft::new(world.state.clone(), world.now);
    for number in 0..MAX_WAITING_SHAPES + 10 {
        let request =
            Request { actor: Actor::Leader, id: None, command: waiting(with_home(&format!("w{number}"))) };
        draft.decide(&request, &mut world.around).unwrap();
    }
    assert_eq!(draft.state().queue_count(), 1);
}

#[test]
fn a_pinned_or_larger_volume_blocks_no_other_sandbox() {
    let mut world = World::new();
    world.must(Command::RegisterAgent(Box::new(volume_agent("a1", 1))));
    for (text, size) in [("pinned", 1), ("large", 30), ("first", 1), ("second", 1)] {
        world.must(create_volume(text, Some(size * GIB), None));
        world.must(waiting(with_mount(text, text, "/data")));
        if text == "pinned" {
            world.report_all(Phase::Allocated, &running());
            world.must(Command::CordonAgent { agent: "a1".parse().unwrap(), reason: String::new() });
            world.must(stop(text));
            world.report_all(Phase::Stopping, &ReportedState::Absent);
            world.must(Command::StartSandbox { target: by_name(text), wait: true, mode: None, queue: None });
        }
    }
    world.must(Command::RegisterAgent(Box::new(volume_agent("a2", 4))));
    let phases = ["pinned", "large", "first", "second"].map(|text| world.named(text).status.phase);
    assert_eq!(phases, [Phase::Pending, Phase::Pending, Phase::Allocated, Phase::Allocated]);
}
