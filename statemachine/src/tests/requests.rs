//! The request table: its capacity, its shares, and retries of finished requests.

use uuid::Uuid;

use super::world::*;
use crate::limits::*;
use crate::*;

const RETENTION: i64 = 600 * SECOND;

fn cluster(version: u32) -> World {
    let mut world = World::of_version(version);
    world.must(Command::RegisterAgent(Box::new(agent("a1", 100))));
    world
}

fn ask(id: &str, command: Command) -> Request {
    let caller = CallerId { id: id.parse().unwrap(), retention: RETENTION };
    Request { actor: Actor::Client("ann".into()), id: Some(caller), command }
}

/// A create that waits for a pool without agents, so that a terminate removes its sandbox at once.
fn create_request(id: &str, sandbox: &str) -> Request {
    let mut create = CreateSandbox { wait: Some(RETENTION), ..create(sandbox) };
    create.spec.request_id = id.parse().unwrap();
    create.spec.template_mut().pool = label("empty");
    ask(id, Command::CreateSandbox(Box::new(create)))
}

/// The request ids and sandbox names of `bench` have these lengths.
fn typical(number: u128) -> (String, String) {
    (Uuid::from_u128(number).to_string(), format!("bench-0123abcd-{number:07}"))
}

#[test]
fn ten_minutes_of_10_000_requests_a_second_fit() {
    let bytes_for = |(id, sandbox): (String, String)| {
        let mut world = cluster(CLUSTER_VERSION);
        world.run(&create_request(&id, &sandbox)).0.unwrap();
        world.must(terminate(by_name(&sandbox)));
        assert_eq!((world.state.sandbox_count(), world.state.request_count()), (0, 1));
        6_000_000 * world.state.request_bytes()
    };
    assert!(bytes_for(typical(1)) < MAX_REQUEST_TABLE_BYTES / 2, "one namespace may take half");
    assert!(bytes_for(("i".repeat(100), "n".repeat(63))) < MAX_REQUEST_TABLE_BYTES);
}

#[test]
fn finished_requests_survive_a_snapshot_until_their_retention_ends() {
    let mut world = cluster(CLUSTER_VERSION);
    let mut made = Vec::new();
    for (id, name) in (0..40).flat_map(|n| [typical(n), (format!("order-{n}"), format!("team/web-{n}"))]) {
        let request = create_request(&id, &name);
        let Ok(Outcome::Sandbox { sandbox, revision, .. }) = world.run(&request).0 else { panic!("{id}") };
        world.must(terminate(by_name(&name)));
        made.push((request, sandbox, revision));
    }
    world.state = State::from_snapshot_chunks(world.state.snapshot_chunks().map(Ok::<_, !>)).unwrap();
    world.now = world.now.plus(RETENTION - 1);
    world.run_housekeeping();
    for (request, sandbox, revision) in made {
        let (id, name, created) = (sandbox.id.clone(), sandbox.spec.name.clone(), sandbox.created);
        let key = RequestKey { namespace: Some(name.namespace.clone()), id: sandbox.spec.request_id.clone() };
        let other = create_request(&key.id.to_string(), &format!("{name}-other"));
        assert_eq!(world.run(&other).0, Err(Rejection::RequestIdReused(key.id.clone())));
        assert_eq!(world.run(&request).0, Ok(Outcome::Gone { id, name, created, revision, duplicate: true }));
        assert_eq!(world.state.result_of(&key), Some(&world.state.remembered_result(&key).unwrap()));
    }
    world.now = world.now.plus(SECOND);
    world.run_housekeeping();
    assert_eq!((world.state.request_count(), world.state.request_bytes()), (0, 0));
}

#[test]
fn a_full_table_rejects_creates_before_terminates_and_forgets_nothing() {
    for (version, limit) in [(16, MAX_REQUESTS), (CLUSTER_VERSION, MAX_REQUEST_TABLE_BYTES)] {
        let mut world = cluster(version);
        let fill = |world: &mut World, amount| {
            let (records, bytes) = if version == 16 { (amount, 0) } else { (6_000_000, amount) };
            world.state.requests.inflate("other", records, bytes);
        };
        let all_but_two = limit - 2 * world.state.request_cost(1);
        fill(&mut world, all_but_two);
        world.run(&create_request("c1", "one")).0.unwrap();
        world.run(&create_request("c2", "two")).0.unwrap();
        assert_eq!(world.run(&create_request("c3", "three")).0, Err(Rejection::TooManyRequests));
        world.run(&ask("t1", terminate(by_name("one")))).0.unwrap();

        fill(&mut world, limit / 10);
        assert_eq!(world.run(&ask("t2", terminate(by_name("two")))).0, Err(Rejection::TooManyRequests));
        let id = world.state.sandbox_named(&name("two")).unwrap().id.clone();
        world.run(&ask("t3", terminate(by_id(&id)))).0.unwrap();
        assert!(matches!(
            world.run(&create_request("c1", "one")).0,
            Ok(Outcome::Gone { duplicate: true, .. })
        ));
    }
}

#[test]
fn a_namespace_is_held_to_a_tenth_once_the_table_is_half_full() {
    let mut world = cluster(CLUSTER_VERSION);
    let (busy, quiet) = (world.user("busy"), world.user("quiet"));
    let call = |world: &mut World, user: &Principal, sandbox: &str| {
        let mut request = create_request(sandbox, sandbox);
        request.actor = Actor::Principal(user.clone().into());
        if let Command::CreateSandbox(create) = &mut request.command {
            create.spec.template_mut().image = "busybox".into();
        }
        world.run(&request).0.map(drop).map_err(|rejection| rejection.code())
    };
    world.state.requests.inflate("busy", 6_000_000, MAX_REQUEST_TABLE_BYTES / 2 - 1);
    assert_eq!(call(&mut world, &busy, "busy/one"), Ok(()));
    assert_eq!(call(&mut world, &busy, "busy/two"), Err("QUOTA_EXCEEDED"));
    world.state.requests.inflate("quiet", 1_000_000, MAX_REQUEST_TABLE_BYTES / 10 - 1);
    assert_eq!(call(&mut world, &quiet, "quiet/one"), Ok(()));
    assert_eq!(call(&mut world, &quiet, "quiet/two"), Err("QUOTA_EXCEEDED"));
}
