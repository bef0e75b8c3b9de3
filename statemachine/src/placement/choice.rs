//! Chooses among the agents that fit: responsive ones first, then those that are not busy, then the one with the volumes,
//! then those with the image, and then by the leader's [`Placement`].

use super::constraints::Constraints;
use super::fit::{fit, fits_when_empty};
use super::volumes;
use crate::context::{DecisionContext, Placement};
use crate::spec::shared_spec::{Shape, SharedSpec};
use crate::state::{Agent, State};
use crate::values::ids::AgentId;

/// If more agents have the image, only a rotating sample of this size is compared. The result is nearly as good.
const COMPARED_WITH_IMAGE: usize = 64;
/// If no sampled agent fits, this many of the pool's agents are searched, in strategy order. A longer search would cost
/// more than the cached image saves.
const SEARCHED_FOR_IMAGE: usize = 512;

/// The leader's preferences among agents that fit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Preference<'a> {
    /// The agents that are known to have the image, sorted by name.
    pub with_image: Option<&'a [AgentId]>,
    pub strategy: Placement,
    /// The number of candidates to skip, wrapping around at the end.
    pub passed_over: u64,
    /// The sandbox can wait in a queue, which is better than a silent agent.
    pub can_wait: bool,
    pub constraints: Constraints<'a>,
}

impl<'a> Preference<'a> {
    /// For a sandbox of this spec.
    pub(crate) fn new(context: &'a dyn DecisionContext, spec: &SharedSpec) -> Self {
        let of_cluster = spec.root_image().map(crate::image_name::ClusterImage::name_on_agents);
        let image = of_cluster.as_ref().unwrap_or(&spec.image);
        Self {
            with_image: context.agents_with_image(image),
            strategy: context.strategy(),
            passed_over: 0,
            can_wait: false,
            constraints: Constraints::new(context),
        }
    }

    /// For a sandbox of this spec that is in a queue.
    pub(crate) fn for_queued(context: &'a dyn DecisionContext, spec: &SharedSpec) -> Self {
        Self { can_wait: true, ..Self::new(context, spec) }
    }

    /// Whether to take a silent agent if no other fits. It may only be restarting.
    fn accepts_silent(self, state: &State, shape: &Shape) -> bool {
        !self.can_wait || !responsive_agent_suits(state, shape, self.constraints)
    }

    /// The preference for a sandbox with this many refusals before the last one. Agents that cannot start anything stay
    /// empty, and would otherwise be tried first every time.
    pub(crate) fn after(self, refusals: u64) -> Self {
        let with_image = self.with_image.filter(|_| refusals == 0);
        Self { with_image, passed_over: refusals, ..self }
    }

    /// The lowest goes first.
    fn rank(self, agent: &Agent) -> u32 {
        match self.strategy {
            Placement::Spread => agent.load(),
            Placement::Binpack => u32::MAX - agent.load(),
        }
    }

    /// The first acceptable agent among a bounded number of the pool's ready agents.
    fn first<'s>(
        self,
        state: &'s State,
        shape: &Shape,
        limit: usize,
        is_acceptable: impl Fn(&&Agent) -> bool,
    ) -> Option<&'s Agent> {
        let all = || state.ready_agents(&shape.pool);
        let place = match self.passed_over {
            0 => 0,
            passed_over => passed_over as usize % all().filter(&is_acceptable).count().max(1),
        };
        match self.strategy {
            Placement::Spread => all().take(limit).filter(&is_acceptable).nth(place),
            Placement::Binpack => all().rev().take(limit).filter(&is_acceptable).nth(place),
        }
    }
}

/// Whether a responsive agent can take the shape, now or when its sandboxes end.
pub(crate) fn responsive_agent_suits(state: &State, shape: &Shape, constraints: Constraints<'_>) -> bool {
    state.agents().filter(|agent| agent.spec.pool == shape.pool && agent.schedulable()).any(|agent| {
        constraints.is_responsive(agent)
            && (constraints.is_move || !volumes::is_pinned_elsewhere(state, agent, shape))
            && fits_when_empty(state, agent, shape)
    })
}

/// Chooses an agent other than `refused_by`.
pub(crate) fn place<'a>(
    state: &'a State,
    shape: &Shape,
    preferred: Preference<'_>,
    refused_by: Option<&AgentId>,
) -> Option<&'a Agent> {
    let is_allowed = |agent: &Agent| Some(&agent.spec.agent_id) != refused_by;
    let best = choose(state, shape, preferred, &is_allowed)?;
    let is_responsive = |agent: &Agent| is_allowed(agent) && preferred.constraints.is_responsive(agent);
    let is_calm = |agent: &Agent| is_responsive(agent) && !preferred.constraints.is_busy(agent);
    let best_of = |is_wanted: &dyn Fn(&Agent) -> bool| {
        if is_wanted(best) { Some(best) } else { choose(state, shape, preferred, is_wanted) }
    };
    best_of(&is_calm)
        .or_else(|| best_of(&is_responsive))
        .or_else(|| preferred.accepts_silent(state, shape).then_some(best))
}

