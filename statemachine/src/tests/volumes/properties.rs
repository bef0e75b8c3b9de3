//! Random commands and late offers, checked against a model of the data on the agents.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

const SANDBOXES: [&str; 3] = ["s0", "s1", "s2"];
const AGENTS: [&str; 2] = ["a1", "a2"];

/// The data of a volume is a number that every write replaces. A checkpoint's name ends with it.
#[derive(Default)]
struct Model {
    /// The sandboxes are virtual machines.
    has_vms: bool,
    /// For each memory image, the data of its sandbox's volumes when it was saved. The machine volume comes first.
    images: BTreeMap<String, Vec<u64>>,
    restores: usize,
    writes: u64,
    /// What each volume must contain at its next start.
    expected: BTreeMap<VolumeId, u64>,
    /// What agents have under each pin.
    copies: BTreeMap<(VolumeId, Timestamp), u64>,
    /// Offers that were made. Each may arrive late, and more than once.
    offers: Vec<CheckpointOffer>,
    /// Checkpoints that garbage collection would have marked.
    garbage: BTreeSet<String>,
    /// Every upload, with its owner and sequence.
    uploads: Vec<(String, VolumeId, u64)>,
}

fn data_of(checkpoint: Option<&Checkpoint>) -> u64 {
    checkpoint.map_or(0, |checkpoint| checkpoint.name.rsplit('-').next().unwrap().parse().unwrap())
}

impl Model {
    fn copy(&mut self, volume: &Volume) -> &mut u64 {
        let key = (volume.id, volume.pin.as_ref().unwrap().since);
        self.copies.entry(key).or_insert_with(|| data_of(volume.head.as_ref()))
    }

    /// A generation starts, reads its volumes and writes to them.
    fn run(&mut self, state: &State, sandbox: &Sandbox, held: &Held) {
        for volume in state.volumes_of(sandbox) {
            assert_eq!((volume.attached, volume.pinned_to()), (Some(held.generation), Some(&held.agent)));
            self.writes += 1;
            let new = self.writes;
            let found = std::mem::replace(self.copy(volume), new);
            let expected = self.expected.insert(volume.id, new);
            assert!(
                Some(found) == expected || volume.name.kind == VolumeKind::Machine,
                "volume {} lost data",
                volume.name
            );
        }
    }

    fn data(&mut self, state: &State, sandbox: &Sandbox) -> Vec<u64> {
        state.volumes_of(sandbox).map(|volume| *self.copy(volume)).collect()
    }

    /// Whether a starting generation finds the memory image that it needs. Its disks must then be those of the image.
    fn finds_memory(&mut self, state: &State, sandbox: &Sandbox) -> bool {
        let Some(memory) = state.saved_memory(sandbox) else { return true };
        let (found, saved) = (self.data(state, sandbox), &self.images[&memory.key]);
        assert!(found[0] != saved[0] || found == *saved, "memory is restored with other disks");
        self.restores += usize::from(found == *saved);
        found == *saved
    }

    fn capture(&mut self, volume: &Volume, now: Timestamp) {
        let name = format!("{}-{}", self.uploads.len(), self.copy(volume));
        self.uploads.push((name.clone(), volume.id, volume.checkpoints + 1));
        self.offers.push(offer_of(volume, Some(checkpoint(&name, now))));
    }

