//! The only writers of records, apart from those of requests and streams. Each removes the old record's index entries and
//! adds the new one's.

use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use sandkeeper_failpoints::{Bug, planted};
use smallvec::SmallVec;

use crate::spec::SandboxSpec;
use crate::status::wait::Need;
use crate::values::ids::{AgentId, Generation, Label, Revision, SandboxId, Timestamp};

use super::bare::{Impossible, NameIndex, packed};
use super::layers::LayerMarks;
use super::listing::{ListIndex, Terms};
use super::templates::warm::{WarmMark, warm_mark};
use super::usage::Counted;
use super::{Agent, Held, Phase, Sandbox, State};

/// A sandbox's index entries. The default has none.
#[derive(Default)]
struct IndexEntries {
    marks: Marks,
    held: SmallVec<Held, 1>,
    live_on: Option<AgentId>,
    terms: Terms,
    layer: LayerMarks,
}

impl IndexEntries {
    fn from_sandbox(sandbox: &Sandbox, list_index: &ListIndex) -> Self {
        Self {
            terms: list_index.terms(sandbox),
            marks: Marks::from_sandbox(sandbox),
            layer: LayerMarks::from_sandbox(sandbox),
            held: sandbox.status.held.clone(),
            live_on: sandbox.live_on().cloned(),
        }
    }
}

/// The index entries that do not concern agents. The default, whose phase is None, stands for a sandbox that is absent.
#[derive(Clone, Copy, Default)]
struct Marks {
    phase: Option<Phase>,

    holds_name: bool,
    expiry: Option<Timestamp>,
    queued: Option<Revision>,
    quota_wait: Option<(Revision, Need)>,
    wait_end: Option<Timestamp>,
    recoverable: bool,
    counted: Counted,
    suspended: bool,
    saved: bool,
    warm: WarmMark,
    /// The size of its labels, which may change.
    label_bytes: u64,
}

impl Marks {
    fn from_sandbox(sandbox: &Sandbox) -> Self {
        let status = &sandbox.status;
        let live = status.phase != Phase::Terminating;
        let waits = status.phase == Phase::Pending;
        Self {
            phase: Some(status.phase),
            holds_name: has_name(status.phase),
            expiry: sandbox.next_expiry().filter(|_| live),
            queued: (waits && status.quota_need().is_none()).then_some(status.queued),
            quota_wait: status.quota_need().map(|need| (status.queued, need)),
            wait_end: status.wait_end(),
            recoverable: status.is_recoverable(),
            counted: Counted::from_status(status),
            suspended: status.is_suspended(),
            saved: status.is_saved(),
            warm: warm_mark(sandbox),
            label_bytes: status.labels.text_bytes() as u64,
        }
    }
}

impl State {
    /// Inserts a sandbox's record.
    ///
    /// # Panics
    /// If its id or name is taken.
    pub(crate) fn put_sandbox(&mut self, sandbox: Sandbox) {
        self.sum.add(|| sandbox.digest());
        self.meter_allocations(&sandbox.spec, 0, sandbox.status.held.len());
        let id = sandbox.id.clone();
        let to_index = (!self.is_bare).then(|| sandbox.clone());
        let old = self.sandboxes.insert(id.clone(), sandbox);
        assert!(old.is_none(), "sandbox {id} is created twice");
        if let Some(sandbox) = to_index {
            self.reindex(
                &id,
                &sandbox.spec,
                &IndexEntries::default(),
                &IndexEntries::from_sandbox(&sandbox, &self.list_index),
            );
        }
    }

    /// Changes a sandbox's record in place, copying it only if it is shared. Returns false if there is none.
    pub(crate) fn change_sandbox(&mut self, id: &SandboxId, change: impl FnOnce(&mut Sandbox)) -> bool {
        let Some(record) = self.sandboxes.get_mut(id) else { return false };
        let before = (!self.is_bare).then(|| IndexEntries::from_sandbox(record, &self.list_index));
        self.sum.remove(|| record.digest());
        let held = record.status.held.len();
        change(record);
        self.sum.add(|| record.digest());
        let after = record.clone();
        self.meter_allocations(&after.spec, held, after.status.held.len());
        if let Some(before) = before {
            self.reindex(id, &after.spec, &before, &IndexEntries::from_sandbox(&after, &self.list_index));
        }
        true
    }

    /// Removes a sandbox's record.
    pub(crate) fn remove_sandbox(&mut self, id: &SandboxId) -> Option<Sandbox> {
        let old = self.sandboxes.remove(id)?;
        self.sum.remove(|| old.digest());
        self.meter_allocations(&old.spec, old.status.held.len(), 0);
        if !self.is_bare {
            self.reindex(
                id,
                &old.spec,
                &IndexEntries::from_sandbox(&old, &self.list_index),
                &IndexEntries::default(),
            );
        }
        Some(old)
    }

