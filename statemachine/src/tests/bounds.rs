//! Commands that affect very many sandboxes: each entry stays within its bound, and later commands finish the rest.

use super::world::*;
use crate::limits::*;
use crate::*;

const SLOTS: usize = MAX_SLOTS as usize;

/// A name of the maximum length that ends with a number.
fn long(number: usize) -> String {
    format!("{}-{number:05}", "n".repeat(MAX_LABEL_BYTES - 6))
}

/// An agent with the longest name, filled with the maximum number of sandboxes with the longest names.
fn full_agent(mode: Mode, ttl: Option<i64>) -> (World, AgentSpec) {
    let mut world = World::new();
    let spec = agent(&"a".repeat(MAX_LABEL_BYTES), MAX_SLOTS);
    world.must(Command::RegisterAgent(Box::new(spec.clone())));
    for number in 0..SLOTS {
        let mut create = create(&format!("{}/{}", "s".repeat(MAX_LABEL_BYTES), long(number)));
        create.spec.mode = mode;
        create.expiry = ttl.map(Expiry::After);
        world.must(Command::CreateSandbox(Box::new(create)));
    }
    (world, spec)
}

/// A caller with the longest name and request id.
fn long_caller(command: Command) -> Request {
    let id = CallerId { id: "r".repeat(MAX_REQUEST_ID_BYTES).parse().unwrap(), retention: SECOND };
    Request { actor: Actor::Client("c".repeat(2 * MAX_ACTOR_BYTES).into()), id: Some(id), command }
}

#[track_caller]
fn within_bounds(entry: &Entry) {
    assert!(entry.encoded().len() <= MAX_DECISION_BYTES, "{} bytes", entry.encoded().len());
    assert_eq!(Entry::decode(entry.encoded()).unwrap(), *entry);
}

fn lose(spec: &AgentSpec) -> Request {
    let command = Command::LoseAgent { agent: spec.agent_id.clone(), incarnation: spec.incarnation };
    Request { actor: Actor::Leader, id: None, command }
}

#[test]
fn housekeeping_finishes_a_large_agent_loss() {
    let (mut world, spec) = full_agent(Mode::Strong, None);
    let (_, entry) = world.run(&lose(&spec));
    within_bounds(&entry);
    assert_eq!(world.state.count_in(Phase::Lost), MAX_HOUSEKEEPING_EVENTS as u64);
    assert_eq!(world.state.next_deadline(), Some(world.state.last_time()), "something is left over");
    assert_eq!(world.run_housekeeping(), SLOTS.div_ceil(MAX_HOUSEKEEPING_EVENTS) - 1);
    assert_eq!(world.state.count_in(Phase::Lost), MAX_SLOTS);
    assert_eq!(world.state.next_deadline(), None);
}

#[test]
fn a_large_agent_loss_stops_when_the_agent_returns() {
    let (mut world, spec) = full_agent(Mode::Fast, None);
    world.run(&lose(&spec)).0.unwrap();
    world.must(Command::RegisterAgent(Box::new(spec)));
    assert_eq!(world.run_housekeeping(), 0);
    assert_eq!(world.state.count_in(Phase::Lost), MAX_HOUSEKEEPING_EVENTS as u64);
}

#[test]
fn a_large_agent_removal_continues_when_repeated() {
    let (mut world, spec) = full_agent(Mode::Strong, None);
    world.run(&lose(&spec)).0.unwrap();
    world.run_housekeeping();
    let remove = long_caller(Command::RemoveAgent { agent: spec.agent_id.clone(), fenced: true });
    let mut steps = Vec::new();
    let last = loop {
        let (outcome, entry) = world.run(&remove);
        within_bounds(&entry);
        match outcome.unwrap() {
            Outcome::Agent(agent) => steps.push(agent.allocated.slots),
            Outcome::AgentRemoved { released } => break released,
            other => panic!("{other:?}"),
        }
        assert!(steps.len() < 100, "it never ends: {steps:?}");
    };
    assert!(!steps.is_empty() && steps.is_sorted_by(|a, b| a > b), "each step releases some: {steps:?}");
    assert_eq!(world.state.agent_count(), 0);
    assert_eq!(world.state.sandbox_count(), 0, "STRONG creates that never ran are rolled back");
    // A retry gets the original response.
    assert_eq!(world.run(&remove).0, Ok(Outcome::AgentRemoved { released: last }));
}

