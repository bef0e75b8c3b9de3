//! The devices of an agent, with their holders.

use std::collections::BTreeMap;

use smol_str::SmolStr;

use crate::state::{Agent, Held, Sandbox, State};

/// A device that an agent offers, or that one of its allocations holds.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AgentDevice<'a> {
    /// Its CDI name.
    pub name: SmolStr,
    /// The sandbox that holds it, with any of its generations.
    pub holder: Option<&'a Sandbox>,
    /// The agent no longer offers it.
    pub is_missing: bool,
}

impl Agent {
    /// Whether it still offers every device that the sandbox holds on it.
    pub(crate) fn offers_devices_of(&self, sandbox: &Sandbox) -> bool {
        sandbox.assigned_devices().iter().all(|name| self.spec.devices().binary_search(name).is_ok())
    }
}

impl State {
    /// The devices of an agent, by name.
    pub fn devices_of<'a>(&'a self, agent: &'a Agent) -> Vec<AgentDevice<'a>> {
        let offered = agent.spec.devices();
        let mut holders: BTreeMap<_, _> = offered.iter().map(|name| (name, None)).collect();
        // Most agents have no device in use, and need no scan. A record that another node has sent lacks this index.
        if self.agent(&agent.spec.agent_id).is_some_and(|own| !own.held_devices.is_empty()) {
            for (sandbox, generation) in self.held_by(&agent.spec.agent_id) {
                let names = sandbox.allocation(generation).into_iter().flat_map(Held::devices);
                holders.extend(names.map(|name| (name, Some(sandbox))));
            }
        }
        let device = |(name, holder): (&SmolStr, _)| AgentDevice {
            name: name.clone(),
            holder,
            is_missing: offered.binary_search(name).is_err(),
        };
        holders.into_iter().map(device).collect()
    }
}