    /// Builds all agent and sandbox indexes except those of [`Self::index_names`], and agents' allocated capacity.
    ///
    /// # Errors
    /// If the sandbox records are inconsistent.
    pub(super) fn index_all_but_names(&mut self) -> Result<(), Impossible> {
        let mut agents: BTreeMap<_, _> = std::mem::take(&mut self.agents)
            .into_iter()
            .map(|(id, agent)| (id, AgentAllocations { agent, held: Vec::new() }))
            .collect();
        for (id, sandbox) in &self.sandboxes.clone() {
            let holder = sandbox.live_on().filter(|agent| sandbox.holder() == Some(agent));
            for held in &sandbox.status.held {
                let is_live = holder.is_some() && held.generation == sandbox.status.generation;
                let charged =
                    agents.get_mut(&held.agent).and_then(|agent| agent.charge(held, sandbox, is_live));
                if charged.is_none() {
                    return Err(Impossible(format!(
                        "sandbox {id} holds an allocation that agent {} cannot have provided",
                        held.agent
                    )));
                }
                if sandbox.spec.template.is_warm() {
                    self.warm.hold(&held.agent, (id.clone(), held.generation), true);
                }
            }
            if holder.is_none()
                && let Some(agent) = sandbox.live_on()
            {
                return Err(Impossible(format!(
                    "sandbox {id} is assigned to agent {agent} but holds no allocation there"
                )));
            }
            self.mark(id, &sandbox.spec, Marks::default(), Marks::from_sandbox(sandbox));
            self.layers.update(id, &LayerMarks::default(), &LayerMarks::from_sandbox(sandbox));
        }
        for (id, AgentAllocations { agent, held }) in agents {
            if !held.is_empty() {
                // Already sorted by sandbox id, from the scan above.
                self.held.insert(id, packed(held).collect());
            }
            self.put_agent(agent);
        }
        Ok(())
    }