#[test]
fn a_removal_with_typical_names_takes_one_entry() {
    let mut world = World::new();
    let spec = agent("worker-17.example.com", MAX_SLOTS);
    world.must(Command::RegisterAgent(Box::new(spec.clone())));
    for number in 0..SLOTS {
        world.must(Command::CreateSandbox(Box::new(create(&format!("team-a/sandbox-{number}")))));
    }
    world.run(&lose(&spec)).0.unwrap();
    world.run_housekeeping();
    let command = Command::RemoveAgent { agent: spec.agent_id.clone(), fenced: true };
    let id = CallerId { id: RequestId::Uuid(uuid::Uuid::from_u128(7)), retention: SECOND };
    let request = Request { actor: Actor::Client("ops@example.com".into()), id: Some(id), command };
    assert_eq!(world.run(&request).0, Ok(Outcome::AgentRemoved { released: MAX_SLOTS }));
}

#[test]
fn mass_expiry_runs_in_bounded_steps() {
    let (mut world, _) = full_agent(Mode::Fast, Some(SECOND));
    world.now = world.now.plus(2 * SECOND);
    let housekeeping = Request { actor: Actor::Leader, id: None, command: Command::Housekeeping };
    within_bounds(&world.run(&housekeeping).1);
    assert_eq!(world.run_housekeeping(), SLOTS.div_ceil(MAX_HOUSEKEEPING_EVENTS) - 1);
    assert_eq!(world.state.count_in(Phase::Terminating), MAX_SLOTS);
}

#[test]
fn a_long_queue_is_placed_or_timed_out_in_bounded_steps() {
    let waiting = 3 * MAX_HOUSEKEEPING_EVENTS;
    let mut world = World::new();
    for number in 0..waiting {
        let mut create = create(&format!("{}/{}", "s".repeat(MAX_LABEL_BYTES), long(number)));
        create.spec.mode = Mode::Strong;
        create.wait = Some(SECOND);
        world.must(Command::CreateSandbox(Box::new(create)));
    }
    let mut other = world.clone();
    // An agent registers, and housekeeping places what did not fit in that command.
    let spec = agent("a1", MAX_SLOTS);
    let (_, entry) = world.run(&Request {
        actor: Actor::Leader,
        id: None,
        command: Command::RegisterAgent(Box::new(spec)),
    });
    within_bounds(&entry);
    assert_eq!(world.state.count_in(Phase::Allocated), MAX_HOUSEKEEPING_EVENTS as u64);
    assert_eq!(world.state.next_deadline(), Some(world.state.last_time()), "something is left over");
    assert_eq!(world.run_housekeeping(), 2);
    assert_eq!(world.state.count_in(Phase::Allocated), waiting as u64);

    // No agent registers.
    other.now = other.now.plus(2 * SECOND);
    let housekeeping = Request { actor: Actor::Leader, id: None, command: Command::Housekeeping };
    within_bounds(&other.run(&housekeeping).1);
    assert_eq!(other.run_housekeeping(), 2);
    assert_eq!(other.state.sandbox_count(), 0);
}

