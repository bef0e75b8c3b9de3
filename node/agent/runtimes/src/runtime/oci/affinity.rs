//! Spreads the containers that show their limits over the agent's CPUs.

use std::collections::HashMap;
use std::sync::Arc;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::unistd::Pid;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_shim::container::ShownLimits;
use sandkeeper_async::blocking;
use tokio::sync::OnceCell;

use crate::runtime::child_workload::Shims;
use crate::runtime::images::StartError;

/// The CPUs of each pinned container, by sandbox id. The first use reads those of an earlier agent from their records.
#[derive(Debug, Default)]
pub(super) struct Affinities(OnceCell<Mutex<HashMap<String, Share>>>);

/// A CPU limit, and the CPUs that bear equal parts of it.
#[derive(Debug)]
struct Share {
    cpu_millis: u64,
    cpus: Vec<usize>,
}

impl Affinities {
    /// Returns what a new container shows. It loads its CPUs until it is removed.
    pub(super) async fn assign(
        &self,
        shims: &Arc<Shims>,
        sandbox: &SandboxSpec,
    ) -> Result<Option<ShownLimits>, StartError> {
        if !sandbox.shows_limits() || sandbox.build {
            return Ok(None);
        }
        let own = sched_getaffinity(Pid::this())
            .map_err(|error| StartError::Here(format!("cannot read the agent's CPU affinity: {error}")))?;
        let allowed = (0..CpuSet::count()).filter(|cpu| own.is_set(*cpu) == Ok(true)).collect();
        let earlier = Arc::clone(shims);
        let mut shares = self.0.get_or_init(|| blocking(move || Mutex::new(recorded(&earlier)))).await.lock();
        shares.retain(|id, _| *id != sandbox.sandbox_id && shims.is_container(id));
        let cpus = least_loaded(allowed, shares.values(), sandbox.cpu_millis);
        shares
            .insert(sandbox.sandbox_id.clone(), Share { cpu_millis: sandbox.cpu_millis, cpus: cpus.clone() });
        Ok(Some(ShownLimits { cpus, memory_bytes: sandbox.memory_bytes }))
    }
}

/// Blocks.
fn recorded(shims: &Shims) -> HashMap<String, Share> {
    let share = |id: String| {
        let spec = shims.guards.dir(&id).read_spec().ok()??;
        Some((id, Share { cpu_millis: spec.sandbox.cpu_millis, cpus: spec.container?.shown?.cpus }))
    };
    shims.guards.living().into_iter().filter_map(share).collect()
}

/// Chooses enough of `cpus` for a limit, in ascending order.
fn least_loaded<'a>(
    mut cpus: Vec<usize>,
    shares: impl Iterator<Item = &'a Share>,
    cpu_millis: u64,
) -> Vec<usize> {
    let mut load = HashMap::<usize, u64>::new();
    for share in shares {
        for cpu in &share.cpus {
            *load.entry(*cpu).or_default() += (share.cpu_millis / share.cpus.len() as u64).min(1_000);
        }
    }
    // Random ties keep the agents of one host apart.
    cpus.shuffle(&mut rand::rng());
    cpus.sort_by_key(|cpu| load.get(cpu).copied());
    cpus.truncate(cpu_millis.div_ceil(1_000) as usize);
    cpus.sort_unstable();
    cpus
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_rounded_up_and_gets_the_least_loaded_cpus() {
        let shares = [(1_000, vec![2]), (1_500, vec![3, 9]), (100, vec![5]), (100, vec![5])]
            .map(|(cpu_millis, cpus)| Share { cpu_millis, cpus });
        let chosen =
            [0, 1, 1_001, 3_000, 64_000].map(|limit| least_loaded(vec![2, 3, 5, 7], shares.iter(), limit));
        assert_eq!(chosen, [vec![], vec![7], vec![5, 7], vec![3, 5, 7], vec![2, 3, 5, 7]]);
    }
}