    /// Builds the name index and the list index.
    ///
    /// # Errors
    /// If two sandboxes have the same name.
    pub fn index_names(&self) -> Result<NameIndex, Impossible> {
        let mut namespaces = BTreeMap::<_, Vec<_>>::new();
        for sandbox in self.sandboxes.values().filter(|sandbox| has_name(sandbox.status.phase)) {
            let name = &sandbox.spec.name;
            namespaces.entry(&name.namespace).or_default().push((name.key(), sandbox.id.clone()));
        }
        let mut index = OrdMap::new();
        for (namespace, mut names) in namespaces {
            // Sort, so that adjacent entries are inserted together.
            names.sort_unstable();
            if let Some(twice) = names.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                let name = &self.indexed_sandbox(&twice[0].1).spec.name;
                return Err(Impossible(format!("two sandboxes have the name {name}")));
            }
            index.insert(namespace.clone(), packed(names).collect());
        }
        Ok(NameIndex { names: index, list_index: ListIndex::from_state(self) })
    }

    /// Updates the indexes from a sandbox's old entries to its new ones.
    fn reindex(&mut self, id: &SandboxId, spec: &SandboxSpec, before: &IndexEntries, after: &IndexEntries) {
        self.mark(id, spec, before.marks, after.marks);
        self.layers.update(id, &before.layer, &after.layer);
        self.list_index.update(id, &before.terms, &after.terms);
        if before.marks.holds_name != after.marks.holds_name {
            let namespace = &spec.name.namespace;
            let names = match self.names.get_mut(namespace) {
                Some(names) => names,
                None => self.names.entry(namespace.clone()).or_default(),
            };
            if after.marks.holds_name {
                let holder = names.insert(spec.name.key(), id.clone());
                assert!(holder.is_none() || before.marks.phase.is_some(), "name {} is taken", spec.name);
            } else {
                names.remove(&spec.name.key());
            }
            if names.is_empty() {
                self.names.remove(namespace);
            }
        }
        for held in before.held.iter().filter(|held| !after.held.contains(held)) {
            self.release(held, id);
            if spec.template.is_warm() {
                self.warm.hold(&held.agent, (id.clone(), held.generation), false);
            }
            if !(planted(Bug::CapacityAtTerminating) && before.marks.phase == Some(Phase::Terminating)) {
                self.charge(held, spec, false);
            }
            if planted(Bug::ReleasedTwice) && after.marks.phase == Some(Phase::Failed) {
                self.charge(held, spec, false);
            }
        }
        if planted(Bug::CapacityAtTerminating) && after.marks.phase == Some(Phase::Terminating) {
            before.held.iter().for_each(|held| self.charge(held, spec, false));
        }
        for held in after.held.iter().filter(|held| !before.held.contains(held)) {
            let allocation = (id.clone(), held.generation);
            if spec.template.is_warm() {
                self.warm.hold(&held.agent, allocation.clone(), true);
            }
            // Avoids `entry`, which searches twice.
            if let Some(of_agent) = self.held.get_mut(&held.agent) {
                of_agent.insert(allocation);
            } else {
                self.held.insert(held.agent.clone(), OrdSet::unit(allocation));
            }
            self.charge(held, spec, true);
        }
        self.count_live(before.live_on.as_ref(), after.live_on.as_ref());
    }

    /// Updates the indexes that do not concern agents or names, from a sandbox's old marks to its new ones.
    fn mark(&mut self, id: &SandboxId, spec: &SandboxSpec, before: Marks, after: Marks) {
        if let Some(phase) = before.phase {
            self.phases[phase as usize] -= 1;
        }
        if let Some(phase) = after.phase {
            self.phases[phase as usize] += 1;
        }
        // A spec never changes in place, so only an insert or a removal changes its part of the sum.
        let kept_before = self.kept_bytes;
        match (before.phase, after.phase) {
            (None, Some(_)) => self.kept_bytes += spec.text_bytes(),
            (Some(_), None) => self.kept_bytes -= spec.text_bytes(),
            _ => {}
        }
        self.kept_bytes = self.kept_bytes + after.label_bytes - before.label_bytes;
        let waits = |phase| u64::from(phase == Some(Phase::Pending));
        let waiting = waits(after.phase).wrapping_sub(waits(before.phase));
        self.recount(spec, before.counted, after.counted, waiting, self.kept_bytes.wrapping_sub(kept_before));
        self.suspended = self.suspended + u64::from(after.suspended) - u64::from(before.suspended);
        self.saved = self.saved + u64::from(after.saved) - u64::from(before.saved);
        self.warm.mark(id, spec, before.warm, after.warm);
        move_in(&mut self.expiries, before.expiry, after.expiry, id);
        move_in(&mut self.wait_ends, before.wait_end, after.wait_end, id);
        let leaves = |marks: Marks| (marks.phase == Some(Phase::Terminating)).then(|| spec.name.clone());
        move_in(&mut self.leaving, leaves(before), leaves(after), id);
        if spec.template.options().egress_options.is_some() {
            let namespace = |marks: Marks| marks.phase.map(|_| spec.name.namespace.clone());
            move_in(&mut self.with_egress_options, namespace(before), namespace(after), id);
        }
        if spec.template.is_job() {
            let placed = |marks: Marks| {
                marks.phase.filter(|phase| *phase != Phase::Pending).map(|_| spec.name.namespace.clone())
            };
            move_in(&mut self.placed_jobs, placed(before), placed(after), id);
        }
        if spec.template.is_one_off() {
            let is_lost = |marks: Marks| marks.phase == Some(Phase::Lost);
            update_member(&mut self.lost_work, is_lost(before), is_lost(after), id);
        }
        if before.phase.is_some() != after.phase.is_some() {
            for image in spec.template.cluster_images() {
                self.sandbox_images.add(image, if after.phase.is_some() { 1 } else { -1 });
            }
        }
        if before.quota_wait != after.quota_wait {
            self.requeue_for_quota(id, &spec.name.namespace, before.quota_wait, after.quota_wait);
        }
        if before.queued != after.queued {
            self.requeue(id, spec, before.queued, after.queued);
        }
        update_member(&mut self.recoverable, before.recoverable, after.recoverable, id);
    }

    /// Removes an allocation from the per-agent index.
    fn release(&mut self, held: &Held, id: &SandboxId) {
        if let Some(of_agent) = self.held.get_mut(&held.agent) {
            of_agent.remove(&(id.clone(), held.generation));
            if of_agent.is_empty() {
                self.held.remove(&held.agent);
            }
        }
    }

    /// Counts each agent's live sandboxes, so that no scan is needed to find those left to mark LOST.
    fn count_live(&mut self, before: Option<&AgentId>, after: Option<&AgentId>) {
        if before == after {
            return;
        }
        for (id, change) in [(before, -1), (after, 1)] {
            let Some(id) = id else { continue };
            // The agent may already have been removed, because it held no allocations.
            if let Some(agent) = self.agents.get_mut(id) {
                let was_unsettled = agent.is_unsettled();
                agent.live = agent.live.saturating_add_signed(change);
                let is_unsettled = agent.is_unsettled();
                if was_unsettled != is_unsettled {
                    self.index_unsettled(id, is_unsettled);
                }
            }
        }
    }

    fn index_unsettled(&mut self, id: &AgentId, unsettled: bool) {
        if unsettled {
            self.unsettled.insert(id.clone());
        } else {
            self.unsettled.remove(id);
        }
    }

    /// Adds one allocation to an agent's sum, or subtracts it.
    fn charge(&mut self, held: &Held, spec: &SandboxSpec, taken: bool) {
        let id = &held.agent;
        let agent = self.agents.get_mut(id).expect("an agent stays in the state while it holds allocations");
        let before = ready_load(agent);
        let was_vacant = agent.is_vacant();
        if taken {
            // The decider has checked that the agent can provide it.
            agent.add_allocation(held, spec.template.resources);
        } else {
            agent.remove_allocation(held, spec.template.resources);
        }
        let after = ready_load(agent);
        let pool = agent.spec.pool.clone();
        if was_vacant != agent.is_vacant()
            && let Some(counts) = self.pools.get_mut(&pool)
        {
            counts.empty = if was_vacant { counts.empty - 1 } else { counts.empty + 1 };
        }
        self.index_ready(&pool, id, before, after);
    }

    fn index_ready(&mut self, pool: &Label, agent: &AgentId, before: Option<u32>, after: Option<u32>) {
        if before == after {
            return;
        }
        let Some(ready) = self.ready.get_mut(pool) else {
            if let Some(load) = after {
                self.ready.insert(pool.clone(), OrdSet::unit((load, agent.clone())));
            }
            return;
        };
        move_in(ready, before, after, agent);
        if ready.is_empty() {
            self.ready.remove(pool);
        }
    }

    /// Inserts or replaces an agent's record.
    pub(crate) fn put_agent(&mut self, agent: Agent) {
        self.remove_agent(&agent.spec.agent_id);
        self.sum.add(|| agent.digest());
        let id = agent.spec.agent_id.clone();
        if self.is_bare {
            self.agents.insert(id, agent);
            return;
        }
        let pool = self.pools.entry(agent.spec.pool.clone()).or_default();
        pool.agents += 1;
        pool.empty += usize::from(agent.is_vacant());
        pool.unavailable += usize::from(!agent.schedulable());
        pool.under_pressure += usize::from(agent.pressure.is_some());
        self.index_unsettled(&id, agent.is_unsettled());
        self.index_ready(&agent.spec.pool, &id, None, ready_load(&agent));
        self.agents.insert(id, agent);
    }

    /// Removes an agent's record.
    pub(crate) fn remove_agent(&mut self, id: &AgentId) {
        if let Some(old) = self.agents.remove(id) {
            self.sum.remove(|| old.digest());
            if self.is_bare {
                return;
            }
            self.index_ready(&old.spec.pool, id, ready_load(&old), None);
            self.index_unsettled(id, false);
            if let Some(pool) = self.pools.get_mut(&old.spec.pool) {
                pool.agents -= 1;
                pool.empty -= usize::from(old.is_vacant());
                pool.unavailable -= usize::from(!old.schedulable());
                pool.under_pressure -= usize::from(old.pressure.is_some());
                if pool.agents == 0 {
                    self.pools.remove(&old.spec.pool);
                }
            }
        }
    }
}

