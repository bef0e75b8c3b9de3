//! The stored form of everything that came with cluster version 8. Never regenerate it.

use std::convert::Infallible;

use bytes::Bytes;

use super::*;
use crate::tests::golden::{hex, unhex};

/// One entry, and then the snapshot chunks of its state.
const VERSION_8: &str = include_str!("../golden/version-8.hex");

#[test]
fn version_8_is_applied_as_ever() {
    let lines: Vec<_> = VERSION_8.lines().collect();
    let mut state = State::new();
    state.apply(&Entry::decode(&Bytes::from(unhex(lines[0]))).unwrap(), TERM);
    assert_eq!(state.snapshot_chunks().map(|chunk| hex(&chunk)).collect::<Vec<_>>(), lines[1..]);
    let loaded = State::from_snapshot_chunks(lines[1..].iter().map(|line| Ok::<_, Infallible>(unhex(line))));
    assert!(loaded.unwrap() == state);

    let template = state.template(&name("py")).unwrap();
    assert_eq!((template.hits, template.misses, state.pool_status(template, START).failures), (1, 2, 1));
    let mine = state.sandbox_named(&name("mine")).unwrap();
    assert!(mine.spec.template.is_claimed() && mine.status.is_suspended());
    let options = mine.spec.template.options();
    assert!(options.no_init && options.allow_setuid && options.egress.is_some() && options.idle.is_some());
}

// GENERATE
#[test]
fn generate_version_8() {
    let mut draft = Draft::new(State::new(), START);
    let around = &mut Around::default();
    let mut give = |draft: &mut Draft, command| {
        drop(draft.decide(&Request { actor: Actor::Leader, id: None, command }, around).unwrap())
    };
    let d = &mut draft;
    give(d, Command::CreateCluster { cluster_id: uuid::Uuid::from_u128(0xc1), cluster_version: 8 });
    give(d, Command::RegisterAgent(Box::new(capable_agent("a1", 4))));
    let mut full = TemplateSpec { ttl: Some(3_600 * SECOND), ..spec("serve") };
    let options = SandboxOptions {
        no_init: true,
        allow_setuid: true,
        egress: Some(vec!["192.0.2.0/24".into()]),
        ..idle(IdleAction::Stop)
    };
    let network = Network { mode: Some(NetworkMode::Bridge), ..Network::default() };
    full.instance.template = Template { options: options.stored(), network, ..Template::default() }.into();
    full.instance.home = Some(OwnedVolume::default());
    give(d, define("gone", spec("x"), 0, 0));
    give(d, about("gone", TemplateAction::Delete));
    give(d, define("py", spec("old"), 1, 5));
    give(d, update("py", Some(full), Some(5)));
    give(d, Command::Housekeeping);
    let all: Vec<_> = d.state().sandboxes().cloned().collect();
    give(d, report(&all[0], running()));
    give(d, report(&all[1], ReportedState::StartFailed { reason: "broken".into() }));
    give(d, report(&all[2], ReportedState::StartFailed { reason: "broken".into() }));
    d.decide(&request(with_options(from("py", "mine"), idle(IdleAction::Suspend))), &mut Around::default())
        .unwrap();
    give(d, request(from("py", "missed")).command);
    let mut other = from("py", "other");
    other.spec.template_mut().resources.cpu_millis = 100;
    give(d, request(other).command);
    for command in [Command::SuspendSandbox, Command::ResumeSandbox, Command::SuspendSandbox] {
        give(d, command(by_name("mine")));
    }
    let request = Request { command: define("second", spec("x"), 0, 0), ..request(from("py", "define")) };
    d.decide(&request, &mut Around::default()).unwrap();
    let (entry, _) = draft.seal(TERM);
    let mut state = State::new();
    state.apply(&entry, TERM);
    let lines: Vec<_> = std::iter::once(hex(entry.encoded()))
        .chain(state.snapshot_chunks().map(|chunk| hex(&chunk)))
        .collect();
    std::fs::write("/tmp/version-8.hex", lines.join("\n") + "\n").unwrap();
}
