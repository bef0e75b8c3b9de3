//! The indexes of warm instances, and the status of each template's pool.
//!
//! A new specification begins a *rollout*: the outdated instances stay claimable until ready ones have replaced them. The
//! API reports the update or build as complete only after that, so no later create gets the old specification. Any other
//! change of the template ends the rollout at once. If new instances fail, the rollout *stalls*: the API responds with that
//! problem, and the outdated instances stay claimable until a new one is ready.

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};
use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};

use crate::encoding::tags;
use crate::image::{Build, BuildProgress};
use crate::spec::SandboxSpec;
use crate::spec::named_template::TemplateName;
use crate::state::{Agent, NamedTemplate, Phase, Sandbox, State};
use crate::values::ids::{AgentId, Label, Revision, SandboxId, Timestamp};
use crate::version::KEPT_POOLS_SINCE;

/// How long after its back-off a full pool still shows its last failure, in nanoseconds.
const FAILURE_SHOWN: i64 = 10 * SECOND;
/// Ends the problem of a pool whose rollout has stalled.
const OUTDATED_SERVE: &str =
    "creates still claim the instances from before the update, until a new one is ready";
/// The first cluster version in which every node waits for a rollout before it responds.
const ROLLOUTS_SINCE: u32 = 17;

#[derive(Clone, Debug, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub(in crate::state) struct WarmIndex {
    /// The instances that are not terminating, by template and version.
    groups: OrdMap<(TemplateName, Revision), Instances>,
    /// The instances that hold an allocation, once for each generation.
    on_agents: OrdMap<AgentId, OrdSet<(SandboxId, u64)>>,
}

/// The instances of one version of a template: one set for each [`Readiness`], oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
struct Instances([OrdSet<(Revision, SandboxId)>; 4]);

/// How many instances of a template's current version are ready, and how many are starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PoolSize {
    pub ready: u32,
    pub starting: u32,
}

/// The condition of a warm instance. [`State::useless_instances`] takes ranges of these, so their order matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    Starting,
    /// It provides the golden memory snapshot, or is about to.
    Golden,
    /// It will never be claimed.
    Broken,
}

/// The position of a sandbox among the warm instances.
pub(in crate::state) type WarmMark = Option<(Readiness, Revision)>;

pub(in crate::state) fn warm_mark(sandbox: &Sandbox) -> WarmMark {
    let is_golden = sandbox.spec.template.is_golden();
    let readiness = match sandbox.status.phase {
        _ if !sandbox.spec.template.is_warm() => return None,
        Phase::Terminating => return None,
        Phase::Pending | Phase::Allocated | Phase::Running if is_golden => Readiness::Golden,
        Phase::Stopped if is_golden && sandbox.status.is_saved() => Readiness::Golden,
        Phase::Running => Readiness::Ready,
        Phase::Pending | Phase::Allocated => Readiness::Starting,
        Phase::Failed | Phase::Lost | Phase::Stopping | Phase::Stopped => Readiness::Broken,
    };
    Some((readiness, sandbox.status.queued))
}

impl WarmIndex {
    pub(in crate::state) fn mark(
        &mut self,
        id: &SandboxId,
        spec: &SandboxSpec,
        before: WarmMark,
        after: WarmMark,
    ) {
        let Some(origin) = spec.template.origin.as_ref().filter(|_| before != after) else { return };
        let name = TemplateName { namespace: spec.name.namespace.clone(), name: origin.name.clone() };
        let key = (name, origin.version);
        let mut group = self.groups.remove(&key).unwrap_or_default();
        if let Some((readiness, age)) = before {
            group.0[readiness as usize].remove(&(age, id.clone()));
        }
        if let Some((readiness, age)) = after {
            group.0[readiness as usize].insert((age, id.clone()));
        }
        if group.0.iter().any(|instances| !instances.is_empty()) {
            self.groups.insert(key, group);
        }
    }

    /// Records that an instance has taken or released an allocation.
    pub(in crate::state) fn hold(&mut self, agent: &AgentId, allocation: (SandboxId, u64), taken: bool) {
        let mut held = self.on_agents.remove(agent).unwrap_or_default();
        if taken {
            held.insert(allocation);
        } else {
            held.remove(&allocation);
        }
        if !held.is_empty() {
            self.on_agents.insert(agent.clone(), held);
        }
    }
}

/// The condition of a template's golden memory snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemorySnapshot {
    /// Its instance is booting, or is being saved.
    Building,
    /// New instances are restored from it.
    Ready,
}

