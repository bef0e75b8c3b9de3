//! Finds the physical devices among the names of CDI files. Pure.
//!
//! A file may name one device several times, and give a name to several devices together. Their nodes tell them apart:
//!
//! ```text
//! 0, GPU-4cf8…   nvidia0                aliases: the longest name is offered
//! all            nvidia0 nvidia1        it only combines others: not offered
//! MIG-1f2e…      nvidia2 cap21 cap22    partitions: each has nodes of its own
//! MIG-77ab…      nvidia2 cap30 cap31
//! 2              nvidia2                their parent has none: not offered
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::edits::{Edits, NodeId};

/// A name in a file, whose edits the host can satisfy.
#[derive(Debug)]
pub(crate) struct Device {
    /// `KIND=NAME`.
    pub(crate) name: String,
    pub(crate) edits: Edits,
    /// The edits of its file, which all devices of that file share.
    pub(crate) common: Arc<Edits>,
}

/// A device with the nodes that identify it.
struct Candidate {
    device: Device,
    nodes: BTreeSet<NodeId>,
}

impl Candidate {
    fn new(device: Device) -> Self {
        Self { nodes: &device.edits.node_ids() - &device.common.node_ids(), device }
    }

    fn is_alias_of(&self, other: &Self) -> bool {
        self.nodes == other.nodes && (!self.nodes.is_empty() || self.device.edits == other.device.edits)
    }

    /// Whether smaller devices have all of its nodes.
    fn combines(&self, all: &[Self]) -> bool {
        let parts = all
            .iter()
            .filter(|part| part.nodes.len() < self.nodes.len() && part.nodes.is_subset(&self.nodes));
        let covered: BTreeSet<_> = parts.flat_map(|part| &part.nodes).collect();
        !covered.is_empty() && covered.len() == self.nodes.len()
    }
}

/// Returns each physical device once, with its exclusive nodes marked.
pub(crate) fn select(mut named: Vec<Device>) -> Vec<Device> {
    named.retain(|device| !device.name.ends_with("=all"));
    // An index may mean another device tomorrow. A UUID or a serial number does not, and is longer.
    named.sort_by_cached_key(|device| (Reverse(device.name.len()), device.name.clone()));
    let mut distinct: Vec<Candidate> = Vec::new();
    for candidate in named.into_iter().map(Candidate::new) {
        if !distinct.iter().any(|earlier| candidate.is_alias_of(earlier)) {
            distinct.push(candidate);
        }
    }
    let combining: Vec<bool> = distinct.iter().map(|candidate| candidate.combines(&distinct)).collect();
    let single: Vec<_> = distinct
        .into_iter()
        .zip(combining)
        .filter_map(|(candidate, combines)| (!combines).then_some(candidate))
        .collect();

    let mut users = BTreeMap::<NodeId, usize>::new();
    for id in single.iter().flat_map(|candidate| &candidate.nodes) {
        *users.entry(*id).or_default() += 1;
    }
    let physical = single.into_iter().filter_map(|Candidate { mut device, nodes }| {
        for node in &mut device.edits.nodes {
            node.is_exclusive = nodes.contains(&node.id) && users.get(&node.id) == Some(&1);
        }
        (nodes.is_empty() || device.edits.nodes.iter().any(|node| node.is_exclusive)).then_some(device)
    });
    physical.collect()
}
