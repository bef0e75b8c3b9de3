//! Histories for the tests of the invariants.

use std::collections::HashMap;
use std::time::Duration;

use sandkeeper_client::v1::{self, EventType, Phase};

use crate::chaos::fold::Fold;
use crate::chaos::record::{Action, Operation, Outcome};
use crate::chaos::violation::Check;
use crate::chaos::volumes::model::{Model, Step};
use crate::chaos::volumes::write_log::{Position, Run, Runs};

/// An event about sandbox `id`, named as its id in namespace "ns".
pub fn event(revision: u64, kind: EventType, id: &str) -> v1::Event {
    v1::Event {
        revision,
        r#type: kind.into(),
        sandbox_id: id.to_owned(),
        namespace: "ns".to_owned(),
        name: format!("name-of-{id}"),
        ..v1::Event::default()
    }
}

/// The event that creates a sandbox, by request `c-{id}`.
pub fn created(revision: u64, id: &str) -> v1::Event {
    let name = format!("name-of-{id}");
    let sandbox = v1::Sandbox {
        sandbox_id: id.to_owned(),
        namespace: "ns".to_owned(),
        name,
        phase: Phase::Pending.into(),
        revision,
        ..v1::Sandbox::default()
    };
    let request_id = format!("c-{id}");
    v1::Event { sandbox: Some(sandbox), request_id, ..event(revision, EventType::SandboxCreated, id) }
}

/// The event that assigns a generation to agent "a".
pub fn allocated(revision: u64, id: &str, generation: u64) -> v1::Event {
    let agent_id = "a".to_owned();
    v1::Event { generation, agent_id, ..event(revision, EventType::SandboxAllocated, id) }
}

/// The event that removes a sandbox and releases its generation.
pub fn removed(revision: u64, id: &str, generation: u64) -> v1::Event {
    v1::Event { generation, ..event(revision, EventType::SandboxRemoved, id) }
}

/// An event about volume "v", of 16 bytes, on agent "a" and generation 1 of sandbox "x".
pub fn of_volume(revision: u64, kind: EventType) -> v1::Event {
    let volume = v1::Volume { volume_id: "v".to_owned(), size_bytes: 16, ..v1::Volume::default() };
    v1::Event { volume: Some(volume), agent_id: "a".to_owned(), generation: 1, ..event(revision, kind, "x") }
}

/// A history of four events in which volume "v" is attached to sandbox "x".
pub fn attached_volume() -> Vec<v1::Event> {
    let (volume, attached) =
        (of_volume(1, EventType::VolumeCreated), of_volume(4, EventType::VolumeAttached));
    vec![volume, created_with_volume(2, "x"), allocated(3, "x", 1), attached]
}

/// The event that creates a sandbox with volume "v".
pub fn created_with_volume(revision: u64, id: &str) -> v1::Event {
    let mut event = created(revision, id);
    let mount = v1::VolumeMount { volume_id: "v".to_owned(), ..v1::VolumeMount::default() };
    event.sandbox.get_or_insert_default().volumes.push(mount);
    event
}

/// A model whose only volume, "v", has these steps, all on agent "a".
pub fn volume_with(steps: impl IntoIterator<Item = Step>) -> Model {
    let mut model = Model::default();
    let volume = model.volumes.entry("v".to_owned()).or_default();
    volume.steps = (1..).zip(steps).collect();
    model.agents = volume.writers().map(|writer| (writer.to_owned(), "a".to_owned())).collect();
    model
}

/// The name and write log of a run that syncs three records.
pub const FIRST: (&str, &str) = ("x.1.home.0", "1.00 found 0 -\n1.10 wrote 1\n1.20 wrote 2\n1.30 wrote 3\n");

/// Checkpoint `cN` ends with record N of [`FIRST`].
pub fn contents() -> HashMap<String, Position> {
    (1..=3).map(|number| (format!("c{number}"), Position { number, run: FIRST.0.into() })).collect()
}

/// The number of checks that failed.
pub fn failed(checks: &[Check]) -> usize {
    checks.iter().filter(|(_, result)| result.is_err()).count()
}

/// The runs with these names and write logs.
pub fn runs(logs: &[(&str, &str)]) -> Runs {
    let mut runs = Runs::default();
    for (name, log) in logs {
        runs.by_name.insert((*name).to_owned(), Run::parse(name, log).expect("the log has a line"));
    }
    runs
}

/// The model of a valid history.
pub fn fold(events: &[v1::Event]) -> Fold {
    let mut fold = Fold::default();
    for event in events {
        fold.apply(event).expect("the history is good");
    }
    fold
}

/// An operation of an arbitrary client.
pub fn operation(action: Action, floor: u64, outcome: Outcome) -> Operation {
    let (began, ended) = (Duration::ZERO, Duration::ZERO);
    Operation { client: "c".to_owned(), node: 0, action, began, ended, floor, outcome }
}

/// A linearizable read's options.
pub fn linearizable() -> v1::ReadOptions {
    v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), min_revision: 0 }
}

/// A local read's options.
pub fn local(min_revision: u64) -> v1::ReadOptions {
    v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision }
}