/// The best of the allowed agents that fit.
fn choose<'a>(
    state: &'a State,
    shape: &Shape,
    preferred: Preference<'_>,
    is_allowed: &dyn Fn(&Agent) -> bool,
) -> Option<&'a Agent> {
    let fits = |agent: &&Agent| is_allowed(agent) && fit(state, agent, shape, preferred.constraints).is_ok();
    let with_volumes = volumes::preferred(state, shape).and_then(|id| state.agent(id));
    if let Some(agent) = with_volumes.filter(|agent| agent.spec.pool == shape.pool && fits(agent)) {
        return Some(agent);
    }
    let with_image = preferred.with_image.and_then(|with_image| {
        let preferred = Preference { with_image: None, ..preferred };
        let compared =
            || choose_among(state, sample(with_image, state.revision()), shape, preferred, is_allowed);
        let fits_with_image =
            |agent: &&Agent| with_image.binary_search(&agent.spec.agent_id).is_ok() && fits(agent);
        let searched = || preferred.first(state, shape, SEARCHED_FOR_IMAGE, fits_with_image);
        match preferred.strategy {
            _ if with_image.len() <= COMPARED_WITH_IMAGE => compared(),
            Placement::Spread => compared().or_else(searched),
            // A sample would miss the fullest agents.
            Placement::Binpack => searched().or_else(compared),
        }
    });
    with_image.or_else(|| preferred.first(state, shape, usize::MAX, fits))
}

/// An ordered, evenly spread sample of up to [`COMPARED_WITH_IMAGE`] agents, selected by `turn`.
fn sample(all: &[AgentId], turn: u64) -> impl Iterator<Item = &AgentId> {
    let step = all.len().div_ceil(COMPARED_WITH_IMAGE).max(1);
    // Turns may have a constant stride. Multiplicative hashing (Knuth, The Art of Computer Programming 3, 6.4) still
    // spreads them.
    let first = (turn.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize % step;
    all.iter().skip(first).step_by(step)
}

/// Like [`place`], but chooses among `agents`, which are sorted by name.
pub(crate) fn place_on<'a, 'i>(
    state: &'a State,
    agents: impl IntoIterator<Item = &'i AgentId>,
    shape: &Shape,
    preferred: Preference<'_>,
    refused_by: Option<&AgentId>,
) -> Option<&'a Agent> {
    let is_allowed = |agent: &Agent| Some(&agent.spec.agent_id) != refused_by;
    choose_among(state, agents, shape, preferred, &is_allowed)
        .filter(|best| preferred.constraints.is_responsive(best) || preferred.accepts_silent(state, shape))
}

fn choose_among<'a, 'i>(
    state: &'a State,
    agents: impl IntoIterator<Item = &'i AgentId>,
    shape: &Shape,
    preferred: Preference<'_>,
    is_allowed: &dyn Fn(&Agent) -> bool,
) -> Option<&'a Agent> {
    let constraints = preferred.constraints;
    let lacks_image =
        |id: &AgentId| preferred.with_image.is_some_and(|with_image| with_image.binary_search(id).is_err());
    // min_by_key keeps the first of equals, so ties go to the first by name.
    agents
        .into_iter()
        .filter_map(|id| state.agent(id))
        .filter(|agent| agent.spec.pool == shape.pool && is_allowed(agent))
        .filter(|agent| fit(state, agent, shape, constraints).is_ok())
        .min_by_key(|agent| {
            (
                !constraints.is_responsive(agent),
                constraints.is_busy(agent),
                lacks_image(&agent.spec.agent_id),
                preferred.rank(agent),
            )
        })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::command::{Command, CreateSandbox};
    use crate::fleet::agent_spec::AgentSpec;
    use crate::rejection::Rejection;
    use crate::tests::world::{World, agent, create, name as named};

    #[test]
    fn a_sandbox_goes_only_where_the_runtime_can_run_it() {
        let mut world = World::new();
        for runtime in ["process", "containerd"] {
            let spec = AgentSpec { runtime: runtime.into(), ..agent(runtime, 4) };
            world.must(Command::RegisterAgent(Box::new(spec)));
        }
        let of_image = |name: &str, image: &str| {
            let CreateSandbox { mut spec, .. } = create(name);
            spec.template_mut().image = image.to_owned();
            Command::CreateSandbox(Box::new(CreateSandbox { spec, ..create(name) }))
        };
        for (name, image, runtime) in
            [("a", "busybox", "containerd"), ("b", "", "process"), ("c", "", "process")]
        {
            world.must(of_image(name, image));
            let sandbox = world.state.sandbox_named(&named(name)).unwrap();
            assert_eq!(sandbox.status.agent.as_ref().unwrap().as_str(), runtime, "{name}");
        }
        world.must(Command::CordonAgent { agent: "containerd".parse().unwrap(), reason: String::new() });
        let Err(Rejection::NoCapacity(shortage)) = world.give(of_image("d", "busybox")) else {
            panic!("it has room")
        };
        assert_eq!((shortage.agents, shortage.unavailable, shortage.runtime), (2, 1, 1), "{shortage}");
    }

    #[test]
    fn sampling_reaches_every_agent_with_the_image() {
        for len in [0, 1, 64, 65, 1000] {
            let all: Vec<AgentId> = (0..len).map(|number| format!("a{number:04}").parse().unwrap()).collect();
            let mut seen = BTreeSet::new();
            for turn in (0..1000).step_by(2) {
                let some: Vec<_> = sample(&all, turn).collect();
                assert!(some.len() <= COMPARED_WITH_IMAGE && some.is_sorted());
                seen.extend(some);
            }
            assert_eq!(seen.len(), len);
        }
    }
}
