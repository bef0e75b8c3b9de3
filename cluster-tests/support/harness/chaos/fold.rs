//! The reference model: folds the history into a state, and shares no code with the product.

mod allocations;
mod rest;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use sandkeeper_client::v1::{self, EventType, Phase, Suspension};

use self::allocations::Allocation;
use super::versions::{At, Versions};
use super::violation::{Breach, Invariant};
use super::volumes::model::Model;

/// The number of past revisions that are kept. No response lags further.
const KEPT: u64 = 40_000;
/// Revisions between prunings.
const FORGET_EVERY: u64 = 5_000;

/// What the model knows of a sandbox.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The clients' view, except for untracked fields (endpoints, reasons, exit codes).
    pub seen: v1::Sandbox,
    /// Unreleased generations.
    pub held: Vec<Allocation>,
    /// The requested network and host ports. They are shown while the current generation has none.
    asked: (i32, BTreeMap<i32, i32>),
    /// A suspension outlasts the loss of the agent, but not the generation.
    suspended: bool,
    /// It is stopped, and continues from its memory.
    saved: bool,
    /// Its idle timeout has suspended or stopped it.
    idle: bool,
}

/// The resources allocated on an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Slots.
    pub slots: i64,
    /// Thousandths of a CPU.
    pub cpu_millis: i64,
    /// Bytes.
    pub memory_bytes: i64,
    /// The total size of the pinned volumes.
    pub disk_bytes: i64,
    /// The number of held devices.
    pub devices: i64,
}

/// The modelled state at every recent revision.
#[derive(Debug, Default)]
pub struct Fold {
    head: u64,
    time: i64,
    sandboxes: HashMap<String, Versions<Option<Arc<Record>>>>,
    /// Sandbox IDs by namespace, ordered by the revision of their removal. That is `u64::MAX` while they exist.
    spaces: HashMap<String, BTreeSet<(u64, String)>>,
    /// Live sandboxes by namespace and name.
    names: HashMap<(String, String), Versions<Option<String>>>,
    agents: BTreeMap<String, Versions<Load>>,
    /// The current holder of each device, by agent and device.
    device_holders: HashMap<String, HashMap<String, String>>,
    /// The number of sandboxes.
    count: Versions<u64>,
    /// The agents to which each sandbox was ever assigned.
    given: HashMap<String, Vec<String>>,
    /// Removed sandboxes, with their revisions.
    gone: VecDeque<(u64, String)>,
    volumes: Model,
}

impl Fold {
    /// The newest revision.
    pub fn head(&self) -> u64 {
        self.head
    }

    /// The time of the newest event, in Unix nanoseconds.
    pub fn time(&self) -> i64 {
        self.time
    }

    /// The volumes at the newest revision.
    pub fn volumes(&self) -> &Model {
        &self.volumes
    }

    /// A sandbox at a revision.
    pub fn sandbox(&self, id: &str, revision: u64) -> At<Option<Arc<Record>>> {
        match self.sandboxes.get(id).map(|versions| versions.at(revision)) {
            Some(At::Value(record)) => At::Value(record.clone()),
            // It may have existed and been pruned entirely.
            None if revision + KEPT < self.head + FORGET_EVERY => At::Forgotten,
            Some(At::Forgotten) => At::Forgotten,
            Some(At::Nothing) | None => At::Value(None),
        }
    }

    /// Whether a sandbox was present at some revision of a range, and whether it was absent at some. `None` if unknown.
    pub fn presence(&self, id: &str, from: u64, to: u64) -> Option<(bool, bool)> {
        let Some(versions) = self.sandboxes.get(id) else { return Some((false, true)) };
        let found = versions.between(from, to)?;
        let count = found.iter().filter(|found| found.is_some_and(Option::is_some)).count();
        Some((count > 0, count < found.len()))
    }

    /// The holder of a name at a revision.
    pub fn named(&self, namespace: &str, name: &str, revision: u64) -> At<Option<String>> {
        match self.names.get(&(namespace.to_owned(), name.to_owned())).map(|versions| versions.at(revision)) {
            Some(At::Value(holder)) => At::Value(holder.clone()),
            Some(At::Forgotten) => At::Forgotten,
            Some(At::Nothing) | None => At::Value(None),
        }
    }

    /// All holders of a name in a range of revisions. An inner `None` means it was free. An outer `None` means unknown.
    pub fn holders(&self, namespace: &str, name: &str, from: u64, to: u64) -> Option<Vec<Option<String>>> {
        let Some(versions) = self.names.get(&(namespace.to_owned(), name.to_owned())) else {
            return Some(vec![None]);
        };
        let found = versions.between(from, to)?;
        Some(found.into_iter().map(|holder| holder.cloned().flatten()).collect())
    }

