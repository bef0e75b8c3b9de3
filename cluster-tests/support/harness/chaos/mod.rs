//! Chaos testing: injects faults into a cluster under load, and checks its invariants.
//!
//! [`run`] runs one campaign. [`faults`] disrupt the cluster, and [`workload`] loads it and observes every replica. The
//! [`oracle`] folds the history into an independent model, and checks every response against that model and the
//! [`invariants`]. A [`soak`] replaces the workload with real containers, and looks for leaks.

pub mod audit;
pub mod checks;
pub mod event_counts;
pub mod faults;
pub mod fold;
pub mod host_checks;
pub mod invariants;
pub mod oracle;
pub mod probes;
pub mod progress;
pub mod record;
pub mod report;
pub mod rig;
pub mod schedule;
pub mod soak;
pub mod store_checks;
pub mod timeline;
pub mod usage_checks;
pub mod versions;
pub mod violation;
pub mod volumes;
pub mod workload;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use audit::Audit;
use faults::Kind;
use host_checks::{Lives, all_is_well};
use oracle::Oracle;
use progress::Progress;
use report::{Activity, Calm, Failover, Report};
use rig::{Environment, REAL_AGENTS, Rig, RigOptions};
use schedule::{Drawn, Schedule, choose};
use soak::Soak;
use soak::levels::{ROUNDS, STEADY_ROUNDS};
use timeline::Timeline;
use violation::{Breach, Invariant, Violation};
use workload::{Mix, Target, Workload};

/// The pause between faults, in milliseconds.
const PAUSE: std::ops::Range<u64> = 100..600;
/// Before the first fault.
const WARM_UP: Duration = Duration::from_secs(2);
/// The interval between liveness log checks.
const LIVES: Duration = Duration::from_secs(10);

/// The options of a campaign.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed for the workload and the faults.
    pub seed: u64,
    /// How long to inject faults.
    pub duration: Duration,
    /// Control nodes.
    pub nodes: usize,
    /// The faults to inject. Empty means all.
    pub faults: Vec<String>,
    /// Where to save logs and data after a violation. `None` leaves them in a temporary directory.
    pub keep: Option<PathBuf>,
    /// Whether to continue after a violation.
    pub keep_going: bool,
    /// Stop only at a violation of these invariants. Empty means any.
    pub stop_at: Vec<Invariant>,
    /// Whether to skip everything that needs root.
    pub without_root: bool,
    /// Whether the cluster is secured, and the workload uses a token.
    pub secure: bool,
    /// Whether agents reach the volume store through the control nodes.
    pub relay: bool,
    /// Whether to run a [`soak`]. That needs root, `secure`, and a private network namespace.
    pub soak: bool,
    /// The time limit for recovery after a fault.
    pub within: Duration,
    /// Whether to hide progress.
    pub quiet: bool,
}

/// Runs a campaign.
///
/// # Errors
/// If a fault is unknown or cannot be healed, or a file cannot be created. A violation is not an error.
pub async fn run(options: &Options) -> anyhow::Result<Report> {
    let mut environment = Environment::detect();
    environment.root &= !options.without_root;
    let (kinds, skipped) = choose(&options.faults, &environment)?;
    let rig_options = RigOptions {
        nodes: options.nodes,
        seed: options.seed,
        environment,
        secure: options.secure,
        relay: options.relay,
        containers: options.soak,
        within: options.within,
    };
    let oracle = |folder: &Path| Ok(Oracle::new(Timeline::new(folder)?));
    let mut rig = Rig::start(&rig_options, oracle).await?;
    let (apis, agent_apis) = rig.apis_of_workload().await;
    let target = Target {
        apis,
        agent_apis,
        command_logs: rig.cluster.folder().to_owned(),
        liveness_logs: rig.liveness_logs(),
        write_logs: rig.write_logs(),
        real_agents: rig.cluster.agents[..REAL_AGENTS].iter().map(|agent| agent.name.clone()).collect(),
        seed: options.seed,
        mix: Mix { drains: rig.write_logs().is_some(), ..Mix::CAMPAIGN },
    };
    let mut soak = if options.soak { Some(Box::pin(Soak::start(&mut rig.cluster)).await?) } else { None };
    let start = if options.soak { Workload::observers } else { Workload::start };
    let mut workload = start(&target, &rig.oracle);
    let mut audit = None;
    if let Some(write_logs) = target.write_logs.filter(|_| !options.soak) {
        let (oracle, client) = (Arc::clone(&rig.oracle), rig.ask_all(options.within));
        let new =
            Audit::new(oracle, client, store_checks::open(&rig).await?, write_logs, volumes::image::inspect);
        workload.observe(Audit::run(Arc::clone(audit.insert(Arc::new(Mutex::new(new))))));
    }
    let progress = Progress::start(&rig.oracle, options.duration, options.quiet);
    let mut campaign = Campaign {
        schedule: Schedule::new(options.seed, &kinds),
        workload,
        audit,
        progress,
        agents: None,
        faults: BTreeMap::new(),
        in_vain: BTreeMap::new(),
        lives: Lives::default(),
        looked: Instant::now(),
        steps: 0,
        calm: Calm::default(),
    };
    let result = match &mut soak {
        Some(soak) => Box::pin(campaign.soak(&mut rig, options, soak, &kinds)).await,
        None => campaign.go(&mut rig, options).await,
    };
    campaign.progress.end();
    if let Err(error) = &result {
        // A failure to heal is blamed on the cluster.
        let what = format!("the cluster did not recover: {error:#}");
        rig.oracle.checked(Invariant::Progress, Err(Breach::of(Invariant::Progress, what)));
    }
    let volumes = match &campaign.audit {
        Some(audit) => Some(audit.lock().await.activity()),
        None => None,
    };
    let soak = soak.map(|soak| soak.levels);
    let passed = rig.oracle.violations().is_empty() && soak.iter().all(|soak| soak.failures().is_empty());
    let kept = if passed { None } else { Some(Campaign::keep(&mut rig, options)?) };
    Ok(Report { soak, ..campaign.report(&rig, options, &skipped, volumes, kept) })
}

