//! Quotas.

use super::*;

const GIB: u64 = 1 << 30;

fn limited(change: QuotaChange) -> World {
    let mut world = World::secured();
    world.must(access(AccessCommand::SetQuota { namespace: label("a"), change }));
    world
}

fn with_cpu(text: &str, cpu_millis: u64) -> Command {
    let mut create = create(text);
    create.spec.template_mut().resources.cpu_millis = cpu_millis;
    Command::CreateSandbox(Box::new(create))
}

#[test]
fn creates_in_one_entry_stop_at_the_quota() {
    let mut world = limited(QuotaChange { sandboxes: Some(Some(10)), ..QuotaChange::default() });
    let mut draft = Draft::new(world.state.clone(), world.now);
    let mut decide =
        |command| draft.decide(&Request { actor: Actor::Leader, id: None, command }, &mut world.around);
    assert_eq!((0..64).filter(|number| decide(create_in(&format!("a/x{number}"))).is_ok()).count(), 10);
    decide(create_in("b/other")).unwrap();
    let batch = Command::CreateSandboxes((0..11).map(|number| create(&format!("a/y{number}"))).collect());
    assert_eq!(world.denied(&admin(START), batch), "QUOTA_EXCEEDED");
}

#[test]
fn a_stopped_sandbox_frees_its_cpu_and_needs_it_to_start() {
    let mut world = limited(QuotaChange { cpu_millis: Some(Some(1_000)), ..QuotaChange::default() });
    assert!(world.give(create_in("a/unlimited")).unwrap_err().to_string().contains("--cpu"));
    world.must(with_cpu("a/x", 600));
    let id = world.state.sandbox_named(&name("a/x")).unwrap().id.clone();
    world.must(Command::StopSandbox { target: by_name("a/x"), grace: None });
    assert_eq!(world.denied(&admin(START), with_cpu("a/y", 600)), "QUOTA_EXCEEDED", "it may still run");
    let (agent, incarnation, sandbox_id) = (agent_id("a1"), incarnation(1, 1), id.clone());
    world.must(Command::Report(Report {
        agent,
        incarnation,
        sandbox_id,
        generation: 1,
        state: ReportedState::Absent,
    }));
    world.must(with_cpu("a/y", 600));
    assert_eq!(
        world.denied(
            &admin(START),
            Command::StartSandbox { target: by_id(&id), wait: true, mode: None, queue: None }
        ),
        "QUOTA_EXCEEDED"
    );
    let used = world.state.usage(&label("a"));
    assert_eq!((used.sandboxes, used.cpu_millis), (2, 600));

    let change = QuotaChange { cpu_millis: Some(Some(1)), ..QuotaChange::default() };
    world.must(access(AccessCommand::SetQuota { namespace: label("a"), change }));
    world.must(Command::ResetSandbox(by_name("a/y")));
    let change = QuotaChange { cpu_millis: Some(None), ..QuotaChange::default() };
    world.must(access(AccessCommand::SetQuota { namespace: label("a"), change }));
    assert_eq!(world.state.quota(&label("a")), None);
}

#[test]
fn volumes_count_with_their_size() {
    let mut world = limited(QuotaChange { storage_bytes: Some(Some(3 * GIB)), ..QuotaChange::default() });
    let named = |base| VolumeName { namespace: label("a"), base: label(base), kind: VolumeKind::Named };
    let volume = |command| Command::Volume(Box::new(command));
    let create =
        |base, size| volume(VolumeCommand::Create { name: named(base), size_bytes: Some(size), from: None });
    world.must(create("one", 2 * GIB));
    assert_eq!(world.denied(&admin(START), create("two", 2 * GIB)), "QUOTA_EXCEEDED");
    let grow = volume(VolumeCommand::Resize { name: named("one"), size_bytes: 4 * GIB });
    assert_eq!(world.denied(&admin(START), grow), "QUOTA_EXCEEDED");
    world.must(volume(VolumeCommand::Delete(named("one"))));
    world.must(create("two", 3 * GIB));
}

#[test]
fn one_namespace_cannot_take_all_stream_clients() {
    let mut world = World::secured();
    let (greedy, other) = (world.user("a"), world.user("b"));
    let mut draft = Draft::new(world.state.clone(), world.now);
    let mut open = |user: &Principal, client: u128| {
        let stream =
            StreamKey { namespace: user.namespace.clone().unwrap(), client: uuid::Uuid::from_u128(client) };
        let command = Command::OpenStream { stream, resume: false, acknowledged_below: 0, retention: SECOND };
        let request = Request { actor: Actor::Principal(user.clone().into()), id: None, command };
        draft.decide(&request, &mut world.around).is_ok()
    };
    assert_eq!((0..1_100).filter(|client| open(&greedy, *client)).count(), 1_000);
    assert!(open(&greedy, 0) && open(&other, 0));
}

#[test]
fn a_namespace_gets_only_a_share_of_the_wait_queue() {
    for (shapes, share) in [(1, 8_750), (u64::MAX, 438)] {
        let mut world = World::secured();
        let users = [world.user("a"), world.user("b")];
        let mut draft = Draft::new(world.state.clone(), world.now);
        let mut wait = |user: &Principal, number: u64| {
            let mut create = create(&format!("{}/w{number}", user.name));
            create.wait = Some(SECOND);
            create.spec.template_mut().pool = label(&format!("{}{}", user.name, number % shapes));
            let (actor, command) =
                (Actor::Principal(user.clone().into()), Command::CreateSandbox(create.into()));
            draft.decide(&Request { actor, id: None, command }, &mut world.around).map(drop)
        };
        let refused = (0..).find_map(|number| Some((number, wait(&users[0], number).err()?.code())));
        assert_eq!(refused, Some((share, "QUOTA_EXCEEDED")));
        wait(&users[1], 0).unwrap();
    }
}