    /// The sandboxes of a namespace at a revision, without warm instances. `None` if the model has forgotten the revision.
    pub fn of_namespace(&self, namespace: &str, revision: u64) -> Option<Vec<Arc<Record>>> {
        if revision + KEPT < self.head {
            return None;
        }
        let mut found = Vec::new();
        let ids =
            self.spaces.get(namespace).into_iter().flat_map(|ids| ids.range((revision, String::new())..));
        for versions in ids.filter_map(|(_, id)| self.sandboxes.get(id)) {
            match versions.at(revision) {
                At::Value(Some(record)) if !record.seen.warm => found.push(record.clone()),
                At::Forgotten => return None,
                _ => {}
            }
        }
        Some(found)
    }

    /// All current sandboxes.
    pub fn live(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.sandboxes.values().filter_map(|versions| versions.last()?.as_ref())
    }

    /// The running sandboxes that have volumes, by id.
    pub fn running_writers(&self) -> Vec<v1::Sandbox> {
        let running = self.live().map(|record| &record.seen).filter(|seen| seen.phase() == Phase::Running);
        let mut writers: Vec<_> = running.filter(|seen| !seen.volumes.is_empty()).cloned().collect();
        writers.sort_by(|a, b| a.sandbox_id.cmp(&b.sandbox_id));
        writers
    }

    /// The resources allocated on an agent at a revision.
    pub fn load(&self, agent: &str, revision: u64) -> At<Load> {
        match self.agents.get(agent).map(|versions| versions.at(revision)) {
            Some(At::Value(load)) => At::Value(*load),
            Some(At::Forgotten) => At::Forgotten,
            Some(At::Nothing) | None => At::Value(Load::default()),
        }
    }

    /// The number of sandboxes at a revision.
    pub fn count(&self, revision: u64) -> At<u64> {
        match self.count.at(revision) {
            At::Value(count) => At::Value(*count),
            At::Nothing => At::Value(0),
            At::Forgotten => At::Forgotten,
        }
    }

    /// Whether a sandbox was ever assigned to an agent. `None` if it was pruned or never existed.
    pub fn was_given(&self, id: &str, agent: &str) -> Option<bool> {
        self.given.get(id).map(|agents| agents.iter().any(|given| given == agent))
    }

    /// Applies the next event.
    ///
    /// # Errors
    /// If the event is impossible.
    pub fn apply(&mut self, event: &v1::Event) -> Result<(), Breach> {
        (self.head, self.time) = (event.revision, event.time);
        let done = match (&event.volume, &event.volume_snapshot) {
            (Some(volume), _) => self.change_volume(event, volume),
            (_, Some(snapshot)) => {
                self.volumes.apply_snapshot(event, snapshot);
                Ok(())
            }
            _ if event.r#type() == EventType::SandboxCreated => self.create(event),
            // A job outlives its sandbox.
            _ if (EventType::JobSubmitted..=EventType::JobCallbackFinished).contains(&event.r#type()) => {
                Ok(())
            }
            _ if !event.sandbox_id.is_empty() => self.change(event),
            _ => Ok(()),
        };
        if self.head.is_multiple_of(FORGET_EVERY) {
            self.forget(self.head.saturating_sub(KEPT));
        }
        done
    }

    fn change_volume(&mut self, event: &v1::Event, volume: &v1::Volume) -> Result<(), Breach> {
        let holds = |id: &str, generation| {
            let record = self.sandboxes.get(id).and_then(|versions| versions.last()?.as_ref());
            record.is_some_and(|record| record.holds(generation))
        };
        let before = self.volumes.pinned(&volume.volume_id);
        let done = self.volumes.apply(event, volume, holds);
        for (pin, sign) in [(before, -1), (self.volumes.pinned(&volume.volume_id), 1)] {
            let Some((agent, bytes)) = pin else { continue };
            let versions = self.agents.entry(agent).or_default();
            let mut load = versions.last().copied().unwrap_or_default();
            load.disk_bytes += sign * bytes.cast_signed();
            versions.push(event.revision, load);
        }
        done
    }

    fn create(&mut self, event: &v1::Event) -> Result<(), Breach> {
        let seen = event.sandbox.clone().unwrap_or_default();
        let id = event.sandbox_id.clone();
        if self.sandboxes.contains_key(&id) {
            return Err(Breach::new(Invariant::Durable, event, "a sandbox is created twice"));
        }
        let named = self.take_name(event);
        let exclusive = self.volumes_are_free(event, &seen);
        let asked = (seen.network, seen.host_ports.clone());
        let record = Record { seen, held: Vec::new(), asked, suspended: false, saved: false, idle: false };
        self.spaces.entry(event.namespace.clone()).or_default().insert((u64::MAX, id.clone()));
        self.put(event.revision, &id, Some(record));
        self.count.push(event.revision, self.count.last().copied().unwrap_or(0) + 1);
        named.and(exclusive)
    }

