//! I3: allocated is the sum of the unreleased allocations and pinned volumes, on every replica, and never over capacity.
//! No device has two holders.

use std::collections::HashMap;

use sandkeeper_client::v1::{self, EventType};

use crate::chaos::fold::{Fold, Load};
use crate::chaos::versions::At;
use crate::chaos::violation::{Breach, Invariant};

/// The total capacity of each agent.
#[derive(Debug, Default)]
pub struct Totals {
    totals: HashMap<String, Load>,
}

impl Totals {
    /// Checks that an allocation fits at its revision.
    ///
    /// # Errors
    /// If it does not.
    pub fn fits(&self, fold: &Fold, event: &v1::Event) -> Result<(), Breach> {
        let agent = match event.r#type() {
            EventType::SandboxAllocated | EventType::VolumeAttached => event.agent_id.clone(),
            // A resize and a claim can raise a reservation.
            EventType::SandboxUpdated | EventType::SandboxClaimed => {
                let At::Value(Some(record)) = fold.sandbox(&event.sandbox_id, event.revision) else {
                    return Ok(());
                };
                record.seen.agent_id.clone()
            }
            _ => return Ok(()),
        };
        let Some(total) = self.totals.get(&agent) else { return Ok(()) };
        match fold.load(&agent, event.revision) {
            At::Value(load) if !load.is_within(*total) => {
                let what = format!("{agent} has {total:?}, and {load:?} is allocated");
                Err(Breach::new(Invariant::Capacity, event, what))
            }
            _ => Ok(()),
        }
    }

    /// Checks a replica's capacity response against the history at its revision. Returns all breaches.
    pub fn told(&mut self, fold: &Fold, node: usize, answer: &v1::GetCapacityResponse) -> Vec<Breach> {
        let revision = answer.revision;
        let breach = |what: String| {
            Breach::of(Invariant::Capacity, format!("n{node} at revision {revision}: {what}")).at(revision)
        };
        let mut breaches = Vec::new();
        let mut sum = Load::default();
        for agent in &answer.agents {
            let (total, allocated) = (Load::of(agent.total.as_ref()), Load::of(agent.allocated.as_ref()));
            self.totals.insert(agent.agent_id.clone(), total);
            sum = sum.plus(allocated);
            let id = &agent.agent_id;
            if !allocated.is_within(total) {
                breaches.push(breach(format!("{id} has {total:?}, and {allocated:?} is allocated")));
            }
            let mut allocated = allocated;
            for device in agent.devices.iter().filter(|device| !device.sandbox_id.is_empty()) {
                allocated.devices += 1;
                if fold.holds_device(&device.sandbox_id, id, &device.name, revision) == Some(false) {
                    breaches.push(breach(format!("{id} has {device:?}, which the history does not assign")));
                }
            }
            if let At::Value(expected) = fold.load(id, revision)
                && expected != allocated
            {
                breaches.push(breach(format!(
                    "{id} has allocated {allocated:?}, and its unreleased allocations and pinned volumes are {expected:?}"
                )));
            }
        }
        let told = Load::of(answer.allocated.as_ref());
        if told != sum {
            breaches.push(breach(format!("{told:?} is allocated, and the sum of all agents is {sum:?}")));
        }
        if let At::Value(count) = fold.count(revision)
            && count != answer.sandboxes
        {
            breaches.push(breach(format!(
                "{} sandboxes are reported, but the history has {count}",
                answer.sandboxes
            )));
        }
        breaches
    }
}

impl Load {
    fn of(wire: Option<&v1::Capacity>) -> Self {
        let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        wire.map_or_else(Self::default, |wire| Self {
            slots: number(wire.slots),
            cpu_millis: number(wire.cpu_millis),
            memory_bytes: number(wire.memory_bytes),
            disk_bytes: number(wire.disk_bytes),
            devices: 0,
        })
    }

    fn plus(self, other: Self) -> Self {
        Self {
            slots: self.slots + other.slots,
            cpu_millis: self.cpu_millis + other.cpu_millis,
            memory_bytes: self.memory_bytes + other.memory_bytes,
            disk_bytes: self.disk_bytes + other.disk_bytes,
            devices: self.devices + other.devices,
        }
    }