    fn command(&mut self, world: &mut World, (what, a, b): (u8, usize, usize)) -> Option<Command> {
        let (text, id) = (SANDBOXES[a % SANDBOXES.len()], AGENTS[b % AGENTS.len()]);
        let state = &world.state;
        let sandbox = state.sandboxes().nth(a % state.sandbox_count().max(1));
        let volume = state.volumes().nth(b % state.volume_count().max(1));
        let policy = |create| with_image(if b % 3 == 0 { create } else { recreated(create) });
        Some(match what {
            0 | 1 => make(policy(with_home(text))),
            2 => make(policy(CreateSandbox { wait: Some(SECOND), ..with_mount(text, "data", "/data") })),
            3 => create_volume("data", None, (a % 2 == 0).then_some("golden")),
            4 | 5 => stop(text),
            6..=8 => {
                Command::StartSandbox { target: by_name(text), wait: b % 2 == 0, mode: None, queue: None }
            }
            9 => Command::ResetSandbox(by_name(text)),
            10 => set_env(text, "K", id),
            11 => terminate(by_name(text)),
            12 => fork(text, SANDBOXES[b % SANDBOXES.len()]),
            13 => lose(id),
            14 | 15 => Command::RegisterAgent(Box::new(if self.has_vms {
                vm_agent(id, "q7")
            } else {
                volume_agent(id, 4)
            })),
            16 => drain(id, a % 2 == 0),
            17 | 18 => Command::UncordonAgent(agent_id(id)),
            19 => Command::RemoveAgentDiscardingVolumes { agent: agent_id(id), fenced: true },
            20 | 21 => Command::RecoverSandbox {
                sandbox_id: sandbox?.id.clone(),
                generation: sandbox?.status.generation,
            },
            22 => about_volume(VolumeCommand::Unpin(volume?.name.clone())),
            23 => about_volume(VolumeCommand::Delete(volume?.name.clone())),
            24 => about_volume(VolumeCommand::Resize {
                name: volume?.name.clone(),
                size_bytes: volume?.size_bytes + GIB,
            }),
            25 => about_volume(VolumeCommand::RequestCheckpoint(volume?.name.clone())),
            26 => create_snapshot("golden", &volume?.name.short(), None),
            27 => about_volume(VolumeCommand::DeleteSnapshot(snapshot_name("golden"))),
            28 | 29 => {
                world.now = world.now.plus(40 * SECOND);
                Command::Housekeeping
            }
            30..=35 => {
                self.capture(volume.filter(|volume| volume.pin.is_some())?, world.now);
                about_volume(VolumeCommand::Offer(self.offers.last().filter(|_| what > 31)?.clone()))
            }
            36 | 37 => about_volume(VolumeCommand::Offer(self.offers.iter().rev().nth(a % 4)?.clone())),
            52..=59 => suspend(text),
            60..=65 => resume(text),
            66 => start_cold(text),
            67 => fork_step(text, SANDBOXES[b % SANDBOXES.len()], Some(ForkMemory::Save)),
            68 | 69 => fork_step(text, SANDBOXES[b % SANDBOXES.len()], Some(ForkMemory::Copy)),
            _ => self.agent_acts(state, sandbox?, b)?,
        })
    }

    /// The agent of a sandbox's oldest generation does what the state asks, or fails to.
    fn agent_acts(&mut self, state: &State, sandbox: &Sandbox, dice: usize) -> Option<Command> {
        let held = sandbox.status.held.first().filter(|held| !state.is_lost(&held.agent))?;
        let phase = (held.generation == sandbox.status.generation).then_some(sandbox.status.phase);
        let reported = match (phase, dice % 8) {
            (Some(Phase::Allocated), 1) if self.has_vms => {
                ReportedState::StartFailed { reason: "no store".into() }
            }
            (Some(Phase::Allocated | Phase::Lost), _) if !self.finds_memory(state, sandbox) => {
                ReportedState::MemoryLost { reason: "missing".into() }
            }
            // The guest continues, and the report does not arrive.
            (Some(Phase::Allocated), 2) if state.saved_memory(sandbox).is_some() => {
                self.run(state, sandbox, held);
                return None;
            }
            (Some(Phase::Running), 1..)
                if self.has_vms && (sandbox.status.is_suspended() || dice % 8 == 1) =>
            {
                self.run(state, sandbox, held);
                let (key, data) = (self.writes.to_string(), self.data(state, sandbox));
                self.images.insert(key.clone(), data);
                saved(&key)
            }
            (Some(Phase::Allocated), 0) => ReportedState::AdmissionRefused { reason: "busy".into() },
            (Some(Phase::Running), 0) => ReportedState::Exited {
                exit_code: Some(1),
                reason: String::new(),
                expired: false,
                lease_over: false,
            },
            (Some(Phase::Allocated | Phase::Running | Phase::Lost), _) => {
                self.run(state, sandbox, held);
                running()
            }
            _ => ReportedState::Absent,
        };
        Some(report(sandbox, held, reported))
    }