/// Waits for a violation of one of these invariants, or of any if the list is empty.
async fn enough(violated: &mut watch::Receiver<usize>, oracle: &Oracle, of: &[Invariant]) {
    loop {
        let some = *violated.borrow_and_update() > 0;
        let counts = |violation: &Violation| of.is_empty() || of.contains(&violation.invariant);
        if some && oracle.violations().iter().any(counts) {
            return;
        }
        if violated.changed().await.is_err() {
            // The oracle owns the sender, and lives as long as the campaign.
            std::future::pending::<()>().await;
        }
    }
}

/// An active agent fault.
struct Ongoing {
    drawn: Drawn,
    until: Instant,
}

struct Campaign {
    schedule: Schedule,
    workload: Workload,
    /// `None` if the campaign has no volumes.
    audit: Option<Arc<Mutex<Audit>>>,
    progress: Progress,
    agents: Option<Ongoing>,
    faults: BTreeMap<String, u64>,
    in_vain: BTreeMap<String, u64>,
    lives: Lives,
    looked: Instant,
    steps: u64,
    calm: Calm,
}

impl Campaign {
    async fn go(&mut self, rig: &mut Rig, options: &Options) -> anyhow::Result<()> {
        let end = Instant::now() + options.duration;
        if self.disrupt(rig, options, end).await? { self.finish(rig).await } else { Ok(()) }
    }

    async fn soak(
        &mut self,
        rig: &mut Rig,
        options: &Options,
        soak: &mut Soak,
        kinds: &[Kind],
    ) -> anyhow::Result<()> {
        let steady: Vec<_> = kinds.iter().filter(|kind| !kind.restarts).copied().collect();
        self.schedule = Schedule::new(options.seed, &steady);
        let length = options.duration / ROUNDS as u32;
        let (mut end, rest) = (Instant::now(), length / 10);
        for round in 0..ROUNDS {
            if round == STEADY_ROUNDS {
                self.schedule = Schedule::new(options.seed, kinds);
            }
            // A late round shortens the next one, by half at most.
            end = (end + length).max(Instant::now() + length / 2);
            soak.load(rig, end - rest);
            if !self.disrupt(rig, options, end - rest).await? {
                return Ok(());
            }
            self.progress.now("measuring");
            soak.measure(rig, round, rest).await?;
        }
        self.finish(rig).await
    }

    /// Injects faults until `end`, and heals them. Returns false if a violation has stopped the campaign.
    async fn disrupt(&mut self, rig: &mut Rig, options: &Options, end: Instant) -> anyhow::Result<bool> {
        let (oracle, mut violated) = (Arc::clone(&rig.oracle), rig.oracle.violated());
        sleep(WARM_UP).await;
        while Instant::now() < end {
            tokio::select! {
                () = enough(&mut violated, &oracle, &options.stop_at), if !options.keep_going => return Ok(false),
                done = self.step(rig) => done?,
            }
        }
        if let Some(ongoing) = self.agents.take() {
            self.heal(rig, ongoing.drawn).await?;
        }
        rig.oracle.remark("all faults are healed");
        Ok(true)
    }

    async fn finish(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        self.progress.now("final checks");
        self.workload.finish(&rig.oracle).await;
        rig.sweep();
        self.calm = all_is_well(rig).await;
        self.lives.look(&rig.oracle, &rig.liveness_logs());
        if let Some(audit) = &self.audit {
            store_checks::damage_is_handled(rig, &[]).await?;
            audit.lock().await.round(true).await;
        }
        rig.oracle.close();
        usage_checks::usage_is_exact(rig).await;
        self.workload.assert_sighted()
    }

