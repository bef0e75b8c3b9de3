//! I3: allocated is the sum of the unreleased allocations and pinned volumes, on every replica, and never over capacity.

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
        if !matches!(event.r#type(), EventType::SandboxAllocated | EventType::VolumeAttached) {
            return Ok(());
        }
        let Some(total) = self.totals.get(&event.agent_id) else { return Ok(()) };
        match fold.load(&event.agent_id, event.revision) {
            At::Value(load) if !load.is_within(*total) => {
                let what = format!("{} has {total:?}, and {load:?} is allocated", event.agent_id);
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
        })
    }

    fn plus(self, other: Self) -> Self {
        Self {
            slots: self.slots + other.slots,
            cpu_millis: self.cpu_millis + other.cpu_millis,
            memory_bytes: self.memory_bytes + other.memory_bytes,
            disk_bytes: self.disk_bytes + other.disk_bytes,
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