/// The status of a template's warm pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolStatus {
    /// The number of instances that the leader aims for.
    pub target: u32,
    /// The instances that can be claimed.
    pub ready: u32,
    /// The instances that are not ready yet.
    pub starting: u32,
    /// None: its instances are not restored from memory.
    #[serde(with = "tags::MemorySnapshot")]
    pub memory_snapshot: Option<MemorySnapshot>,
    /// The number of consecutive failures of instances.
    pub failures: u32,
    /// Why the pool is not being filled. Empty if nothing is wrong.
    pub problem: String,
    /// The end of the current back-off.
    pub retry_at: Option<Timestamp>,
}

impl PoolStatus {
    /// The status of a pool whose new instances are too slow for the caller of an update to wait for them.
    #[must_use]
    pub fn still_rolling_out(self) -> Self {
        Self { problem: format!("no new instance is ready yet; {OUTDATED_SERVE}"), ..self }
    }
}

impl State {
    /// Whether a template has outdated instances that can be claimed, and no ready one to replace them.
    pub fn has_only_outdated_instances(&self, template: &NamedTemplate) -> bool {
        self.cluster_version() >= KEPT_POOLS_SINCE
            && self.pool_size(template).ready == 0
            && self.outdated_instances(template).next().is_some()
    }

    /// The status of a template's pool at `now`.
    pub fn pool_status(&self, template: &NamedTemplate, now: Timestamp) -> PoolStatus {
        let target = template.target(now);
        let PoolSize { ready, starting } = self.pool_size(template);
        let memory_snapshot = match self.golden_instance(template) {
            Some(golden) if self.is_saved_in_store(golden) => Some(MemorySnapshot::Ready),
            None if !self.lacks_golden_instance(template) => None,
            _ => Some(MemorySnapshot::Building),
        };
        let is_building = memory_snapshot == Some(MemorySnapshot::Building);
        let backoff = template
            .backoff
            .as_ref()
            .filter(|backoff| is_building || ready < target || now < backoff.until.plus(FAILURE_SHOWN));
        let blocked = template.blocked.as_ref().filter(|_| is_building || ready + starting < target);
        let problem = blocked.map(|blocked| &blocked.reason).or(backoff.map(|backoff| &backoff.reason));
        let outdated = self.outdated_instances(template).count() as u32;
        let problem = match problem {
            Some(problem) if outdated > 0 => format!("{problem}; {OUTDATED_SERVE}"),
            problem => problem.cloned().unwrap_or_default(),
        };
        PoolStatus {
            target,
            // Creates claim outdated instances too during a rollout.
            ready: ready + outdated,
            starting,
            memory_snapshot,
            failures: backoff.map_or(0, |backoff| backoff.failures),
            problem,
            retry_at: backoff.map(|backoff| backoff.until).filter(|until| *until > now),
        }
    }

    pub(crate) fn pool_size(&self, template: &NamedTemplate) -> PoolSize {
        let group = self.warm.groups.get(&(template.name.clone(), template.version));
        let count = |readiness: Readiness| group.map_or(0, |group| group.0[readiness as usize].len() as u32);
        PoolSize { ready: count(Readiness::Ready), starting: count(Readiness::Starting) }
    }