#[test]
fn a_draft_that_is_not_full_takes_any_command() {
    let mut world = World::new();
    let mut largest = create("web");
    largest.spec.template_mut().envs.insert("K".into(), "v".repeat(MAX_ENV_BYTES - 3));
    largest.spec.template_mut().args = vec!["a".repeat(MAX_ARG_BYTES / 2 - 1); 2];
    largest.spec.template_mut().image = "i".repeat(MAX_TEXT_BYTES);
    largest.spec.template_mut().working_dir = "/".repeat(MAX_TEXT_BYTES);
    largest.wait = Some(SECOND);
    let (width, value) = (MAX_LABEL_TEXT_BYTES, "v".repeat(MAX_LABEL_TEXT_BYTES));
    let label = |n: usize| (format!("{n:0>width$}"), value.clone());
    largest.labels = (0..MAX_LABELS).map(label).collect();
    largest.spec.template_mut().agent_selector = largest.labels.clone();
    let mut draft = Draft::new(world.state.clone(), world.now);
    let mut made = 0;
    while !draft.is_full() {
        made += 1;
        largest.spec.name = name(&long(made));
        let command = Command::CreateSandbox(Box::new(largest.clone()));
        let before = draft.encoded_bytes();
        let request = Request { actor: Actor::Leader, id: None, command };
        draft.decide(&request, &mut world.around).unwrap();
        assert!(draft.encoded_bytes() - before <= MAX_DECISION_BYTES);
    }
    assert!(made > 1);
    let (entry, state) = draft.seal(TERM);
    assert!(entry.encoded().len() <= MAX_ENTRY_BYTES);
    assert_eq!(Entry::decode(entry.encoded()).unwrap(), entry);
    // The largest possible records fit in a snapshot chunk, and round-trip.
    let chunks = state.snapshot_chunks().map(Ok::<_, std::io::Error>);
    assert!(State::from_snapshot_chunks(chunks).unwrap() == state);
}

#[test]
fn placement_by_image_is_the_same_for_few_and_many_agents() {
    // With more than a few dozen agents that have the image, a different code path must make the same choice.
    let mut world = World::new();
    for number in 0..200 {
        world.must(Command::RegisterAgent(Box::new(agent(&format!("a{number:03}"), 4))));
    }
    let ids = |range: std::ops::Range<usize>| range.map(|n| agent_id(&format!("a{n:03}"))).collect();
    world.around.images.insert("few".into(), ids(150..160));
    world.around.images.insert("many".into(), ids(100..200));
    let mut place = |number: usize, image: &str| {
        let mut create = create(&format!("s{number}"));
        create.spec.template_mut().image = image.into();
        let Outcome::Sandbox { sandbox, .. } = world.must(Command::CreateSandbox(Box::new(create))) else {
            panic!("a create answers with a sandbox");
        };
        sandbox.status.agent.clone().unwrap().to_string()
    };
    let chosen: Vec<_> = ["few", "few", "many", "many", "", "few"]
        .into_iter()
        .enumerate()
        .map(|(number, image)| place(number, image))
        .collect();
    assert_eq!(chosen, ["a150", "a151", "a100", "a101", "a000", "a152"]);
}

/// Sandboxes that fit nowhere wait longest, so they are ahead of all others.
#[test]
fn unplaceable_sandboxes_do_not_block_a_free_slot() {
    let mut world = World::new();
    for number in 0..450 {
        world.must(Command::RegisterAgent(Box::new(agent(&format!("a{number}"), 1))));
    }
    let wait = |world: &mut World, text: &str, cpu_millis: u64, select: Option<&str>| {
        let mut create = create(text);
        create.wait = Some(3_600 * SECOND);
        create.spec.template_mut().resources.cpu_millis = cpu_millis;
        create.spec.template_mut().agent_selector = select.map(|key| (key, "yes")).into_iter().collect();
        world.must(Command::CreateSandbox(Box::new(create)));
    };
    for number in 0..500 {
        wait(&mut world, &format!("huge-{number}"), 1_000_000 + number, None);
    }
    let more = MAX_HOUSEKEEPING_EVENTS + 10;
    for number in 0..more {
        wait(&mut world, &format!("picky-{number}"), 1, Some("ssd"));
    }
    let mut late = agent("late", more as u64);
    late.labels = [("ssd", "yes")].into_iter().collect();
    world.must(Command::RegisterAgent(Box::new(late)));
    assert_eq!(world.state.count_in(Phase::Pending), 510, "one command places so many");
    // Each pass checks as many queues as it can, and starts with different ones.
    let looks = (1..=20).find(|_| {
        world.now = world.now.plus(10 * SECOND);
        world.must(Command::Housekeeping);
        world.state.count_in(Phase::Pending) == 500
    });
    assert!(looks.is_some());
}
