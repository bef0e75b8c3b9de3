use std::collections::BTreeMap;

use sandkeeper_statemachine::{Actor, AgentSpec, Capacity, Command, Mode, TextMap};
use test_lives::world::{World, agent, create_request};

use super::*;

const OLD: &str = "2020-01-01T00:00:00Z";
const NEW: &str = "2021-01-01T00:00:00Z";

fn create(world: &mut World, namespace: &str, name: &str, mode: Mode, labels: &[(&str, &str)]) -> SandboxId {
    let request = create_request(Actor::Client("test".into()), name, |create| {
        create.spec.name.namespace = namespace.parse().unwrap();
        create.spec.mode = mode;
        create.labels = labels.iter().copied().collect::<TextMap>();
    });
    world.run_create(&request).0
}

fn filter(namespace: &str, selector: &str) -> Filter {
    let wire = v1::ListSandboxesRequest {
        namespace: namespace.into(),
        selector: selector.into(),
        ..Default::default()
    };
    Filter::decode(&wire).unwrap()
}

/// The ids on each page of a list by id.
async fn pages(state: &State, filter: &Filter, size: usize) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    let mut after = None;
    loop {
        let PageById { sandboxes: found, next } = by_id(state, filter, after, size).await;
        pages.push(found.into_iter().map(|sandbox| sandbox.sandbox_id).collect());
        after = next;
        if after.is_none() {
            return pages;
        }
    }
}

fn matching(state: &State, filter: &Filter) -> Vec<String> {
    state.sandboxes().filter(|sandbox| filter.matches(sandbox)).map(|found| found.id.to_string()).collect()
}

#[tokio::test]
async fn pages_join_to_the_whole_list() {
    let mut world = World::with_agent();
    for index in 0..7 {
        let mode = if index % 2 == 0 { Mode::Fast } else { Mode::Strong };
        create(&mut world, "default", &format!("sb-{index}"), mode, &[]);
    }
    for filter in [Filter::default(), filter("default", "")] {
        for size in 1..=8 {
            let pages = pages(&world.state, &filter, size).await;
            assert!(pages.iter().all(|page| (1..=size).contains(&page.len())));
            assert_eq!(pages.concat(), matching(&world.state, &filter), "pages of {size}");
        }
    }
}

#[tokio::test]
async fn a_page_is_bounded_by_bytes() {
    let mut world = World::with_agent();
    for index in 0..70 {
        world.create_large(&format!("sb-{index}"), 60 * 1024);
    }
    let PageById { sandboxes: found, next: last } = by_id(&world.state, &Filter::default(), None, 5000).await;
    assert!(last.is_some());
    let bytes: usize = found.iter().map(Message::encoded_len).sum();
    assert!((MAX_PAGE_BYTES..MAX_PAGE_BYTES + 100 * 1024).contains(&bytes), "{bytes}");
}

#[tokio::test]
async fn the_recorded_start_and_template_take_precedence() {
    let mut world = World::with_agent();
    for (name, started, template) in [
        ("late", "2030-01-01T00:00:00.000001Z", "a"),
        ("early", "2001-01-01T00:00:00Z", "a"),
        ("unreadable", "yesterday", "b"),
    ] {
        let labels = [("sandkeeper/started-at", started), ("sandkeeper/template", template)];
        create(&mut world, "default", name, Mode::Fast, &labels);
    }
    for (template, since_micros, expected) in [
        ("", 0, &["early", "unreadable", "late"][..]),
        ("a", 0, &["early", "late"]),
        ("", 1_893_456_000_000_001, &["late"]),
        ("", 1_893_456_000_000_002, &[]),
    ] {
        let wire = v1::ListSandboxesRequest {
            namespace: "default".into(),
            by_start: Some(v1::StartOrder { template: template.into(), since_micros, ..Default::default() }),
            ..Default::default()
        };
        let order = crate::services::convert::sandbox::list::start_order(&wire).unwrap().unwrap();
        let PageByStart { sandboxes: found, positions } =
            by_start(&world.state, &Filter::decode(&wire).unwrap(), &order, 3).await;
        assert_eq!(found.iter().map(|sandbox| sandbox.name.as_str()).collect::<Vec<_>>(), expected);
        assert_eq!((positions.start_micros.len(), positions.next), (expected.len(), None));
    }
}

