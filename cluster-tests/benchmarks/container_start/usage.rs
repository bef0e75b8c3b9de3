//! Measures the memory and the CPU time of idle containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long CPU time is measured. It includes one of the agent's periodic cleanups.
const WINDOW: Duration = Duration::from_secs(60);

/// The processes that serve some containers, by name, without the workloads.
pub struct Helpers(Vec<(String, PathBuf)>);

impl Helpers {
    pub fn of(sandbox_ids: &[String]) -> anyhow::Result<Self> {
        let serving = processes()?.into_iter().filter(|process| serves(process, sandbox_ids));
        let named = serving.map(|process| (read(&process, "comm").trim().to_owned(), process));
        Ok(Self(named.filter(|(name, _)| name.contains("shim") || name == "sandkeeper-init").collect()))
    }

    pub fn are_alive(&self) -> bool {
        self.0.iter().all(|(_, process)| process.exists())
    }

    /// Describes the proportional set size (PSS) for each of `count` containers, with their share of the agent.
    pub fn memory(&self, agent: u32, count: usize) -> String {
        let mut by_name = BTreeMap::<&str, f64>::new();
        let agent = ("agent".to_owned(), PathBuf::from(format!("/proc/{agent}")));
        for (name, process) in self.0.iter().chain([&agent]) {
            *by_name.entry(name).or_default() += pss_kib(process) / 1024.0 / count as f64;
        }
        let parts: Vec<_> = by_name.iter().map(|(name, mib)| format!("{name} {mib:.2}")).collect();
        format!("Memory per idle container: {:.2} MiB ({}).", by_name.values().sum::<f64>(), parts.join(", "))
    }

    pub async fn cpu_percent(&self, agent: u32) -> f64 {
        let pids = || self.0.iter().filter_map(|(_, process)| process.file_name()?.to_str()?.parse().ok());
        let used = || pids().chain([agent]).map(cluster_tests::processor_time).sum::<Duration>();
        let (before, began) = (used(), Instant::now());
        tokio::time::sleep(WINDOW).await;
        100.0 * used().saturating_sub(before).div_duration_f64(began.elapsed())
    }
}

/// The directories of all processes.
fn processes() -> anyhow::Result<BTreeSet<PathBuf>> {
    let entries = fs::read_dir("/proc")?.flatten();
    let numbered = entries.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok());
    Ok(numbered.map(|entry| entry.path()).collect())
}

/// Whether a process is in the control groups of one of these sandboxes, or has one of their files open.
fn serves(process: &Path, sandbox_ids: &[String]) -> bool {
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let files = files.filter_map(|file| Some(fs::read_link(file.path()).ok()?.display().to_string()));
    let mut traces = files.chain([read(process, "cgroup")]);
    traces.any(|trace| sandbox_ids.iter().any(|id| trace.contains(id)))
}

fn pss_kib(process: &Path) -> f64 {
    let value = |line: &str| line.strip_prefix("Pss:")?.split_whitespace().next()?.parse().ok();
    read(process, "smaps_rollup").lines().find_map(value).unwrap_or(0.0)
}

/// A file of a process, which is empty once the process has exited.
fn read(process: &Path, file: &str) -> String {
    fs::read_to_string(process.join(file)).unwrap_or_default()
}