    /// Runs one node fault, and possibly an agent fault, which may last longer.
    async fn step(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        self.steps += 1;
        if self.agents.is_none()
            && let Some(mut drawn) = self.schedule.maybe_of_agents()
        {
            self.inject(rig, &mut drawn).await;
            self.agents = Some(Ongoing { until: Instant::now() + drawn.lasts, drawn });
        }
        let mut name = "nothing";
        if let Some(mut drawn) = self.schedule.next_of_nodes() {
            name = drawn.name;
            rig.has_agent_fault = self.agents.is_some();
            self.inject(rig, &mut drawn).await;
            sleep(drawn.lasts).await;
            self.heal(rig, drawn).await?;
        }
        if let Some(ongoing) = self.agents.take() {
            if name == "nothing" {
                tokio::time::sleep_until(ongoing.until).await;
            }
            if ongoing.until <= Instant::now() {
                self.heal(rig, ongoing.drawn).await?;
            } else {
                self.agents = Some(ongoing);
            }
        }
        rig.sweep();
        checks::progress(&rig.oracle, &rig.apis(), name, self.steps, rig.within).await;
        probes::Probes::of(rig).time_is_right().await;
        if self.looked.elapsed() > LIVES {
            self.lives.look(&rig.oracle, &rig.liveness_logs());
            self.looked = Instant::now();
        }
        self.workload.assert_sighted()?;
        let pause = rig.some_time(PAUSE);
        sleep(pause).await;
        Ok(())
    }

    async fn inject(&mut self, rig: &mut Rig, drawn: &mut Drawn) {
        rig.oracle.remark(&format!("{} begins", drawn.name));
        self.progress.now(drawn.name);
        if let Err(error) = drawn.fault.inject(rig).await {
            rig.oracle.remark(&format!("{} could not be injected: {error:#}", drawn.name));
        }
    }

    async fn heal(&mut self, rig: &mut Rig, mut drawn: Drawn) -> anyhow::Result<()> {
        rig.oracle.remark(&format!("{} ends", drawn.name));
        let proved = drawn.fault.heal(rig).await.context(drawn.name)?;
        let counts = if proved { &mut self.faults } else { &mut self.in_vain };
        *counts.entry(drawn.name.to_owned()).or_default() += 1;
        rig.oracle.remark(&format!("{} is healed; confirmed: {proved}", drawn.name));
        self.progress.count(self.faults.values().sum());
        Ok(())
    }

    /// Saves the logs and data needed for diagnosis.
    fn keep(rig: &mut Rig, options: &Options) -> anyhow::Result<PathBuf> {
        rig.oracle.write_timeline().context("cannot write the timeline")?;
        let folder = rig.cluster.folder().to_owned();
        let Some(keep) = &options.keep else {
            // The agents' disks are removed with the campaign.
            for (agent, disk) in rig.cluster.agents.iter().zip(&rig.agent_disks) {
                copy(&agent.data_dir, &disk.path().with_extension("data"))?;
            }
            rig.cluster.keep();
            return Ok(folder);
        };
        std::fs::create_dir_all(keep).with_context(|| keep.display().to_string())?;
        // This includes the data on the nodes' own disks, which are removed with the campaign.
        copy(&folder, keep)?;
        for node in &rig.cluster.nodes {
            let target = keep.join(&node.name);
            if !target.exists() && node.data_dir.exists() {
                copy(&node.data_dir, &target)?;
            }
        }
        Ok(keep.clone())
    }

    fn report(
        &self,
        rig: &Rig,
        options: &Options,
        skipped: &[&str],
        volumes: Option<Activity>,
        kept: Option<PathBuf>,
    ) -> Report {
        let violations = rig.oracle.violations();
        let counts = rig.oracle.counts();
        let mut invariants = report::checks(&rig.oracle.checks(), &violations, rig.environment.root);
        // The oracle does not see the calls of a soak's workloads, so it cannot check every invariant.
        invariants.retain(|invariant| !options.soak || invariant.checks > 0);
        Report {
            seed: options.seed,
            nodes: options.nodes,
            seconds: rig.oracle.now().as_secs_f64(),
            acknowledged: counts.acknowledged,
            multiplexed: self.workload.multiplexed_writes(),
            read: counts.read,
            refused: counts.refused,
            unknown: counts.unknown,
            events: rig.oracle.head(),
            faults: self.faults.clone(),
            faults_without_proof: self.in_vain.clone(),
            skipped: skipped.iter().map(|name| (*name).to_owned()).collect(),
            volumes,
            soak: None,
            invariants,
            failover: Failover::of(rig.failovers.clone()),
            calm: self.calm,
            violations,
            kept,
        }
    }
}

/// Copies a directory's contents. The cluster is running, so files that vanish meanwhile are ignored.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut copy = std::process::Command::new("cp");
    copy.args(["--recursive", "--sparse=always"]).arg(from.join(".")).arg(to);
    if !copy.status().context("cannot run `cp`")?.success() {
        eprintln!("cannot copy all of {} to {}", from.display(), to.display());
    }
    Ok(())
}