    /// Only a broken pin may set a volume back.
    fn observe(&mut self, state: &State, entry: &Entry) {
        for event in &entry.events {
            let (EventKind::Volume(change), Some(subject)) = (&event.kind, &event.header.subject.volume)
            else {
                continue;
            };
            if let (VolumeEvent::Created { .. } | VolumeEvent::PinBroken { .. }, Some(volume)) =
                (&**change, state.volume(&subject.id()))
            {
                self.expected.insert(volume.id, data_of(volume.head.as_ref()));
            }
        }
        let roots: BTreeSet<_> = state.referenced_checkpoints().map(|root| root.name.clone()).collect();
        assert!(roots.is_disjoint(&self.garbage), "a checkpoint is referenced after it was garbage");
        let open: BTreeMap<_, _> = state.open_uploads().collect();
        let dead = |(name, owner, sequence): &&(String, VolumeId, u64)| {
            !roots.contains(name) && open.get(owner).is_none_or(|first| sequence < first)
        };
        self.garbage.extend(self.uploads.iter().filter(dead).map(|(name, ..)| name.clone()));
    }
}

fn check_records(state: &State) {
    for volume in state.volumes() {
        let mounts_it =
            |sandbox: &&Sandbox| sandbox.spec.template.mounts().iter().any(|mount| mount.volume == volume.id);
        let users: Vec<_> = state.sandboxes().filter(mounts_it).collect();
        assert!(users.iter().map(|user| &user.id).eq(&volume.holder), "{}", volume.name);
        assert!(volume.holder.is_some() || volume.name.kind == VolumeKind::Named);
        let held = users.first().map_or(&[][..], |user| &user.status.held);
        assert_eq!(volume.attached, held.first().map(|held| held.generation));
        assert!(held.len() <= 2 && held.iter().all(|held| Some(&held.agent) == volume.pinned_to()));
        assert!(volume.pinned_to().is_none_or(|agent| state.agent(agent).is_some()));
        if volume.name.kind == VolumeKind::Machine && volume.attached.is_none() && volume.memory.is_none() {
            assert_eq!((&volume.pin, &volume.head), (&None, &None));
        }
        assert!(
            volume.head.as_ref().is_none_or(|head| head.vm_written.is_none() || volume.vm_written.is_some())
        );
    }
    for agent in state.agents() {
        let there = state.volumes().filter(|volume| volume.pinned_to() == Some(&agent.spec.agent_id));
        let disk = state.disk_of(agent);
        assert_eq!(disk.allocated, there.map(|volume| volume.size_bytes).sum::<u64>());
        assert!(disk.allocated <= disk.total);
    }
    for sandbox in state.sandboxes() {
        let (status, has_memory) = (&sandbox.status, state.saved_memory(sandbox).is_some());
        assert!(status.phase != Phase::Stopped || status.is_saved() == has_memory);
        assert!(status.phase != Phase::Running || !has_memory);
        assert!(status.phase != Phase::Stopped || status.held.is_empty());
        assert!(status.phase != Phase::Stopping || !status.held.is_empty());
    }
}

fn follow(mut world: World, mut model: Model, steps: Vec<(u8, usize, usize)>) -> Model {
    for step in steps {
        let Some(command) = model.command(&mut world, step) else { continue };
        let (_, entry) = world.run(&Request { actor: Actor::Leader, id: None, command });
        model.observe(&world.state, &entry);
        check_records(&world.state);
    }
    let chunks = world.state.snapshot_chunks().map(Ok::<_, std::io::Error>);
    assert!(State::from_snapshot_chunks(chunks).unwrap() == world.state);
    model
}

#[test]
fn memory_is_restored_only_with_the_disks_that_it_was_saved_with() {
    let restores = std::cell::Cell::new(0);
    proptest!(tests::seeded(150), |(steps in prop::collection::vec((0..90_u8, 0..24_usize, 0..24_usize), 150..300))| {
        let model = follow(vm_cluster(), Model { has_vms: true, ..Model::default() }, steps);
        restores.set(restores.get() + model.restores);
    });
    assert!(restores.get() > 100, "only {} restores were checked", restores.get());
}

proptest! {
    #![proptest_config(tests::seeded(300))]

    #[test]
    fn a_volume_has_one_writer_and_loses_data_only_by_a_broken_pin(
        steps in prop::collection::vec((0..52_u8, 0..24_usize, 0..24_usize), 50..200),
    ) {
        follow(cluster(), Model::default(), steps);
    }
}