    /// The instances of a template's current version that are in this condition, oldest first.
    pub(crate) fn instances<'a>(
        &'a self,
        template: &NamedTemplate,
        readiness: Readiness,
    ) -> impl Iterator<Item = &'a Sandbox> + use<'a> {
        let group = self.warm.groups.get(&(template.name.clone(), template.version));
        let instances = group.into_iter().flat_map(move |group| &group.0[readiness as usize]);
        instances.map(|(_, id)| self.indexed_sandbox(id))
    }

    /// The instances of a template's versions before `version`, oldest first.
    fn groups_before(
        &self,
        name: &TemplateName,
        version: Revision,
    ) -> impl Iterator<Item = &Instances> + use<'_> {
        self.warm.groups.range((name.clone(), 0)..(name.clone(), version)).map(|(_, group)| group)
    }

    fn allows_rollout(&self, template: &NamedTemplate) -> bool {
        let is_stalled = || self.cluster_version() >= KEPT_POOLS_SINCE && self.pool_size(template).ready == 0;
        template.revision == template.version
            && (template.backoff.is_none() || is_stalled())
            && self.cluster_version() >= ROLLOUTS_SINCE
            && self.unconfirmed_restore().is_none()
    }

    /// Whether a create may still claim an instance of a template from before `version`.
    pub(crate) fn has_outdated_instances(&self, name: &TemplateName, version: Revision) -> bool {
        // An outdated instance that is starting may become ready before housekeeping terminates it.
        self.template(name).is_some_and(|template| {
            self.allows_rollout(template)
                && self.groups_before(name, version.min(template.version)).next().is_some()
        })
    }

    /// Whether instances of a template from before `version` are still being replaced. A stalled rollout does not count.
    pub fn is_rolling_out(&self, name: &TemplateName, version: Revision) -> bool {
        self.has_outdated_instances(name, version)
            && self.template(name).is_some_and(|template| template.backoff.is_none())
    }

    /// Like [`Self::is_rolling_out`], for the instances with the image that a finished build has replaced.
    pub fn is_rolling_out_build(&self, namespace: &Label, build: &Build) -> bool {
        let BuildProgress::Finished(time, result) = &build.progress else { return false };
        let Ok(digest) = &result.image else { return false };
        let names = build
            .templates
            .iter()
            .map(|name| TemplateName { namespace: namespace.clone(), name: name.clone() });
        let templates = names
            .filter_map(|name| self.template(&name))
            .filter(|found| self.is_rolling_out(&found.name, found.version));
        let groups = templates.flat_map(|template| self.groups_before(&template.name, template.version));
        groups.flat_map(|group| group.0.iter().flatten()).any(|(_, id)| {
            let instance = self.indexed_sandbox(id);
            let image = instance.spec.template.cluster_image.as_ref();
            instance.created < *time && image.is_none_or(|image| image.digest != *digest)
        })
    }

    /// Whether instances with this template name are ruled out for good, and housekeeping has yet to terminate them.
    pub(crate) fn has_retired_instances(&self, name: &TemplateName) -> bool {
        let template = self.template(name);
        !template.is_some_and(|template| self.allows_rollout(template))
            && self
                .groups_before(name, template.map_or(Revision::MAX, |template| template.version))
                .next()
                .is_some()
    }

    /// The ready instances of earlier versions that can be claimed during a rollout, oldest first.
    pub(crate) fn outdated_instances(
        &self,
        template: &NamedTemplate,
    ) -> impl Iterator<Item = &Sandbox> + use<'_> {
        let groups =
            self.allows_rollout(template).then(|| self.groups_before(&template.name, template.version));
        let ready = groups.into_iter().flatten().flat_map(|group| &group.0[Readiness::Ready as usize]);
        ready.map(|(_, id)| self.indexed_sandbox(id))
    }

    /// The outdated instances without which a pool still has enough ready ones.
    fn replaced_instances(&self, template: &NamedTemplate) -> impl Iterator<Item = &Sandbox> + use<'_> {
        let missing = template.target(self.last_time).saturating_sub(self.pool_size(template).ready);
        let excess = self.outdated_instances(template).count().saturating_sub(missing as usize);
        self.outdated_instances(template).take(excess)
    }

    /// The instance that has a template's golden memory snapshot, or is building it.
    pub(crate) fn golden_instance(&self, template: &NamedTemplate) -> Option<&Sandbox> {
        self.instances(template, Readiness::Golden).next()
    }

    /// Whether a golden instance should be started.
    pub(crate) fn lacks_golden_instance(&self, template: &NamedTemplate) -> bool {
        let instance = &template.spec.instance.template;
        self.volume_store().is_some()
            && instance.options().allows_memory_snapshot()
            && self.golden_instance(template).is_none()
            && self.could_start_saveable(instance)
    }

    /// Why a golden instance will never be of use.
    fn golden_defect(&self, golden: &Sandbox) -> Option<&'static str> {
        let mut pins = self.volumes_of(golden).filter_map(|volume| volume.pinned_to());
        if pins.any(|agent| self.is_lost(agent)) {
            return Some("its agent was lost before its memory snapshot was uploaded");
        }
        self.lacks_compatible_agent(golden).then_some("no agent can restore its memory snapshot")
    }

    /// The warm instances that must go, each with the reason. One may appear several times.
    pub(crate) fn useless_instances(&self) -> impl Iterator<Item = (&Sandbox, &'static str)> {
        let of_groups = self.warm.groups.iter().flat_map(move |((name, version), group)| {
            let (instances, reason) = match self.template(name) {
                None => (&group.0[..], "its template was deleted"),
                Some(template) if template.version != *version && self.allows_rollout(template) => {
                    (&group.0[Readiness::Starting as usize..], "it is outdated")
                }
                Some(template) if template.version != *version => (&group.0[..], "it is outdated"),
                Some(_) => (&group.0[Readiness::Broken as usize..], "it is no longer running"),
            };
            instances.iter().flatten().map(move |(_, id)| (self.indexed_sandbox(id), reason))
        });
        let closed = self.agents_with_instances().filter(|agent| !agent.schedulable());
        let of_agents = closed.flat_map(move |agent| self.instances_on(agent));
        let of_agents = of_agents.filter(|sandbox| sandbox.status.phase != Phase::Terminating);
        let with_devices = self.agents_with_instances().filter(|agent| !agent.held_devices.is_empty());
        let withdrawn = with_devices.flat_map(move |agent| {
            self.instances_on(agent).filter(|sandbox| {
                sandbox.status.phase != Phase::Terminating && !agent.offers_devices_of(sandbox)
            })
        });
        let golden = self.warm.groups.values().flat_map(|group| &group.0[Readiness::Golden as usize]);
        let golden = golden.map(|(_, id)| self.indexed_sandbox(id));
        let defective = golden.filter_map(|golden| Some((golden, self.golden_defect(golden)?)));
        let outdated = self
            .warm
            .groups
            .keys()
            .filter_map(|(name, version)| self.template(name).filter(|now| now.version != *version));
        let replaced = outdated.flat_map(|template| self.replaced_instances(template));
        of_groups
            .chain(replaced.map(|sandbox| (sandbox, "it is outdated")))
            .chain(defective)
            .chain(of_agents.map(|sandbox| (sandbox, "its agent takes no new sandboxes")))
            .chain(withdrawn.map(|sandbox| (sandbox, "its agent no longer offers its device")))
    }

    /// The agents on which warm instances hold allocations.
    pub(crate) fn agents_with_instances(&self) -> impl Iterator<Item = &Agent> {
        self.warm.on_agents.keys().filter_map(|agent| self.agent(agent))
    }

    /// The warm instances that hold an allocation on an agent, including terminating ones.
    pub(crate) fn instances_on<'a>(&'a self, agent: &Agent) -> impl Iterator<Item = &'a Sandbox> + use<'a> {
        let held = self.warm.on_agents.get(&agent.spec.agent_id).into_iter().flatten();
        held.map(|(id, generation)| (self.indexed_sandbox(id), *generation))
            .filter_map(|(sandbox, generation)| (generation == sandbox.status.generation).then_some(sandbox))
    }

    /// Whether any warm instance holds an allocation.
    pub(crate) fn has_warm_instances(&self) -> bool {
        !self.warm.on_agents.is_empty()
    }

    /// How many allocations the warm instances hold.
    pub(crate) fn warm_allocation_count(&self) -> usize {
        self.warm.on_agents.values().map(OrdSet::len).sum()
    }

    /// At least the templates that have or need instances, by name. With virtual machines, any may need a golden one.
    pub(crate) fn active_templates(&self) -> Vec<&NamedTemplate> {
        let is_worth_selecting =
            self.templates().len() > self.agent_count() + 2 * self.templates.pooled.len();
        if !is_worth_selecting || self.agents().any(|agent| agent.spec.runs_virtual_machines()) {
            return self.templates().collect();
        }
        let pooled = self.templates_with_pools().map(|template| &template.name);
        let names: BTreeSet<_> = pooled.chain(&self.templates.saving).collect();
        names.into_iter().filter_map(|name| self.template(name)).collect()
    }

    /// The templates that have warm instances or a target for them, by name.
    pub fn templates_with_pools(&self) -> impl Iterator<Item = &NamedTemplate> {
        let names: BTreeSet<_> =
            self.warm.groups.keys().map(|(name, _)| name).chain(&self.templates.pooled).collect();
        names.into_iter().filter_map(|name| self.template(name))
    }

    /// The earliest time at which a warm pool may need a change.
    pub(in crate::state) fn next_pool_change(&self) -> Option<Timestamp> {
        let now = self.last_time;
        if self.unconfirmed_restore().is_some() {
            return None;
        }
        if self.useless_instances().next().is_some() || (self.has_warm_instances() && !self.nobody_waits()) {
            return Some(now);
        }
        let next_change = |template: &NamedTemplate| {
            let PoolSize { ready, starting } = self.pool_size(template);
            let next_start = template.backoff.as_ref().map_or(now, |backoff| backoff.until);
            match (ready + starting).cmp(&template.target(now)) {
                std::cmp::Ordering::Less => Some(next_start),
                std::cmp::Ordering::Equal if self.lacks_golden_instance(template) => Some(next_start),
                std::cmp::Ordering::Equal => template.next_decay(now),
                std::cmp::Ordering::Greater => Some(now),
            }
        };
        self.active_templates().into_iter().filter_map(next_change).min()
    }
}