/// The namespace `large` has more sandboxes than a page skips, and `small` has ten, whose ids sort last.
fn large_world() -> World {
    let mut world = World::with_agent();
    let capacity = Capacity { slots: 4_096, cpu_millis: 64_000, memory_bytes: 1 << 36 };
    let first = (*world.state.agent(&agent()).unwrap().spec).clone();
    for number in 0..5 {
        let spec = AgentSpec { agent_id: format!("b{number}").parse().unwrap(), capacity, ..first.clone() };
        let actor = Actor::Agent(spec.agent_id.clone());
        world.run(Command::RegisterAgent(Box::new(spec)), actor);
    }
    for index in 0..MAX_SKIPPED + 1_000 {
        let rarity = if index % 2_000 == 0 { "rare" } else { "usual" };
        // Each half is too large to sort.
        let (half, started) = if index < 8_500 { ("old", OLD) } else { ("new", NEW) };
        let labels = [("team", "web"), (rarity, "yes"), (half, "yes"), ("sandkeeper/started-at", started)];
        create(&mut world, "large", &format!("sb-{index}"), Mode::Fast, &labels);
    }
    for index in 0..3_000 {
        create(&mut world, "other", &format!("sb-{index}"), Mode::Fast, &[]);
    }
    for index in 0..10 {
        create(&mut world, "small", &format!("sb-{index}"), Mode::Strong, &[("team", "web")]);
    }
    world
}

#[tokio::test]
async fn the_work_for_a_page_is_bounded_in_a_large_cluster() {
    let state = large_world().state;
    usual_filters_examine_only_their_matches(&state);
    a_scan_by_id_continues_without_naming_foreign_sandboxes(&state).await;
    a_scan_by_start_continues(&state).await;
    common_conditions_are_intersected(&state);
}

fn usual_filters_examine_only_their_matches(state: &State) {
    let listing = state.listing();
    let of = |wire| Filter::decode(&wire).unwrap();
    let labels = BTreeMap::from([("team".into(), "web".into()), ("rare".into(), "yes".into())]);
    for (filter, count) in [
        (filter("small", ""), 10),
        (filter("small", "team=web"), 10),
        (filter("", "rare in (yes,no)"), 9),
        (filter("large", "team=db"), 0),
        (filter("large", "sandkeeper/snapshot"), 0),
        (of(v1::ListSandboxesRequest { label_selector: labels, ..Default::default() }), 9),
        (of(v1::ListSandboxesRequest { phases: vec![v1::Phase::Failed.into()], ..Default::default() }), 0),
        (of(v1::ListSandboxesRequest { agent_id: "a2".into(), ..Default::default() }), 0),
    ] {
        assert_eq!(listing.by_id(&filter.search(), None).count(), count, "{filter:?}");
    }
    let search = filter("large", "team=web,rare=yes").search();
    assert_eq!(listing.by_start(&search, &StartOrder::default()).count(), 9);
}

async fn a_scan_by_id_continues_without_naming_foreign_sandboxes(state: &State) {
    // The index does not know which sandboxes have a key.
    let filter = filter("large", "rare");
    let pages = pages(state, &filter, 100).await;
    assert_eq!((pages.len(), pages.concat()), (2, matching(state, &filter)));
    let mut neutral = 0;
    for first in state.sandboxes().take(40) {
        let next = by_id(state, &filter, Some(first.id.clone()), 100).await.next.unwrap();
        match state.sandbox(&next) {
            Some(named) => assert_eq!(named.spec.name.namespace.as_str(), "large"),
            None => neutral += 1,
        }
        let mut found = by_id(state, &filter, Some(next.clone()), 100).await.sandboxes.into_iter();
        let mut rest = state.sandboxes_after(Some(&next)).filter(|sandbox| filter.matches(sandbox));
        assert_eq!(found.next().map(|it| it.sandbox_id), rest.next().map(|it| it.id.to_string()));
    }
    assert!(neutral > 0, "no page ended after a foreign sandbox");
}

async fn a_scan_by_start_continues(state: &State) {
    let filter = filter("large", "rare");
    let mut order = StartOrder::default();
    let PageByStart { sandboxes: first, positions } = by_start(state, &filter, &order, 100).await;
    let next = positions.next.unwrap();
    order.after =
        Some(StartPosition { start_micros: next.start_micros, id: next.sandbox_id.parse().unwrap() });
    let PageByStart { sandboxes: second, positions } = by_start(state, &filter, &order, 100).await;
    assert_eq!(positions.next, None);
    let mut ids: Vec<_> = first.into_iter().chain(second).map(|sandbox| sandbox.sandbox_id).collect();
    ids.sort();
    assert_eq!(ids, matching(state, &filter));
}

fn common_conditions_are_intersected(state: &State) {
    let listing = state.listing();
    for newest_first in [true, false] {
        let mut order = StartOrder::default();
        order.newest_first = newest_first;
        let count = |selector| listing.by_start(&filter("large", selector).search(), &order).count();
        assert_eq!(count("team=web,old=yes"), 8_500);
        assert_eq!(count("new=yes,old=yes"), 1);
    }
}
