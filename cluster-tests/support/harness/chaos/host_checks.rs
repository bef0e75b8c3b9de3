//! Checks of what a campaign leaves on this host: liveness logs, processes and mounts.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::Path;

use tokio::time::Instant;

use super::checks;
use super::invariants::convergence::ByAgent;
use super::invariants::leftovers;
use super::oracle::Oracle;
use super::record::LIVES;
use super::report::Calm;
use super::rig::{REAL_AGENTS, Rig};
use super::violation::Invariant;
use crate::{alive, liveness_log};

/// Reads the sandboxes' liveness logs.
#[derive(Debug, Default)]
pub struct Lives {
    /// Logs that were checked after their sandbox was gone.
    done: HashSet<String>,
    /// The number of runs.
    pub count: usize,
}

impl Lives {
    /// Checks all liveness logs that may have changed.
    pub fn look(&mut self, oracle: &Oracle, folder: &Path) {
        let Ok(entries) = fs::read_dir(folder) else { return };
        for entry in entries.flatten() {
            let request_id = entry.file_name().to_string_lossy().into_owned();
            if self.done.contains(&request_id) {
                continue;
            }
            let Some(sandbox_id) = oracle.made_by(LIVES, &request_id) else { continue };
            // Query before reading: a sandbox that is already gone writes no more.
            let gone = oracle.gone(&sandbox_id);
            let lives = liveness_log::lives(&fs::read_to_string(entry.path()).unwrap_or_default());
            checks::sorted_lives(oracle, &sandbox_id, &lives, false, agent_of);
            let long_gone = gone.is_some_and(|gone| liveness_log::now() > gone + 3_000);
            if long_gone && !lives.is_empty() {
                self.count += lives.len();
                self.done.insert(request_id);
            }
        }
    }
}

/// The agent whose directory contains a path: `…/sandkeeper-test-xyz/a0/…`.
fn agent_of(place: &str) -> Option<String> {
    let mut parts = place.split('/').skip_while(|part| !part.starts_with("sandkeeper-test-"));
    parts.nth(1).map(str::to_owned)
}

/// Runs [`checks::all_is_well`] on the real processes, and checks that nothing is left mounted.
pub async fn all_is_well(rig: &Rig) -> Calm {
    let (apis, folder) = (rig.apis(), rig.cluster.folder());
    let calm = checks::all_is_well(&rig.oracle, &apis, rig.within, &|| running(folder)).await;
    if rig.write_logs().is_some() {
        let deadline = Instant::now() + checks::CONVERGED.max(rig.within);
        for agent in &rig.cluster.agents[..REAL_AGENTS] {
            let result = checks::until(deadline, async || leftovers::none_mounted(&agent.data_dir)).await;
            rig.oracle.checked(Invariant::Leftovers, result.and(leftovers::none_frozen(&agent.data_dir)));
        }
        checks::read_to_the_end(&rig.oracle, &apis).await;
    }
    calm
}

/// The sandboxes that actually run, from the environments and working directories of all processes.
fn running(folder: &Path) -> ByAgent {
    let mut found: ByAgent = BTreeMap::new();
    let Ok(processes) = fs::read_dir("/proc") else { return found };
    for entry in processes.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let Ok(place) = fs::read_link(entry.path().join("cwd")) else { continue };
        if !place.starts_with(folder) || !alive(pid) {
            continue;
        }
        let environment = fs::read(entry.path().join("environ")).unwrap_or_default();
        let id = environment
            .split(|byte| *byte == 0)
            .find_map(|variable| std::str::from_utf8(variable).ok()?.strip_prefix("SANDKEEPER_SANDBOX_ID="));
        if let (Some(id), Some(agent)) = (id, agent_of(&place.to_string_lossy())) {
            found.entry(agent).or_default().insert(id.to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_is_derived_from_the_path() {
        assert_eq!(agent_of("/tmp/sandkeeper-test-x1/a0/work/y").as_deref(), Some("a0"));
        assert_eq!(agent_of("/tmp/elsewhere/a0"), None);
    }
}
