//! Removes leftovers of unknown sandboxes, such as after a crash or outside interference.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, fs};

use sandkeeper_agent_base::files::FileFault;
use sandkeeper_async::blocking;

use super::{Guarded, Guards};
use crate::runtime::RuntimeFault;

/// The kinds of resources found, by sandbox id.
pub(in crate::runtime) type Traces = BTreeMap<String, BTreeSet<&'static str>>;

/// The number of removed leftovers of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swept(BTreeMap<&'static str, usize>);

impl Swept {
    /// Counts `count` more leftovers of a kind.
    pub(in crate::runtime) fn add(&mut self, kind: &'static str, count: usize) {
        if count > 0 {
            *self.0.entry(kind).or_default() += count;
        }
    }

    /// The total number.
    pub fn count(&self) -> usize {
        self.0.values().sum()
    }

    /// Whether nothing was removed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Swept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (kind, count)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            match (count, kind.strip_suffix('y')) {
                (1, _) => write!(f, "{comma}1 {kind}")?,
                (_, Some(stem)) => write!(f, "{comma}{count} {stem}ies")?,
                (_, None) => write!(f, "{comma}{count} {kind}s")?,
            }
        }
        Ok(())
    }
}

/// Removes all resources whose id no sandbox has, and repairs the host setup that sandboxes need. The next call retries
/// any failures.
pub(in crate::runtime) async fn sweep<G: Guarded>(shared: &Arc<G>) -> Result<Swept, RuntimeFault> {
    if let Err(fault) = shared.guards().networks.repair().await {
        tracing::error!(
            fault = sandkeeper_agent_base::causes::with_causes(&fault),
            "cannot repair the agent's network; will retry"
        );
    }
    let mut swept = Swept::default();
    let first = shared.traces().await?;
    let claims = &shared.guards().claims;
    let left_over: Vec<_> =
        first.keys().filter_map(|id| Some((id, claims.try_claim_leftovers(id)?))).collect();
    if left_over.is_empty() {
        return Ok(swept);
    }
    // A sandbox that was removed between the scan and the claim is not a leftover.
    let mut second = shared.traces().await?;
    for (id, _claim) in left_over {
        let Some(kinds) = second.remove(id) else { continue };
        tracing::warn!(sandbox_id = id, ?kinds, "removing leftovers of an unknown sandbox");
        if let Err(fault) = shared.clear(id).await {
            tracing::error!(
                sandbox_id = id,
                fault = fault.with_causes(),
                "cannot remove leftovers; will retry"
            );
            continue;
        }
        for kind in kinds {
            swept.add(kind, 1);
        }
    }
    Ok(swept)
}

impl Guards {
    /// The resources in the guards' directories.
    pub(in crate::runtime) async fn traces(&self) -> Result<Traces, RuntimeFault> {
        let data_dir = self.data_dir.clone();
        let networks = self.networks.found().await?;
        blocking(move || {
            let mut traces: Traces =
                networks.into_iter().map(|id| (id, BTreeSet::from(["network"]))).collect();
            note(&mut traces, &data_dir.join("sandboxes"), "record", &[""])?;
            note(&mut traces, &data_dir.join("logs"), "log", &LOGS)?;
            Ok(traces)
        })
        .await
    }
}

/// The suffixes of a log's files.
const LOGS: [&str; 4] = [".log", ".log.1", ".times", ".times.1"];

/// Records the entries of a directory that are named by a sandbox id and one of these suffixes. Others are ignored.
pub(in crate::runtime) fn note(
    traces: &mut Traces,
    dir: &Path,
    kind: &'static str,
    endings: &[&str],
) -> Result<(), FileFault> {
    for entry in fs::read_dir(dir).map_err(FileFault::of("list", dir))? {
        let name = entry.map_err(FileFault::of("list", dir))?.file_name().to_string_lossy().into_owned();
        let id = endings.iter().find_map(|ending| name.strip_suffix(ending));
        if let Some(id) = id.filter(|id| sandkeeper_agent_base::spec::is_usable_id(id)) {
            traces.entry(id.to_owned()).or_default().insert(kind);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_named_like_sandbox_logs_are_matched() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.log", "a.log.1", "b.times", "c.log.gz", "d"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let mut traces = Traces::new();
        note(&mut traces, dir.path(), "log", &LOGS).unwrap();
        assert!(traces.keys().eq(["a", "b"]), "{traces:?}");
    }

    #[test]
    fn the_sweep_summary_is_readable() {
        let swept = Swept(BTreeMap::from([("container", 2), ("log", 1)]));
        assert_eq!(swept.to_string(), "2 containers, 1 log");
    }
}
