//! Measures one event, and checks the cluster after it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster_tests::{Process, peak_resident_bytes, processor_time, quantile, resident_bytes};

use super::audit;
use super::probe::Probe;
use super::report::{EventRow, Report};
use super::rig::{NAMESPACE, Rig};

/// An event in progress.
pub struct Measurement {
    began: Instant,
    term: u64,
    nodes: CpuTimes,
    agents: CpuTimes,
    probe: Option<Probe>,
}

/// The CPU time of each process, by its ID.
struct CpuTimes(BTreeMap<u32, Duration>);

impl CpuTimes {
    fn of<'a>(processes: impl Iterator<Item = &'a Option<Process>>) -> Self {
        Self(processes.flatten().map(|process| (process.pid(), processor_time(process.pid()))).collect())
    }

    fn of_nodes(rig: &Rig) -> Self {
        Self::of(rig.cluster.nodes.iter().map(|node| &node.process))
    }

    fn of_agents(rig: &Rig) -> Self {
        Self::of(rig.cluster.agents.iter().map(|agent| &agent.process))
    }

    fn seconds_since(&self, before: &Self) -> f64 {
        let used = |(pid, now): (&u32, &Duration)| {
            now.saturating_sub(before.0.get(pid).copied().unwrap_or_default())
        };
        self.0.iter().map(used).sum::<Duration>().as_secs_f64()
    }
}

impl Measurement {
    /// Starts the clock and the probe.
    pub async fn start(rig: &Rig) -> anyhow::Result<Self> {
        let mut measurement = Self::without_probe(rig).await?;
        measurement.start_probe(rig);
        Ok(measurement)
    }

    /// Like [`Self::start`], for a flood of creates. The probe joins its namespace, because the decider would keep entries small
    /// for the sake of another one.
    pub async fn start_flood(rig: &Rig) -> anyhow::Result<Self> {
        let probe = Probe::start(rig.client.clone(), NAMESPACE);
        Ok(Self { probe: Some(probe), ..Self::without_probe(rig).await? })
    }

    pub async fn without_probe(rig: &Rig) -> anyhow::Result<Self> {
        Ok(Self {
            term: rig.term().await?,
            nodes: CpuTimes::of_nodes(rig),
            agents: CpuTimes::of_agents(rig),
            probe: None,
            began: Instant::now(),
        })
    }

    pub fn start_probe(&mut self, rig: &Rig) {
        self.probe = Some(Probe::start(rig.client.clone(), "probe"));
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Records the event, and checks that no healthy agent has become LOST. Returns the milliseconds of the probe's
    /// first create.
    pub async fn record(self, rig: &Rig, report: &mut Report, name: &str) -> anyhow::Result<f64> {
        let seconds = self.elapsed().as_secs_f64();
        let node_seconds = CpuTimes::of_nodes(rig).seconds_since(&self.nodes);
        let agent_seconds = CpuTimes::of_agents(rig).seconds_since(&self.agents);
        let mut millis = self.probe.context("the probe was never started")?.stop().await?;
        let first = millis[0];
        millis.sort_by(f64::total_cmp);
        let leader = &rig.cluster.nodes[rig.cluster.wait_leader().await];
        let leader = leader.process.as_ref().context("the leader does not run")?.pid();
        report.add_event(EventRow {
            name: name.to_owned(),
            seconds,
            node_seconds,
            agent_seconds,
            median_millis: quantile(&millis, 0.5),
            max_millis: quantile(&millis, 1.0),
            elections: rig.term().await? - self.term,
            leader_mib: resident_bytes(leader) >> 20,
            leader_peak_mib: peak_resident_bytes(leader) >> 20,
        });
        audit::check_losses(rig, report, name).await?;
        Ok(first)
    }

    /// Like [`Self::record`], and checks the whole state too.
    pub async fn record_and_audit(self, rig: &Rig, report: &mut Report, name: &str) -> anyhow::Result<f64> {
        let first = self.record(rig, report, name).await?;
        // An agent that was wrongly LOST has been reported, and may still be returning.
        rig.wait_whole().await;
        audit::check_state(rig).await.with_context(|| format!("after \"{name}\""))?;
        Ok(first)
    }
}