/// An agent and its allocations, accumulated while scanning the sandboxes.
struct AgentAllocations {
    agent: Agent,
    held: Vec<(SandboxId, Generation)>,
}

impl AgentAllocations {
    /// Charges an allocation to the agent. Returns `None` if the agent cannot have provided it.
    fn charge(&mut self, held: &Held, sandbox: &Sandbox, is_live: bool) -> Option<()> {
        self.agent.live += u64::from(is_live);
        self.held.push((sandbox.id.clone(), held.generation));
        self.agent.add_allocation(held, sandbox.spec.template.resources).then_some(())
    }
}

/// Whether a sandbox in this phase holds its name. The name is free as soon as the terminate has committed.
fn has_name(phase: Phase) -> bool {
    match phase {
        Phase::Terminating => planted(Bug::NameFreedTooLate),
        Phase::Failed | Phase::Lost => !planted(Bug::NameFreedTooEarly),
        Phase::Pending | Phase::Allocated | Phase::Running | Phase::Stopping | Phase::Stopped => true,
    }
}

/// Moves a sandbox or an agent from one index key to another.
fn move_in<K: Ord + Clone, Id: Ord + Clone>(
    index: &mut OrdSet<(K, Id)>,
    before: Option<K>,
    after: Option<K>,
    id: &Id,
) {
    if before == after {
        return;
    }
    if let Some(place) = before {
        index.remove(&(place, id.clone()));
    }
    if let Some(place) = after {
        index.insert((place, id.clone()));
    }
}

/// Adds a sandbox to a set or removes it, if its membership has changed.
fn update_member(set: &mut OrdSet<SandboxId>, before: bool, after: bool, id: &SandboxId) {
    if after && !before {
        set.insert(id.clone());
    } else if before && !after {
        set.remove(id);
    }
}

/// An agent's rank among the agents that can take new sandboxes. None if it cannot.
fn ready_load(agent: &Agent) -> Option<u32> {
    (agent.schedulable() && agent.free().slots > 0).then(|| agent.load())
}