    fn take_name(&mut self, event: &v1::Event) -> Result<(), Breach> {
        let names = self.names.entry((event.namespace.clone(), event.name.clone())).or_default();
        let before = names.last().cloned().flatten();
        names.push(event.revision, Some(event.sandbox_id.clone()));
        let Some(other) = before else { return Ok(()) };
        Err(Breach::new(Invariant::Durable, event, format!("its name is in use by {other}")))
    }

    /// The instance keeps its ID, its creation time and its allocation, and takes the rest from the request.
    fn claim(&mut self, event: &v1::Event, record: &mut Record) -> Result<(), Breach> {
        self.free_name(event, record);
        let named = self.take_name(event);
        let instance = std::mem::take(&mut record.seen);
        record.seen = v1::Sandbox {
            phase: instance.phase,
            agent_id: instance.agent_id,
            generation: instance.generation,
            create_timestamp: instance.create_timestamp,
            network: instance.network,
            host_ports: instance.host_ports,
            assigned_devices: instance.assigned_devices,
            warm: false,
            claimed: true,
            ..event.sandbox.clone().unwrap_or_default()
        };
        let reserved = self.reserve_again(event, record);
        if record.seen.phase() == Phase::Running {
            return named.and(reserved);
        }
        Err(Breach::new(Invariant::OneOwner, event, "the instance is not running"))
    }

    /// A sandbox holds its volumes from its creation until it is gone.
    fn volumes_are_free(&self, event: &v1::Event, new: &v1::Sandbox) -> Result<(), Breach> {
        for v1::VolumeMount { volume_id, .. } in &new.volumes {
            let holds =
                |other: &&Arc<Record>| other.seen.volumes.iter().any(|mount| mount.volume_id == *volume_id);
            if let Some(holder) = self.live().find(holds) {
                let what = format!("its volume {volume_id} is held by {}", holder.seen.sandbox_id);
                return Err(Breach::new(Invariant::OneWriter, event, what));
            }
        }
        Ok(())
    }

    fn put(&mut self, revision: u64, id: &str, record: Option<Record>) {
        self.sandboxes.entry(id.to_owned()).or_default().push(revision, record.map(Arc::new));
    }

    fn change(&mut self, event: &v1::Event) -> Result<(), Breach> {
        let id = &event.sandbox_id;
        let Some(record) = self.sandboxes.get(id).and_then(|versions| versions.last().cloned().flatten())
        else {
            return Err(Breach::new(Invariant::Durable, event, "the sandbox does not exist"));
        };
        let mut record = (*record).clone();
        record.seen.revision = event.revision;
        let before = record.rest();
        let done = self.transition(event, &mut record);
        record.suspended &= matches!(record.seen.phase(), Phase::Running | Phase::Lost);
        record.saved &= record.seen.phase() == Phase::Stopped;
        record.follow_rest(before, event);
        if event.r#type() == EventType::SandboxRemoved {
            let left = std::mem::take(&mut record.held);
            self.free_name(event, &record);
            self.put(event.revision, id, None);
            self.count.push(event.revision, self.count.last().copied().unwrap_or(0).saturating_sub(1));
            self.gone.push_back((event.revision, id.clone()));
            if let Some(ids) = self.spaces.get_mut(&event.namespace) {
                ids.remove(&(u64::MAX, id.clone()));
                ids.insert((event.revision, id.clone()));
            }
            done?;
            if left.is_empty() {
                return Ok(());
            }
            return Err(Breach::new(
                Invariant::Capacity,
                event,
                format!("the sandbox is removed but still holds {left:?}"),
            ));
        }
        self.put(event.revision, id, Some(record));
        done
    }

    fn transition(&mut self, event: &v1::Event, record: &mut Record) -> Result<(), Breach> {
        match event.r#type() {
            EventType::SandboxAllocated => return self.allocate(event, record),
            EventType::SandboxRunning => {
                record.seen.set_phase(Phase::Running);
                return record.is_current(event);
            }
            EventType::SandboxFailed => {
                record.seen.set_phase(Phase::Failed);
                return self.release(event, record);
            }
            EventType::SandboxClaimed => return self.claim(event, record),
            EventType::SandboxSuspended if record.seen.phase() == Phase::Stopped => record.saved = true,
            EventType::SandboxSuspended => record.suspended = true,
            // A save that has begun is finished first.
            EventType::SandboxResumed => record.suspended &= record.saves_memory(),
            EventType::SandboxSaved => {
                record.seen.set_phase(Phase::Stopped);
                record.saved = true;
                return self.release(event, record);
            }
            EventType::SandboxLost => record.seen.set_phase(Phase::Lost),
            EventType::SandboxReset | EventType::SandboxStarted => record.seen.set_phase(Phase::Pending),
            EventType::SandboxStopping => record.seen.set_phase(Phase::Stopping),
            EventType::SandboxStopped => {
                record.seen.set_phase(Phase::Stopped);
                if !record.held.is_empty() {
                    let what = format!("the sandbox is stopped but still holds {:?}", record.held);
                    return Err(Breach::new(Invariant::Capacity, event, what));
                }
            }
            EventType::SandboxTerminating => {
                self.free_name(event, record);
                record.seen.set_phase(Phase::Terminating);
            }
            EventType::SandboxUpdated => {
                update(&mut record.seen, event);
                if event.changed.iter().any(|field| field == "resources") {
                    return self.reserve_again(event, record);
                }
            }
            EventType::AllocationReleased => {
                self.release(event, record)?;
                let moves = matches!(record.seen.phase(), Phase::Allocated | Phase::Running | Phase::Lost);
                if moves && event.generation == record.seen.generation {
                    record.seen.set_phase(Phase::Pending);
                }
            }
            EventType::SandboxRemoved => return self.release(event, record),
            _ => {}
        }
        Ok(())
    }

    fn free_name(&mut self, event: &v1::Event, record: &Record) {
        let name = (record.seen.namespace.clone(), record.seen.name.clone());
        if let Some(names) = self.names.get_mut(&name)
            && names.last().cloned().flatten().as_ref() == Some(&event.sandbox_id)
        {
            names.push(event.revision, None);
        }
    }

    fn forget(&mut self, before: u64) {
        while self.gone.front().is_some_and(|(revision, _)| *revision < before) {
            if let Some((_, id)) = self.gone.pop_front() {
                self.sandboxes.remove(&id);
                self.given.remove(&id);
            }
        }
        self.spaces.values_mut().for_each(|ids| ids.retain(|(removed, _)| *removed >= before));
        self.sandboxes.values_mut().for_each(|versions| versions.forget_before(before));
        self.names.values_mut().for_each(|versions| versions.forget_before(before));
        self.agents.values_mut().for_each(|versions| versions.forget_before(before));
        self.count.forget_before(before);
    }
}

