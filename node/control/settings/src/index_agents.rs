//! The setting `index_agents`.

use std::collections::BTreeSet;

use sandkeeper_statemachine::{AgentId, InvalidName};

/// The agents that may index any image. The default is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexAgents {
    is_all: bool,
    named: BTreeSet<AgentId>,
}

impl IndexAgents {
    /// Adds an agent's id, or `*` for all agents.
    ///
    /// # Errors
    /// If it is neither.
    pub fn add(&mut self, entry: &str) -> Result<(), InvalidName> {
        if entry == "*" {
            self.is_all = true;
        } else {
            self.named.insert(entry.parse()?);
        }
        Ok(())
    }

    /// Whether it names no agent.
    pub fn is_empty(&self) -> bool {
        !self.is_all && self.named.is_empty()
    }

    /// Whether it names this agent.
    pub fn contains(&self, agent: &AgentId) -> bool {
        self.is_all || self.named.contains(agent)
    }
}
