//! The part of a spec that many sandboxes have in common, and how they come to share it in memory
//! (`docs/decisions/043-shared-templates.md`).

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::Label;
use crate::network::Network;
use crate::spec::{Labels, Resources, Shape};
use crate::state::SandboxRecord;
use crate::text_map::TextMap;

/// How many templates, and how many sets of labels, are at hand. One that is new is compared with each of them.
const RECENT: usize = 8;

/// What a sandbox runs, and where it may.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template {
    /// The image. A runtime that runs programs of its machine refuses a sandbox that has one.
    pub image: String,
    /// The program and its first arguments; empty: the image's.
    pub command: Vec<String>,
    /// Further arguments.
    pub args: Vec<String>,
    /// The environment.
    pub envs: TextMap,
    /// Empty: the runtime's choice.
    pub working_dir: String,
    /// Its ports that are reached from outside.
    pub ports: Vec<u16>,
    /// How it is connected, and where its ports are reached.
    pub network: Network,
    /// What it takes beside its slot.
    pub resources: Resources,
    /// The pool of agents to choose from.
    pub pool: Label,
    /// Only agents that bear all of these.
    pub agent_selector: Labels,
}

impl Default for Template {
    /// Asks for nothing, in the default pool.
    fn default() -> Self {
        Self {
            image: String::new(),
            command: Vec::new(),
            args: Vec::new(),
            envs: TextMap::new(),
            working_dir: String::new(),
            ports: Vec::new(),
            network: Network::default(),
            resources: Resources::default(),
            pool: Label::default_name(),
            agent_selector: Labels::new(),
        }
    }
}

impl Template {
    /// What decides where it fits: sandboxes of one shape stand in one queue, in whatever order they name their ports.
    pub fn shape(&self) -> Shape {
        let mut ports = self.ports.clone();
        ports.sort_unstable();
        Shape {
            pool: self.pool.clone(),
            has_image: !self.image.is_empty(),
            resources: self.resources,
            ports,
            network: self.network.clone(),
            agent_selector: self.agent_selector.clone(),
        }
    }
}

/// The templates and labels that were used last. No part of what replicas agree on: it only puts equal values in each other's place.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interner {
    templates: VecDeque<Arc<Template>>,
    labels: VecDeque<Labels>,
}

impl Interner {
    /// Lets a new record share what it has in common with those before it.
    pub(crate) fn intern(&mut self, record: &mut SandboxRecord) {
        intern(&mut self.templates, &mut record.spec.equal_mut().template);
        if !record.status.labels.is_empty() {
            intern(&mut self.labels, &mut record.status.labels);
        }
    }
}

/// `recent`: the one that was used last is the first.
fn intern<T: Clone + Eq>(recent: &mut VecDeque<T>, value: &mut T) {
    let place = recent.iter().position(|known| known == value);
    if let Some(known) = place.and_then(|place| recent.remove(place)) {
        *value = known;
    }
    recent.truncate(RECENT - 1);
    recent.push_front(value.clone());
}

/// States are equal whatever they have at hand.
#[cfg(test)]
impl PartialEq for Interner {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_stays_at_hand_and_the_rest_is_let_go() {
        let mut recent = VecDeque::new();
        let mut interned = |number: usize| {
            let mut value = Arc::new(number);
            intern(&mut recent, &mut value);
            assert_eq!(*value, number);
            value
        };
        let (often, once) = (interned(0), interned(1));
        for other in 2..=RECENT {
            assert!(Arc::ptr_eq(&interned(0), &often));
            assert_eq!(Arc::strong_count(&once), 2);
            interned(other);
        }
        assert_eq!(Arc::strong_count(&once), 1);
    }
}