    fn is_within(self, total: Self) -> bool {
        self.slots <= total.slots
            && self.cpu_millis <= total.cpu_millis
            && self.memory_bytes <= total.memory_bytes
            && self.disk_bytes <= total.disk_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{
        allocated, attached_volume, created, event, fold, of_volume, removed,
    };

    fn answer(revision: u64, slots: u64, sandboxes: u64) -> v1::GetCapacityResponse {
        let allocated = Some(v1::Capacity { slots, ..v1::Capacity::default() });
        let total = Some(v1::Capacity { slots: 1, ..v1::Capacity::default() });
        let agent = v1::Agent { agent_id: "a".into(), total, allocated, ..v1::Agent::default() };
        v1::GetCapacityResponse { revision, allocated, agents: vec![agent], sandboxes, ..Default::default() }
    }

    #[test]
    fn reported_capacity_must_match_the_history() {
        let fold = fold(&[created(1, "x"), allocated(2, "x", 1), removed(3, "x", 1)]);
        let mut totals = Totals::default();
        assert!(totals.told(&fold, 0, &answer(2, 1, 1)).is_empty());
        assert!(totals.told(&fold, 0, &answer(3, 0, 0)).is_empty());
        assert_eq!(totals.told(&fold, 0, &answer(3, 1, 0)).len(), 1, "it was released");
        assert_eq!(totals.told(&fold, 0, &answer(2, 1, 2)).len(), 1, "there is one");
        assert_eq!(
            totals.told(&fold, 0, &answer(2, 2, 1)).len(),
            2,
            "more than there is, and than was given"
        );
    }

    #[test]
    fn a_volume_takes_disk_space_for_as_long_as_it_is_pinned() {
        let released = v1::Event { generation: 1, ..event(5, EventType::AllocationReleased, "x") };
        let later =
            [released, of_volume(6, EventType::VolumeDetached), of_volume(7, EventType::VolumeUnpinned)];
        let fold = fold(&[&attached_volume(), &later[..]].concat());
        let breaches = |revision, disk_bytes, total| {
            let [allocated, total] = [disk_bytes, total]
                .map(|disk_bytes| Some(v1::Capacity { disk_bytes, ..v1::Capacity::default() }));
            let agent = v1::Agent { agent_id: "a".into(), total, allocated, ..v1::Agent::default() };
            let answer = v1::GetCapacityResponse { allocated, agents: vec![agent], ..answer(revision, 0, 1) };
            Totals::default().told(&fold, 0, &answer).len()
        };
        assert_eq!((breaches(6, 16, 16), breaches(7, 0, 16)), (0, 0));
        assert_eq!(breaches(6, 0, 16), 1, "it is detached, but still pinned");
        assert_eq!(breaches(7, 16, 16), 1, "it is unpinned");
        assert_eq!(breaches(6, 16, 15), 1, "the disk is too small");
    }

    /// The event that creates a sandbox with 1 CPU and one device.
    fn created_with_device(revision: u64, id: &str) -> v1::Event {
        let mut event = created(revision, id);
        let sandbox = event.sandbox.get_or_insert_default();
        sandbox.resources = Some(cpu(1_000));
        sandbox.options.get_or_insert_default().devices.push("gpu".to_owned());
        event
    }

    fn cpu(millis: i64) -> v1::Resources {
        v1::Resources { cpu_millis: Some(millis), memory_bytes: None }
    }

    fn with_device(revision: u64, id: &str, reserved_millis: i64) -> v1::Event {
        let assigned_devices = vec!["a/gpu=0".to_owned()];
        v1::Event { assigned_devices, reservation: Some(cpu(reserved_millis)), ..allocated(revision, id, 1) }
    }

    #[test]
    fn a_device_has_one_holder_until_it_is_released() {
        let history = [created_with_device(1, "x"), with_device(2, "x", 50), created_with_device(3, "y")];
        assert!(fold(&history).apply(&with_device(4, "y", 50)).is_err());
        assert!(fold(&history).apply(&allocated(4, "y", 1)).is_err(), "it requests a device");
        let mut released = fold(&[&history[..], &[removed(4, "x", 1)]].concat());
        assert_eq!(released.apply(&with_device(5, "y", 50)), Ok(()));
        assert_eq!(released.holds_device("x", "a", "a/gpu=0", 3), Some(true));
        assert_eq!(released.holds_device("x", "a", "a/gpu=0", 5), Some(false));
    }

    #[test]
    fn an_allocation_weighs_its_reservation_which_is_a_share_of_its_limit() {
        let reserving = |millis| {
            let mut fold = fold(&[created_with_device(1, "x")]);
            fold.apply(&with_device(2, "x", millis)).ok()?;
            let At::Value(load) = fold.load("a", 2) else { return None };
            Some(load.cpu_millis)
        };
        assert_eq!([0, 50, 1_000, 1_001].map(reserving), [None, Some(50), Some(1_000), None]);
    }

    #[test]
    fn an_allocation_has_to_fit() {
        let second = allocated(4, "y", 1);
        let good = fold(&[created(1, "x"), allocated(2, "x", 1)]);
        let mut totals = Totals::default();
        totals.told(&good, 0, &answer(2, 1, 1));
        assert_eq!(totals.fits(&good, &allocated(2, "x", 1)), Ok(()));
        let over = fold(&[created(1, "x"), allocated(2, "x", 1), created(3, "y"), second.clone()]);
        assert!(totals.fits(&over, &second).is_err());
    }
}
