//! The model of allocations: what each generation reserves, and which devices it holds.

use sandkeeper_client::v1::{self, Phase};

use super::{Fold, Record};
use crate::chaos::versions::At;
use crate::chaos::violation::{Breach, Invariant};

/// An unreleased generation.
#[derive(Clone, Debug, PartialEq)]
pub struct Allocation {
    generation: u64,
    agent: String,
    /// The CPU and memory that it takes of its agent.
    reserved: v1::Resources,
    devices: Vec<String>,
}

impl Record {
    pub(super) fn holds(&self, generation: u64) -> bool {
        self.held.iter().any(|held| held.generation == generation)
    }
}

impl Fold {
    /// Whether a sandbox holds a device of an agent at a revision. `None` if the model has forgotten the revision.
    pub fn holds_device(&self, id: &str, agent: &str, device: &str, revision: u64) -> Option<bool> {
        let At::Value(record) = self.sandbox(id, revision) else { return None };
        let mut held = record.iter().flat_map(|record| &record.held);
        Some(held.any(|held| held.agent == agent && held.devices.iter().any(|name| name == device)))
    }

    pub(super) fn allocate(&mut self, event: &v1::Event, record: &mut Record) -> Result<(), Breach> {
        let follows = event.generation == record.seen.generation + 1;
        record.seen.set_phase(Phase::Allocated);
        record.seen.generation = event.generation;
        record.seen.agent_id.clone_from(&event.agent_id);
        record.seen.network = event.network;
        record.seen.host_ports.clone_from(&event.host_ports);
        record.seen.reservation = event.reservation;
        record.seen.assigned_devices.clone_from(&event.assigned_devices);
        let allocation = Allocation {
            generation: event.generation,
            agent: event.agent_id.clone(),
            reserved: reserved(&record.seen),
            devices: event.assigned_devices.clone(),
        };
        self.given.entry(event.sandbox_id.clone()).or_default().push(event.agent_id.clone());
        self.weigh(event.revision, &allocation, 1);
        record.held.push(allocation);
        self.take_devices(event, &record.seen)?;
        check_reservation(event, &record.seen)?;
        if follows {
            Ok(())
        } else {
            Err(Breach::new(Invariant::SingleLife, event, "the generation did not increase by one"))
        }
    }

    /// Gives the allocations the reservation of a resize or a claim. `record` already has the new limits.
    pub(super) fn reserve_again(&mut self, event: &v1::Event, record: &mut Record) -> Result<(), Breach> {
        record.seen.reservation = event.reservation;
        for held in &mut record.held {
            self.weigh(event.revision, held, -1);
            held.reserved = reserved(&record.seen);
            self.weigh(event.revision, held, 1);
        }
        let checked = check_reservation(event, &record.seen);
        if !record.holds(record.seen.generation) {
            record.seen.reservation = None;
        }
        checked
    }

    /// Releases the generation that the event names, if it names one.
    pub(super) fn release(&mut self, event: &v1::Event, record: &mut Record) -> Result<(), Breach> {
        if event.generation == 0 {
            return Ok(());
        }
        let Some(at) = record.held.iter().position(|held| held.generation == event.generation) else {
            let what = format!(
                "it releases generation {}, but the sandbox holds {:?}",
                event.generation, record.held
            );
            return Err(Breach::new(Invariant::Capacity, event, what));
        };
        let released = record.held.remove(at);
        if event.generation == record.seen.generation {
            (record.seen.network, record.seen.host_ports) = record.asked.clone();
            record.seen.reservation = None;
            record.seen.assigned_devices.clear();
        }
        self.weigh(event.revision, &released, -1);
        if let Some(holders) = self.device_holders.get_mut(&released.agent) {
            holders.retain(|device, _| !released.devices.contains(device));
        }
        Ok(())
    }

    fn take_devices(&mut self, event: &v1::Event, sandbox: &v1::Sandbox) -> Result<(), Breach> {
        let holders = self.device_holders.entry(event.agent_id.clone()).or_default();
        for device in &event.assigned_devices {
            if let Some(holder) = holders.insert(device.clone(), event.sandbox_id.clone()) {
                return Err(Breach::new(Invariant::Capacity, event, format!("{holder} holds {device}")));
            }
        }
        let requests = sandbox.options.iter().flat_map(|options| &options.devices);
        let count =
            |request: &String| request.split_once('=').and_then(|(_, count)| count.parse::<usize>().ok());
        let requested: usize = requests.map(|request| count(request).unwrap_or(1)).sum();
        if requested == event.assigned_devices.len() {
            return Ok(());
        }
        let what = format!("it requests {requested} devices, and gets {:?}", event.assigned_devices);
        Err(Breach::new(Invariant::Capacity, event, what))
    }

    fn weigh(&mut self, revision: u64, allocation: &Allocation, sign: i64) {
        let versions = self.agents.entry(allocation.agent.clone()).or_default();
        let mut load = versions.last().copied().unwrap_or_default();
        load.slots += sign;
        load.cpu_millis += sign * allocation.reserved.cpu_millis();
        load.memory_bytes += sign * allocation.reserved.memory_bytes();
        load.devices += sign * i64::try_from(allocation.devices.len()).unwrap_or(i64::MAX);
        versions.push(revision, load);
    }
}

fn reserved(sandbox: &v1::Sandbox) -> v1::Resources {
    sandbox.reservation.or(sandbox.resources).unwrap_or_default()
}

/// Every limit reserves something, and no more than itself.
fn check_reservation(event: &v1::Event, sandbox: &v1::Sandbox) -> Result<(), Breach> {
    let limits = sandbox.resources.unwrap_or_default();
    let reserved = reserved(sandbox);
    let is_share = |amount: i64, limit: i64| (limit.min(1)..=limit).contains(&amount);
    if is_share(reserved.cpu_millis(), limits.cpu_millis())
        && is_share(reserved.memory_bytes(), limits.memory_bytes())
    {
        return Ok(());
    }
    Err(Breach::new(Invariant::Capacity, event, format!("it reserves {reserved:?} of {limits:?}")))
}
