//! Chooses the order and duration of faults from the seed. Each kind runs once before any repeats.

use std::time::Duration;

use anyhow::bail;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::faults::{Fault, KINDS, Kind, Part};
use super::rig::Environment;

/// The probability that an agent fault starts when none is active.
const AGENTS_TOO: f64 = 0.6;

/// Draws faults.
pub struct Schedule {
    rng: StdRng,
    nodes: Bag,
    agents: Bag,
}

/// All fault kinds of one part, and those left in this round.
struct Bag {
    all: Vec<Kind>,
    left: Vec<Kind>,
}

/// A fault that was drawn.
pub struct Drawn {
    /// The name of its kind.
    pub name: &'static str,
    /// The fault.
    pub fault: Box<dyn Fault>,
    /// Its duration.
    pub lasts: Duration,
}

impl Bag {
    fn draw(&mut self, rng: &mut StdRng) -> Option<Drawn> {
        if self.left.is_empty() {
            self.left.clone_from(&self.all);
            self.left.shuffle(rng);
        }
        let kind = self.left.pop()?;
        let fault = (kind.make)();
        let lasts = Duration::from_millis(rng.random_range(fault.lasts()));
        Some(Drawn { name: kind.name, fault, lasts })
    }
}

impl Schedule {
    /// A schedule of these kinds.
    pub fn new(seed: u64, kinds: &[Kind]) -> Self {
        let bag = |part| {
            let all = kinds.iter().filter(|kind| kind.part == part).copied().collect();
            Bag { all, left: Vec::new() }
        };
        Self { rng: StdRng::seed_from_u64(seed), nodes: bag(Part::Nodes), agents: bag(Part::Agents) }
    }

    /// The next control node fault, or `None` if there is no such kind.
    pub fn next_of_nodes(&mut self) -> Option<Drawn> {
        self.nodes.draw(&mut self.rng)
    }

    /// An agent fault, or at random `None`.
    pub fn maybe_of_agents(&mut self) -> Option<Drawn> {
        let alone = self.nodes.all.is_empty();
        if alone || self.rng.random_bool(AGENTS_TOO) { self.agents.draw(&mut self.rng) } else { None }
    }
}

/// The kinds with these names (all if empty), and those that this machine does not support.
///
/// # Errors
/// If a name is unknown.
pub fn choose(names: &[String], environment: &Environment) -> anyhow::Result<(Vec<Kind>, Vec<&'static str>)> {
    for name in names {
        if KINDS.iter().all(|kind| kind.name != name) {
            let all: Vec<_> = KINDS.iter().map(|kind| kind.name).collect();
            bail!("unknown fault `{name}`; use one of: {}", all.join(", "));
        }
    }
    let wanted = |kind: &&Kind| names.is_empty() || names.iter().any(|name| name == kind.name);
    let (can, can_not): (Vec<_>, Vec<_>) =
        KINDS.iter().filter(wanted).partition(|kind| kind.needs.are_met(environment));
    Ok((can.into_iter().copied().collect(), can_not.into_iter().map(|kind| kind.name).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEANS: Environment = Environment { root: true, faketime: true };

    fn drawn(seed: u64) -> Vec<(&'static str, Duration)> {
        let mut schedule = Schedule::new(seed, KINDS);
        (0..100).filter_map(|_| schedule.next_of_nodes()).map(|drawn| (drawn.name, drawn.lasts)).collect()
    }

    #[test]
    fn the_seed_determines_the_faults_and_every_kind_runs() {
        assert_eq!(drawn(7), drawn(7));
        assert_ne!(drawn(7), drawn(8));
        let count = KINDS.iter().filter(|kind| kind.part == Part::Nodes).count();
        let mut names: Vec<_> = drawn(7)[..count].iter().map(|(name, _)| *name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn unknown_faults_are_rejected_and_unsupported_ones_reported() {
        let all = choose(&[], &MEANS).unwrap();
        assert_eq!((all.0.len(), all.1.len()), (KINDS.len(), 0));
        let poor = Environment { root: false, faketime: true };
        let (can, can_not) = choose(&["kill-leader".into(), "full-disk".into()], &poor).unwrap();
        assert_eq!((can.len(), can[0].name, can_not), (1, "kill-leader", vec!["full-disk"]));
        let error = choose(&["flood".into()], &MEANS).err().unwrap().to_string();
        assert!(error.contains("`flood`") && error.contains("kill-leader"), "{error}");
    }
}