impl Record {
    /// Whether it is suspended or stopped.
    pub fn is_paused(&self) -> bool {
        self.suspended || self.seen.phase() == Phase::Stopped
    }

    fn saves_memory(&self) -> bool {
        self.seen.options.as_ref().is_some_and(|options| options.save_memory)
    }

    fn is_current(&self, event: &v1::Event) -> Result<(), Breach> {
        if event.generation == self.seen.generation {
            return Ok(());
        }
        let what =
            format!("generation {} is announced, and {} is current", event.generation, self.seen.generation);
        Err(Breach::new(Invariant::SingleLife, event, what))
    }

    /// How a sandbox in a response differs from this record, if it does.
    pub fn differs(&self, told: &v1::Sandbox) -> Option<String> {
        let mut expected = self.seen.clone();
        if matches!(expected.phase(), Phase::Pending | Phase::Stopped) {
            expected.agent_id.clear();
        }
        if self.suspended && expected.phase() == Phase::Running {
            expected.set_phase(Phase::Suspended);
            expected.set_suspension(if self.saves_memory() {
                Suspension::Saving
            } else {
                Suspension::Frozen
            });
        }
        if self.saved {
            expected.set_phase(Phase::Suspended);
            expected.set_suspension(Suspension::Saved);
        }
        expected.idle_timed_out = self.idle && expected.phase() != Phase::Lost;
        // The model does not track these.
        expected.cause = told.cause;
        expected.has_kept_files = told.has_kept_files;
        expected.endpoints.clone_from(&told.endpoints);
        expected.reason.clone_from(&told.reason);
        expected.saved_on_machine.clone_from(&told.saved_on_machine);
        expected.exit_code = told.exit_code;
        expected.running_timestamp = told.running_timestamp;
        expected.restart_count = told.restart_count;
        expected.termination_grace = told.termination_grace;
        (expected != *told).then(|| format!("told {told:?}, expected {expected:?}"))
    }
}

fn update(seen: &mut v1::Sandbox, event: &v1::Event) {
    let Some(values) = &event.sandbox else { return };
    for field in &event.changed {
        match field.as_str() {
            "expire_time" => seen.expire_time = values.expire_time,
            "envs" => seen.envs.extend(values.envs.clone()),
            "labels" => seen.labels.clone_from(&values.labels),
            "resources" => seen.resources = values.resources,
            "failure_policy" => seen.failure_policy = values.failure_policy,
            "recovery_timeout_seconds" => seen.recovery_timeout_seconds = values.recovery_timeout_seconds,
            _ => {}
        }
    }
}
